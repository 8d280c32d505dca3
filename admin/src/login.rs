//! Login and logout: the login form, the session cookie, and authentication by cookie or bearer token.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, COOKIE, ORIGIN, SET_COOKIE, WWW_AUTHENTICATE};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;
use sha2::{Digest, Sha256};

use crate::access::Access;
use crate::admin::Site;
use crate::layout::Layout;
use crate::tokens::{SESSION_LIFETIME, Tokens};
use crate::{middleware, origin};

const MAX_NAME_LEN: usize = 64;

/// Authenticates a request by its bearer token or session cookie.
pub(crate) fn access(site: &Site, tokens: &Tokens, request: &Parts) -> Option<Access> {
    let values =
        |name| request.headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
    let bearer = values(AUTHORIZATION).find_map(|value| {
        let (_, token) = value.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))?;
        tokens.bearer_access(token.trim())
    });
    let cookie_prefix = format!("{}=", cookie_name(site, request));
    let now = site.operator.now();
    let cookie_access =
        |cookie: &str| tokens.session_access(&site.name, cookie.trim().strip_prefix(&cookie_prefix)?, now);
    bearer.or_else(|| values(COOKIE).find_map(|cookies| cookies.split(';').find_map(cookie_access)))
}

/// Returns the login form instead of the requested page. A successful login redirects to that page.
pub(crate) fn prompt(site: &Site, request: &Parts) -> Response {
    let wanted = request.uri.path_and_query().filter(|_| request.method.is_safe());
    form(site, wanted.map_or("", |wanted| wanted.as_str().trim_start_matches('/')), false)
}

fn form(site: &Site, next: &str, shows_token_error: bool) -> Response {
    let body = html! {
        form.card.narrow method="post" action="login" {
            h1 { "Log in" }
            @if shows_token_error { p.notice.bad role="alert" { "The token is not valid." } }
            input type="hidden" name="next" value=(next);
            label { "Token" input type="password" name="token" required autofocus autocomplete="current-password"; }
            label {
                span { "Your name " small { "for the audit log" } }
                input name="who" maxlength=(MAX_NAME_LEN) autocomplete="name";
            }
            p.buttons { button.primary { "Log in" } }
        }
    };
    let page = Layout::anonymous(site).page("Log in", "", &body);
    (StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, "Bearer")], page).into_response()
}

pub(crate) async fn log_in(State(site): State<Arc<Site>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let Some(tokens) = &site.tokens else { return StatusCode::NOT_FOUND.into_response() };
    let fields = match middleware::form(body).await {
        Ok(fields) => fields,
        Err(problem) => return problem.page(&Layout::anonymous(&site)),
    };
    let field = |name| fields.get(name).unwrap_or_default().trim();
    let next = Some(field("next")).filter(|next| is_own_page(next)).unwrap_or("overview");
    let who: String = field("who").chars().take(MAX_NAME_LEN).collect();
    match tokens.find(field("token")).and_then(|token| token.session(&site.name, &who, site.operator.now())) {
        Some(session) => with_cookie(&site, &head, &session, SESSION_LIFETIME.as_secs(), next),
        None => {
            tracing::warn!("admin login refused: invalid token");
            form(&site, next, true)
        }
    }
}

pub(crate) async fn log_out(State(site): State<Arc<Site>>, request: Request) -> Response {
    // An empty value with a lifetime of 0 seconds deletes the cookie.
    with_cookie(&site, &request.into_parts().0, "", 0, "overview")
}

/// Returns whether `link` is a relative link to an admin page. This prevents an open redirect.
fn is_own_page(link: &str) -> bool {
    let page = link.split('?').next().unwrap_or_default();
    !page.is_empty()
        && page.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')
        && link.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Sets the session cookie and redirects. The cookie has no `Path`, so the browser limits it to the router's mount
/// path.
fn with_cookie(site: &Site, request: &Parts, value: &str, seconds: u64, next: &str) -> Response {
    let is_https = request.headers.get(ORIGIN).is_some_and(|origin| origin.as_bytes().starts_with(b"https:"));
    let name = cookie_name(site, request);
    let secure = if is_https { "; Secure" } else { "" };
    let cookie = format!("{name}={value}; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}");
    ([(SET_COOKIE, cookie)], Redirect::to(next)).into_response()
}

/// Returns a cookie name that depends on store and host, so that two admin UIs on one machine do not overwrite each
/// other's sessions.
fn cookie_name(site: &Site, request: &Parts) -> String {
    let hash = Sha256::digest([&site.name, origin::host(request).unwrap_or_default()].join("\0"));
    hash.iter().take(4).fold("einmal-admin-".to_owned(), |name, byte| format!("{name}{byte:02x}"))
}

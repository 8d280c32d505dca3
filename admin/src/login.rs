//! Login and logout: the login form, the session cookie, and authentication by cookie or bearer token.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, SET_COOKIE, WWW_AUTHENTICATE};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;

use crate::access::Access;
use crate::admin::Site;
use crate::cookies::Cookie;
use crate::layout::Layout;
use crate::middleware;
use crate::tokens::{SESSION_LIFETIME, Tokens};

const MAX_NAME_LEN: usize = 64;

/// Authenticates a request by its bearer token or session cookie.
pub(crate) async fn access(site: &Site, tokens: &Tokens, request: &Parts) -> Option<Access> {
    if let Some(access) = bearer_access(tokens, request) {
        return Some(access);
    }
    let session = session(site, request)?;
    let has_ended = site.logouts.has_ended(&site.operator, &session.cookie).await;
    (!has_ended).then_some(session.access)
}

fn bearer_access(tokens: &Tokens, request: &Parts) -> Option<Access> {
    request.headers.get_all(AUTHORIZATION).iter().find_map(|value| {
        let value = String::from_utf8_lossy(value.as_bytes());
        let (_, token) = value.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))?;
        tokens.bearer_access(token.trim())
    })
}

/// A session that is correctly signed and has not expired. A logout may have ended it.
struct Session {
    cookie: String,
    access: Access,
}

fn session(site: &Site, request: &Parts) -> Option<Session> {
    let tokens = site.tokens.as_ref()?;
    Cookie::session(site, request).values(request).into_iter().find_map(|cookie| {
        let access = tokens.session_access(&site.name, &cookie, site.operator.now())?;
        Some(Session { cookie, access })
    })
}

/// Returns the login form instead of the requested page. A successful login redirects to that page.
pub(crate) fn prompt(site: &Site, request: &Parts) -> Response {
    let wanted = request.uri.path_and_query().filter(|_| request.method.is_safe());
    let error = (!request.method.is_safe())
        .then_some("Nothing was done, because your session has ended. Log in, and repeat the action.");
    form(site, wanted.map_or("", |wanted| wanted.as_str().trim_start_matches('/')), error)
}

fn form(site: &Site, next: &str, error: Option<&str>) -> Response {
    let body = html! {
        form.card.narrow method="post" action="login" {
            h1 { "Log in" }
            @if let Some(error) = error { p.notice.bad role="alert" { (error) } }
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
        Some(session) => {
            let cookie = Cookie::session(&site, &head).set(&session, SESSION_LIFETIME.as_secs());
            ([(SET_COOKIE, cookie)], Redirect::to(next)).into_response()
        }
        None => {
            tracing::warn!("admin login refused: invalid token");
            form(&site, next, Some("The token is not valid."))
        }
    }
}

pub(crate) async fn log_out(State(site): State<Arc<Site>>, request: Request) -> Response {
    let (head, _) = request.into_parts();
    if let Some(session) = session(&site, &head) {
        site.logouts.end(&site.operator, &session.cookie).await;
    }
    ([(SET_COOKIE, Cookie::session(&site, &head).delete())], Redirect::to("overview")).into_response()
}

/// Returns whether `link` is a relative link to an admin page. This prevents an open redirect.
fn is_own_page(link: &str) -> bool {
    let page = link.split('?').next().unwrap_or_default();
    !page.is_empty()
        && page.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')
        && link.bytes().all(|byte| byte.is_ascii_graphic())
}

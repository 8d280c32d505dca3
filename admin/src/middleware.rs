//! The middleware of the admin router: host and CSRF checks, security headers, and authentication.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use crate::access::Access;
use crate::admin::Site;
use crate::context::RequestContext;
use crate::layout::Layout;
use crate::notice::NoticeCookie;
use crate::params::Params;
use crate::problem::Problem;
use crate::{login, origin};

/// The maximum size of a form, which holds only a reason and a few short fields.
const MAX_BODY: usize = 16 * 1024;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

const SECURITY_HEADERS: [(&str, &str); 7] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("x-frame-options", "DENY"),
    ("x-content-type-options", "nosniff"),
    ("cache-control", "no-store"),
    // Not `no-referrer`: with that policy, browsers submit forms with `Origin: null`, which fails the origin check.
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

/// Wraps all routes. Refuses unknown hosts and cross-site changes, and adds the security headers to every response.
pub(crate) async fn check_origin(State(site): State<Arc<Site>>, request: Request, next: Next) -> Response {
    let (head, body) = request.into_parts();
    // These responses go to unauthenticated clients, so they do not name the store.
    let mut response = if !site.hosts.allows(&head) {
        let text = "This host or peer is not allowed. Allow the host with `--host` or `Admin::host`.\n";
        (StatusCode::FORBIDDEN, text).into_response()
    } else if !head.method.is_safe() && !origin::is_same_origin(&head) {
        let text = "Cross-site requests are not allowed. Nothing was changed.\n";
        (StatusCode::FORBIDDEN, text).into_response()
    } else {
        next.run(Request::from_parts(head, body)).await
    };
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Wraps all routes that reveal store data. Only this function creates a [`RequestContext`], and every such handler
/// requires one, so no page can skip authentication.
pub(crate) async fn authenticate(State(site): State<Arc<Site>>, request: Request, next: Next) -> Response {
    let (mut head, body) = request.into_parts();
    let Some(access) = access(&site, &head).await else {
        return match site.tokens {
            Some(_) => login::prompt(&site, &head),
            None => Problem::forbidden("You have no access to this page.").page(&Layout::anonymous(&site)),
        };
    };
    let form = match form(body).await {
        Ok(form) => form,
        Err(problem) => return problem.page(&Layout::authenticated(&site, &access)),
    };
    let query = Params::parse(head.uri.query().unwrap_or_default().as_bytes());
    let notice = NoticeCookie::read(&site, &head, &query);
    head.extensions.insert(RequestContext {
        site: site.clone(),
        operator: site.operator.clone(),
        access: access.clone(),
        query,
        form,
        notice: notice.values(),
    });
    let mut response = next.run(Request::from_parts(head, Body::empty())).await;
    notice.update(&mut response);
    match response.extensions_mut().remove::<Problem>() {
        Some(problem) => problem.page(&Layout::authenticated(&site, &access)),
        None => response,
    }
}

async fn access(site: &Site, request: &Parts) -> Option<Access> {
    match &site.tokens {
        Some(tokens) => login::access(site, tokens, request).await,
        None => request.extensions.get().cloned(),
    }
}

/// Reads and parses a form body, within the size and time limits.
pub(crate) async fn form(body: Body) -> Result<Params, Problem> {
    match tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, MAX_BODY)).await {
        Ok(Ok(bytes)) => Ok(Params::parse(&bytes)),
        Ok(Err(_)) => Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "Too large", "The form is too large.")),
        Err(_) => {
            Err(Problem::new(StatusCode::REQUEST_TIMEOUT, "Timed out", "The form did not arrive in time."))
        }
    }
}

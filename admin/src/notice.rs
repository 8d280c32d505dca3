//! Carries the notice of an action through its redirect, in a short-lived cookie. Unlike a query parameter, a cookie
//! can't be set by a link, and is gone when the page is reloaded.

use axum::http::HeaderValue;
use axum::http::header::SET_COOKIE;
use axum::http::request::Parts;
use axum::response::Response;

use crate::admin::Site;
use crate::cookies::Cookie;
use crate::params::Params;

const LIFETIME_SECONDS: u64 = 60;

/// The extension of a redirect that has a notice.
#[derive(Clone)]
pub(crate) struct Notice(Params);

impl Notice {
    /// Only the page at `link` shows the notice, so that the polling of another tab does not consume it.
    pub(crate) fn new(link: &str, values: Params) -> Self {
        Self(values.with("for", link))
    }
}

/// The notice cookie of one request.
pub(crate) struct NoticeCookie {
    cookie: Cookie,
    received: Option<Params>,
}

impl NoticeCookie {
    pub(crate) fn read(site: &Site, request: &Parts, query: &Params) -> Self {
        let cookie = Cookie::notice(site, request);
        let link = query.link(request.uri.path().trim_start_matches('/'));
        let mut notices = cookie.values(request).into_iter().map(|value| Params::parse(value.as_bytes()));
        let received = notices.find(|notice| notice.get("for") == Some(link.as_str()));
        Self { cookie, received }
    }

    /// Returns the values of the notice for the requested page. They are empty if it has none.
    pub(crate) fn values(&self) -> Params {
        self.received.clone().unwrap_or_default()
    }

    /// Sets the cookie if the response has a [`Notice`], and deletes a cookie that has reached its page.
    pub(crate) fn update(&self, response: &mut Response) {
        let header = match response.extensions_mut().remove::<Notice>() {
            Some(Notice(values)) => {
                self.cookie.set(values.link("").trim_start_matches('?'), LIFETIME_SECONDS)
            }
            None if self.received.is_some() => self.cookie.delete(),
            None => return,
        };
        if let Ok(header) = HeaderValue::from_str(&header) {
            response.headers_mut().append(SET_COOKIE, header);
        }
    }
}

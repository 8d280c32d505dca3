//! The error page for a request that cannot be displayed or an action that failed.

use axum::Extension;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use einmal::operator::OperatorError;
use maud::html;

use crate::layout::Layout;
use crate::text::long_text;

#[derive(Clone, Debug)]
pub(crate) struct Problem {
    status: StatusCode,
    title: &'static str,
    message: String,
}

impl Problem {
    pub(crate) fn new(status: StatusCode, title: &'static str, message: impl Into<String>) -> Self {
        Self { status, title, message: message.into() }
    }

    pub(crate) fn invalid(message: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "Invalid request", message.to_string())
    }

    pub(crate) fn forbidden(message: &str) -> Self {
        Self::new(StatusCode::FORBIDDEN, "Not allowed", message)
    }

    pub(crate) fn missing(message: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, "Not found", message)
    }

    /// Returns the message if the user can correct the request.
    pub(crate) fn input_error(&self) -> Option<&str> {
        (self.status == StatusCode::BAD_REQUEST).then_some(self.message.as_str())
    }

    pub(crate) fn page(&self, layout: &Layout<'_>) -> Response {
        let body = html! {
            section.card.narrow {
                h1 { (self.title) }
                p { (long_text(&self.message)) }
                @if self.status.is_server_error() {
                    p.quiet { "If you requested a change, it may be partially applied. It is safe to retry." }
                }
                p.buttons { a.button href="overview" { "Back to the overview" } }
            }
        };
        (self.status, layout.page(self.title, "", &body)).into_response()
    }
}

impl From<OperatorError> for Problem {
    fn from(error: OperatorError) -> Self {
        let title = match &error {
            OperatorError::Invalid(_) => return Self::invalid(error),
            OperatorError::Store(error) if error.kind() == einmal::StoreErrorKind::Misuse => {
                "The store does not support this operation"
            }
            _ => "The store is unavailable",
        };
        Self::new(StatusCode::SERVICE_UNAVAILABLE, title, error.to_string())
    }
}

/// Passes the problem to the authentication middleware, which knows the store's name and the user, and renders the
/// page.
impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        (self.status, Extension(self)).into_response()
    }
}

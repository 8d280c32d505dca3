//! Why a page can't be shown, or an action was not done.

use axum::Extension;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use einmal::operator::OperatorError;
use maud::html;

use crate::layout::Layout;
use crate::text::long;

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
        Self::new(StatusCode::BAD_REQUEST, "That can't be done", message.to_string())
    }

    pub(crate) fn forbidden(message: &str) -> Self {
        Self::new(StatusCode::FORBIDDEN, "Not allowed", message)
    }

    pub(crate) fn missing(message: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, "Not found", message)
    }

    pub(crate) fn page(&self, layout: &Layout<'_>) -> Response {
        let body = html! {
            section.card.narrow {
                h1 { (self.title) }
                p { (long(&self.message)) }
                @if self.status.is_server_error() {
                    p.quiet { "If you asked for a change, a part of it may be done. It is safe to ask again." }
                }
                p.buttons { a.button href="overview" { "To the overview" } }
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
                "The store can't do that"
            }
            _ => "The store does not answer",
        };
        Self::new(StatusCode::SERVICE_UNAVAILABLE, title, error.to_string())
    }
}

/// The guard makes the page of it: that knows the store's name, and who is there.
impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        (self.status, Extension(self)).into_response()
    }
}

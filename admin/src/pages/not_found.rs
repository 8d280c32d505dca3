//! The pages for a path or a method that has no handler. They reveal no more than the login page.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Redirect, Response};

use crate::admin::Site;
use crate::layout::Layout;
use crate::problem::Problem;

pub(crate) async fn unknown_path(State(site): State<Arc<Site>>, uri: Uri) -> Response {
    // All links are relative, so they work only at the level of the other pages.
    let depth = uri.path().matches('/').count().saturating_sub(1);
    if depth > 0 {
        return Redirect::to(&format!("{}not-found", "../".repeat(depth))).into_response();
    }
    Problem::missing("There is no page at this address.").page(&Layout::anonymous(&site))
}

pub(crate) async fn wrong_method(State(site): State<Arc<Site>>) -> Response {
    let message =
        "This address can't be opened in this way. Use the button that leads to it. Nothing was done.";
    Problem::new(StatusCode::METHOD_NOT_ALLOWED, "Not available", message).page(&Layout::anonymous(&site))
}

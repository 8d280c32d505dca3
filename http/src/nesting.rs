//! Recovers the part of a request's path that axum's `nest` has stripped.

use axum::extract::OriginalUri;
use http::{Uri, request};

/// Returns the URI that the outermost router received, if its path differs from the request's.
pub(crate) fn original_uri(request: &request::Parts) -> Option<&Uri> {
    let OriginalUri(original) = request.extensions.get()?;
    (original.path() != request.uri.path()).then_some(original)
}

/// Returns the prefix that was stripped from the request's path, without a trailing slash.
pub(crate) fn prefix(request: &request::Parts) -> Option<&str> {
    let whole = original_uri(request)?.path().trim_end_matches('/');
    whole.strip_suffix(request.uri.path().trim_end_matches('/')).filter(|prefix| !prefix.is_empty())
}

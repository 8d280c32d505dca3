//! Distinguishes the senders of one endpoint by the paths on which their verified webhooks arrive. Secrets cannot
//! serve this purpose, because they are rotated and must not be stored.

use einmal::__private::with_path_prefix;
use einmal::Origin;
use http::request;
use sha2::{Digest, Sha256};

use crate::nesting;

/// The longest path segment that is shown unchanged. A longer segment may be a token, so it is replaced by a short
/// hash.
const MAX_SEGMENT_LEN: usize = 15;

/// The paths of tenants need no tracking, because their IDs are separate.
pub(super) fn of_tenants() -> Origin {
    Origin::new("webhook endpoint", ["the paths of its tenants"])
}

pub(super) fn from_request(request: &request::Parts) -> Origin {
    let origin = Origin::new("webhook endpoint", [format!("path {}", redacted(request.uri.path()))])
        .separated_by("give each sender a receiver with its own endpoint name");
    nesting::prefix(request).map(redacted).into_iter().fold(origin, with_path_prefix)
}

fn redacted(path: &str) -> String {
    let redact = |segment: &str| match Sha256::digest(segment).as_slice() {
        [a, b, c, ..] if segment.len() > MAX_SEGMENT_LEN => format!("…{a:02x}{b:02x}{c:02x}"),
        _ => segment.to_owned(),
    };
    let segments: Vec<_> = path.split('/').filter(|segment| !segment.is_empty()).map(redact).collect();
    format!("/{}", segments.join("/"))
}

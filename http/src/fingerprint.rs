//! Computes the fingerprint of a request, which distinguishes a duplicate from a different request with the same key.

use einmal::__private::json::Canonicalizer;
use einmal::__private::with_whole_path;
use einmal::claim::Claim;
use einmal::{DedupKey, Fingerprint, Mode};
use http::request;
use sha2::{Digest, Sha256};

use crate::config::Config;
use crate::nesting;
use crate::timeout::with_timeout;

/// Selects the parts of a request that must match for it to be a duplicate. A known key with a mismatch gets 422.
///
/// By default these are the method, path, query and body bytes. Headers are never compared.
///
/// The path includes the prefixes that `nest` of axum 0.8 strips. A prefix is compared only if both requests have one,
/// because a stored fingerprint may lack it. If a nested and an unnested route have the same remaining path, apply the
/// layer outside `nest`, or give each its own [`key_prefix`](crate::IdempotencyLayerBuilder::key_prefix).
///
/// The parts of a `multipart` body are compared, but its boundary is not, because most clients choose a new one on
/// every attempt.
///
/// ```
/// use einmal_http::{Fingerprints, IdempotencyLayer};
///
/// # let store = einmal::MemoryStore::default();
/// // A retry still matches if the client has serialized the JSON members in a different order.
/// let fingerprint = Fingerprints::default().canonical_json();
/// let layer = IdempotencyLayer::builder(store).unscoped().fingerprint(fingerprint).build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct Fingerprints {
    method: bool,
    path: bool,
    query: bool,
    body: BodyPart,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BodyPart {
    Ignored = 0,
    Bytes = 1,
    Json = 2,
}

/// A request's body.
#[derive(Clone, Copy)]
struct Content<'a> {
    bytes: &'a [u8],
    /// The `multipart` delimiter that the fingerprint leaves out.
    delimiter: Option<&'a str>,
}

impl Default for Fingerprints {
    fn default() -> Self {
        Self { method: true, path: true, query: true, body: BodyPart::Bytes }
    }
}

impl Fingerprints {
    /// Ignores the method.
    pub const fn without_method(mut self) -> Self {
        self.method = false;
        self
    }

    /// Ignores the path. A key then identifies the same operation on every route.
    pub const fn without_path(mut self) -> Self {
        self.path = false;
        self
    }

    /// Ignores the query. By default the order of its parameters is ignored, but not the order of a repeated
    /// parameter's values.
    pub const fn without_query(mut self) -> Self {
        self.query = false;
        self
    }

    /// Ignores the body.
    pub const fn without_body(mut self) -> Self {
        self.body = BodyPart::Ignored;
        self
    }

    /// Compares a JSON body in canonical form (RFC 8785), ignoring whitespace, member order and number formatting.
    /// Large numbers keep all their digits, as in [`Fingerprint::canonical_json`].
    pub const fn canonical_json(mut self) -> Self {
        self.body = BodyPart::Json;
        self
    }

    fn for_request(self, request: &request::Parts, body: Content<'_>) -> Fingerprint {
        Fingerprint::from_json(|json| self.compute(request, body, json))
    }

    fn compute(self, request: &request::Parts, body: Content<'_>, json: &Canonicalizer) -> Fingerprint {
        let Content { bytes: body, delimiter } = body;
        let mut hash = Sha256::new();
        let mut part = |bytes: &[u8]| {
            // Each part is length-prefixed, so that different requests never hash the same bytes.
            hash.update(u64::try_from(bytes.len()).unwrap_or(u64::MAX).to_be_bytes());
            hash.update(bytes);
        };
        if self.method {
            part(request.method.as_str().as_bytes());
        }
        if self.path {
            part(request.uri.path().as_bytes());
        }
        if self.query {
            sorted_pairs(request.uri.query().unwrap_or_default())
                .into_iter()
                .for_each(|pair| part(pair.as_bytes()));
            part(b"");
        }
        match (self.body, delimiter) {
            (BodyPart::Ignored, _) => {}
            (_, Some(delimiter)) => {
                let mut from = 0;
                for index in memchr::memmem::find_iter(body, delimiter).chain([body.len()]) {
                    part(body.get(from..index).unwrap_or_default());
                    from = index + delimiter.len();
                }
            }
            (BodyPart::Bytes, None) => part(body),
            (BodyPart::Json, None) => match json.canonical(body) {
                Some(canonical) => part(&canonical),
                None => part(body),
            },
        }
        hash.update([self.selection_byte()]);
        Fingerprint::custom(Fingerprint::FIRST_CUSTOM_VERSION, &hash.finalize())
    }

    /// Encodes which of method, path, query and body are compared, and how the body is compared. This byte is hashed
    /// too, so that requests to routes that differ in these settings never match. Otherwise the second request could
    /// get the first one's response.
    const fn selection_byte(self) -> u8 {
        self.method as u8 | (self.path as u8) << 1 | (self.query as u8) << 2 | (self.body as u8) << 3
    }
}

/// Returns the fingerprint with which a request claims `key`.
pub(crate) async fn for_claim(
    config: &Config,
    key: &DedupKey,
    request: &request::Parts,
    body: &[u8],
) -> Fingerprint {
    let delimiter = delimiter(request).filter(|_| config.fingerprint.body != BodyPart::Ignored);
    let own =
        with_prefix(config, key, request, Content { bytes: body, delimiter: delimiter.as_deref() }).await;
    if delimiter.is_none() {
        return own;
    }
    // A stored fingerprint can include the boundary, and nothing marks it as such. It matches only the same bytes,
    // because a retry with another boundary can't be told from a different request.
    let Some(stored) = stored(config, key).await.filter(|stored| stored.conflicts_with(&own)) else {
        return own;
    };
    let with_boundary = with_prefix(config, key, request, Content { bytes: body, delimiter: None }).await;
    if stored.conflicts_with(&with_boundary) { own } else { with_boundary }
}

/// Returns the fingerprint of a request, with the prefix that a router has stripped from its path.
async fn with_prefix(
    config: &Config,
    key: &DedupKey,
    request: &request::Parts,
    body: Content<'_>,
) -> Fingerprint {
    let rule = config.fingerprint;
    let stripped = rule.for_request(request, body);
    let Some(original) = nesting::original_uri(request).filter(|_| rule.path) else { return stripped };
    let whole = with_whole_path(stripped, original.path());
    if stripped.version() == Fingerprint::FIRST_CUSTOM_VERSION {
        return whole;
    }
    // The body has exact numbers, which share the second half of the digest with the path. A store can't compare that
    // half with a record that has no whole path, so such a record is compared by the rule that wrote it.
    let lacks_whole_path = stored(config, key).await.is_some_and(|stored| {
        stored.version() == stripped.version()
            || stored == rule.compute(request, body, &Canonicalizer::default())
    });
    if lacks_whole_path { stripped } else { whole }
}

/// Returns whether `claim` was granted although an earlier attempt had a different request. Before an outcome exists,
/// PostgreSQL does not compare a fingerprint that has the whole path with one that lacks it.
pub(crate) async fn has_missed_conflict(
    config: &Config,
    claim: &Claim,
    request: &request::Parts,
    own: Fingerprint,
) -> bool {
    claim.fence != claim.generation
        && nesting::original_uri(request).is_some()
        && config.mode.get() == Mode::Enforce
        && stored(config, &claim.key).await.is_some_and(|stored| stored.conflicts_with(&own))
}

/// Returns the fingerprint in the record of `key`. If the store fails, only the claim's own comparison applies.
async fn stored(config: &Config, key: &DedupKey) -> Option<Fingerprint> {
    let read = with_timeout(&*config.clock, config.lease / 3, config.store.get(key));
    Box::pin(read).await?.ok()??.fingerprint
}

/// Returns the query's pairs sorted by name. Pairs with the same name keep their order.
fn sorted_pairs(query: &str) -> Vec<&str> {
    let mut pairs: Vec<&str> = query.split('&').filter(|pair| !pair.is_empty()).collect();
    pairs.sort_by_key(|pair| pair.split('=').next());
    pairs
}

/// Returns the delimiter between the parts of a `multipart` body.
fn delimiter(request: &request::Parts) -> Option<String> {
    let kind: mime::Mime = request.headers.get(http::header::CONTENT_TYPE)?.to_str().ok()?.parse().ok()?;
    Some(format!("--{}", kind.get_param(mime::BOUNDARY).filter(|_| kind.type_() == mime::MULTIPART)?))
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn fingerprint(rule: Fingerprints, method: &str, uri: &str, body: &str) -> Fingerprint {
        let (parts, ()) = Request::builder().method(method).uri(uri).body(()).unwrap().into_parts();
        rule.for_request(&parts, Content { bytes: body.as_bytes(), delimiter: None })
    }

    #[test]
    fn every_part_affects_the_fingerprint_unless_excluded() {
        let rule = Fingerprints::default();
        let first = fingerprint(rule, "POST", "/pay?a=1", "x");
        for (method, uri, body, without) in [
            ("PATCH", "/pay?a=1", "x", rule.without_method()),
            ("POST", "/refund?a=1", "x", rule.without_path()),
            ("POST", "/pay?a=2", "x", rule.without_query()),
            ("POST", "/pay?a=1", "y", rule.without_body()),
        ] {
            assert!(first.conflicts_with(&fingerprint(rule, method, uri, body)), "{method} {uri} {body}");
            assert_eq!(
                fingerprint(without, "POST", "/pay?a=1", "x"),
                fingerprint(without, method, uri, body)
            );
            assert!(
                first.conflicts_with(&fingerprint(without, "POST", "/pay?a=1", "x")),
                "different settings must give a different fingerprint"
            );
        }
    }

    #[test]
    fn query_key_order_is_ignored_but_value_order_is_not() {
        let fingerprint =
            |query: &str| fingerprint(Fingerprints::default(), "POST", &format!("/pay?{query}"), "");
        assert_eq!(fingerprint("b=2&a=1&b=1"), fingerprint("a=1&b=2&b=1"));
        assert_ne!(fingerprint("b=2&b=1"), fingerprint("b=1&b=2"));
        assert_ne!(fingerprint("a=1&b=2"), fingerprint("a=1b=2"));
    }

    #[test]
    fn canonical_json_ignores_formatting() {
        let one = r#"{"a":1,"b":2}"#;
        let two = r#"{ "b": 2.0, "a": 1 }"#;
        let rule = Fingerprints::default();
        assert_ne!(fingerprint(rule, "POST", "/", one), fingerprint(rule, "POST", "/", two));
        assert_eq!(
            fingerprint(rule.canonical_json(), "POST", "/", one),
            fingerprint(rule.canonical_json(), "POST", "/", two)
        );
        assert_ne!(
            fingerprint(rule.canonical_json(), "POST", "/", "no"),
            fingerprint(rule.canonical_json(), "POST", "/", "json")
        );
    }
}

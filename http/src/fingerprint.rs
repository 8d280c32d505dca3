//! Computes the fingerprint of a request, which distinguishes a duplicate from a different request with the same key.

use einmal::Fingerprint;
use einmal::json::Canonicalizer;
use http::request;
use sha2::{Digest, Sha256};

/// Selects the parts of a request that must match for it to be a duplicate. A known key with a mismatch gets 422.
///
/// By default these are the method, path, query and body bytes. Headers are never compared.
///
/// Most clients choose a new boundary for a `multipart/form-data` body on every attempt. Use
/// [`without_boundary`](Fingerprints::without_boundary) to ignore it.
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
    boundary: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BodyPart {
    Ignored = 0,
    Bytes = 1,
    Json = 2,
}

impl Default for Fingerprints {
    fn default() -> Self {
        Self { method: true, path: true, query: true, body: BodyPart::Bytes, boundary: true }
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

    /// Ignores the boundary of a `multipart` body. Its parts are still compared.
    pub const fn without_boundary(mut self) -> Self {
        self.boundary = false;
        self
    }

    pub(crate) fn for_request(self, request: &request::Parts, body: &[u8]) -> Fingerprint {
        Fingerprint::from_json(|json| self.compute(request, body, json))
    }

    fn compute(self, request: &request::Parts, body: &[u8], json: &Canonicalizer) -> Fingerprint {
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
        match (self.body, (!self.boundary).then(|| delimiter(request)).flatten()) {
            (BodyPart::Ignored, _) => {}
            (_, Some(delimiter)) => {
                let mut from = 0;
                for index in memchr::memmem::find_iter(body, &delimiter).chain([body.len()]) {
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
        rule.for_request(&parts, body.as_bytes())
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
    fn without_boundary_ignores_the_multipart_boundary() {
        let upload = |rule: Fingerprints, boundary: &str, file: &str| {
            let request = Request::post("/")
                .header("content-type", format!("multipart/form-data; boundary={boundary}"));
            let boundary = boundary.trim_matches('"');
            let body =
                format!("--{boundary}\r\ncontent-type: text/plain\r\n\r\n{file}\r\n--{boundary}--\r\n");
            rule.for_request(&request.body(()).unwrap().into_parts().0, body.as_bytes())
        };
        let (strict, rule) = (Fingerprints::default(), Fingerprints::default().without_boundary());
        assert_ne!(upload(strict, "----One", "a"), upload(strict, "two", "a"));
        assert_eq!(upload(rule, "----One", "a"), upload(rule, "\"t=o\"", "a"));
        assert_ne!(upload(rule, "one", "a"), upload(rule, "one", "b"));
        assert_eq!(
            fingerprint(rule, "POST", "/", "{}"),
            fingerprint(strict, "POST", "/", "{}"),
            "fingerprints of other content types must not change"
        );
    }

    #[test]
    fn canonical_json_ignores_formatting() {
        let (one, two) = (r#"{"a":1,"b":2}"#, r#"{ "b": 2.0, "a": 1 }"#);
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

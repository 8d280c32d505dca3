//! Converts an HTTP request to a job and back. Headers are stored by allow-list, so that no credential is stored by
//! accident.

use std::sync::Arc;

use axum::extract::OriginalUri;
use bytes::Bytes;
use einmal::jobs::Job;
use einmal::{DedupKey, Delivery, Failure};
use http::{Extensions, HeaderName, Request, Uri, header, request};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::error::Category;

use super::Accept;
use crate::nesting;

/// The request headers that are stored by default, because they affect the meaning of the request.
pub(super) const DEFAULT_HEADERS: [HeaderName; 12] = [
    header::ACCEPT,
    header::ACCEPT_LANGUAGE,
    header::CONTENT_DISPOSITION,
    header::CONTENT_ENCODING,
    header::CONTENT_LANGUAGE,
    header::CONTENT_TYPE,
    header::HOST,
    header::IF_MATCH,
    header::IF_NONE_MATCH,
    header::IF_UNMODIFIED_SINCE,
    HeaderName::from_static("traceparent"),
    HeaderName::from_static("tracestate"),
];

/// Pseudo-headers of the job, which cannot collide with real headers. These names are part of the stored format.
const METHOD: &str = ":method";
const PATH: &str = ":path";
/// The path and query before a router stripped a prefix. A stored request may lack it.
const ORIGINAL_PATH: &str = ":original-path";
const CALLER: &str = ":caller";

type SerializeCaller = dyn Fn(&request::Parts) -> Option<serde_json::Result<Vec<u8>>> + Send + Sync;

/// Type-erased serialization of the caller's identity. See [`Accept::caller`].
#[derive(Clone)]
pub(super) struct Caller {
    write: Arc<SerializeCaller>,
    type_name: &'static str,
    read: fn(&[u8], &mut Extensions) -> serde_json::Result<()>,
}

impl Caller {
    pub(super) fn new<T>(extract: impl Fn(&request::Parts) -> Option<T> + Send + Sync + 'static) -> Self
    where
        T: Serialize + DeserializeOwned + Clone + Send + Sync + 'static,
    {
        Self {
            write: Arc::new(move |request| extract(request).map(|caller| serde_json::to_vec(&caller))),
            type_name: std::any::type_name::<T>(),
            read: |json, extensions| {
                serde_json::from_slice::<T>(json).map(|caller| drop(extensions.insert(caller)))
            },
        }
    }

    /// Adds the caller to the extensions of a request that is not stored, so that its handler sees the same value.
    pub(super) fn insert(&self, request: &mut request::Parts) {
        if let Some(Ok(json)) = (self.write)(request) {
            let _ = (self.read)(&json, &mut request.extensions);
        }
    }
}

/// Converts a request to a job. Fails if the caller cannot be serialized.
pub(super) fn job(
    settings: &Accept,
    key: &DedupKey,
    request: &request::Parts,
    body: Bytes,
) -> Result<Job, Category> {
    let path = request.uri.path_and_query().map_or("/", |path| path.as_str());
    let mut job =
        Job::new(key.id().as_str(), body).header(METHOD, request.method.as_str()).header(PATH, path);
    if let Some(original) = nesting::original_uri(request).and_then(Uri::path_and_query) {
        job = job.header(ORIGINAL_PATH, original.as_str());
    }
    for (name, value) in request.headers.iter().filter(|(name, _)| settings.headers.contains(name)) {
        job = job.header(name.as_str(), value);
    }
    // HTTP/2 carries the host in the URI instead of a header.
    if let Some(host) = request.uri.authority().filter(|_| !request.headers.contains_key(header::HOST)) {
        job = job.header(header::HOST.as_str(), host.as_str().rsplit('@').next().unwrap_or_default());
    }
    match settings.caller.as_ref().and_then(|caller| (caller.write)(request)) {
        Some(json) => Ok(job.header(CALLER, json.map_err(|error| error.classify())?)),
        None => Ok(job),
    }
}

/// Rebuilds the request from the delivery of a job.
pub(super) fn request(settings: &Accept, delivery: &Delivery) -> Result<Request<Bytes>, Failure> {
    let pseudo_header = |name| delivery.header(name).flatten().next();
    let body = delivery.payload().cloned().unwrap_or_default();
    let not_a_request = || Failure::reject("the job is not a stored HTTP request");
    let (method, path) = pseudo_header(METHOD).zip(pseudo_header(PATH)).ok_or_else(not_a_request)?;
    let mut request =
        Request::builder().method(&**method).uri(&**path).header(header::CONTENT_LENGTH, body.len());
    for (name, value) in
        delivery.headers().iter().filter(|(name, _)| !name.starts_with(':') && **name != *"content-length")
    {
        request = request.header(&**name, value.as_deref().unwrap_or_default());
    }
    let mut request = request.body(body).map_err(|_| not_a_request())?;
    if let Some(original) = pseudo_header(ORIGINAL_PATH) {
        let original = Uri::try_from(&**original).map_err(|_| not_a_request())?;
        request.extensions_mut().insert(OriginalUri(original));
    }
    if let Some((caller, json)) = settings.caller.as_ref().zip(pseudo_header(CALLER)) {
        let unreadable = |error: serde_json::Error| {
            Failure::park(format!(
                "cannot deserialize the stored caller as {} ({:?})",
                caller.type_name,
                error.classify()
            ))
        };
        (caller.read)(json, request.extensions_mut()).map_err(unreadable)?;
    }
    Ok(request)
}

/// Returns the other URIs at which the worker's routes may serve a rebuilt `request`, longest first.
///
/// The stored path is the one that the layer saw. If the routes apply the layer inside `nest`, they need the stripped
/// prefix again, but only the part of it that they have stripped themselves.
pub(super) fn longer_uris<B>(request: &Request<B>) -> Vec<Uri> {
    let original = request.extensions().get().and_then(|OriginalUri(uri)| uri.path_and_query());
    let suffixes = original.into_iter().flat_map(|original| {
        let starts = original.path().match_indices('/');
        starts.filter_map(|(start, _)| original.as_str().get(start..)?.parse::<Uri>().ok())
    });
    suffixes.take_while(|uri| uri.path().len() > request.uri().path().len()).collect()
}

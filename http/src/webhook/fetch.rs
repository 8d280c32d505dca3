//! Fetches and caches the certificates and public keys that webhook senders publish on their own hosts.
//!
//! An unauthenticated webhook can name an unknown key, so fetching is limited: one fetch at a time, with a size limit
//! and a timeout. A webhook whose key is cached never waits for another fetch.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::Clock;

use super::providers::{DAY, HOUR};
use super::verify::Refused;
use crate::timeout::with_timeout;

/// The maximum size of a fetched document.
const MAX_LEN: usize = 64 * 1024;
const FETCH_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum number of cached documents, and of remembered failures.
const MAX_ENTRIES: usize = 32;
/// The age at which a document is fetched again, because a key can be revoked.
const REFRESH_AFTER: Duration = HOUR;
/// The age up to which a cached document is still used while its host is unavailable.
const MAX_STALE_AGE: Duration = DAY;
/// The age at which a document is fetched again if it lacks the requested key.
const REFRESH_AFTER_MISSING_KEY: Duration = Duration::from_secs(60);
/// How long a URL is not retried after a failed fetch.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// An error from [`Fetch`]. Its message may be logged.
pub type FetchError = Box<dyn std::error::Error + Send + Sync>;

/// Downloads the certificates and public keys that verify PayPal, SNS and Pub/Sub webhooks. Use `HttpsFetcher`
/// (feature `webhook-fetch`), or implement this trait to use a proxy or in tests.
///
/// # Trust and caching
/// Keys are fetched only over HTTPS, and only from PayPal's API hosts, SNS in the topic's region, and
/// `www.googleapis.com`. A certificate is trusted during its validity period because of the host that served it. Its
/// chain is not checked.
///
/// A provider fetches one key at a time, of at most 64 KiB, and caches 32. A key is refreshed after an hour. While
/// that fails, the cached key is used until it is a day old. Without a key the sender gets 503, and the URL is tried
/// again after 5 s.
#[async_trait]
pub trait Fetch: Send + Sync + 'static {
    /// Sends a GET and returns the response body. `url` begins with `https://` and names one of the provider's hosts.
    ///
    /// The result is trusted, so verify the host's TLS certificate and do not follow redirects. The caller caches the
    /// result, and drops the future after 4 s.
    ///
    /// # Errors
    /// Return an error unless the response is a 200 of at most `max_len` bytes. The webhook sender then gets 503.
    async fn get(&self, url: &str, max_len: usize) -> Result<Bytes, FetchError>;
}

#[async_trait]
impl<F: Fetch + ?Sized> Fetch for Arc<F> {
    async fn get(&self, url: &str, max_len: usize) -> Result<Bytes, FetchError> {
        (**self).get(url, max_len).await
    }
}

/// A cache of parsed key documents by URL. Callers must validate a URL before they pass it in.
pub(super) struct KeyCache<T> {
    fetch: Box<dyn Fetch>,
    read: fn(&[u8]) -> Option<T>,
    /// Cached documents, oldest first.
    cached: Mutex<VecDeque<CacheEntry<T>>>,
    /// The URL and time of each recent failure. This lock is held during a fetch. Failures are stored apart from the
    /// documents, so that they cannot evict keys.
    failed: tokio::sync::Mutex<VecDeque<(String, Duration)>>,
}

struct CacheEntry<T> {
    url: String,
    since: Duration,
    document: Arc<T>,
}

impl<T: Send + Sync> KeyCache<T> {
    pub(super) fn new(fetch: impl Fetch, read: fn(&[u8]) -> Option<T>) -> Self {
        Self { fetch: Box::new(fetch), read, cached: Mutex::default(), failed: tokio::sync::Mutex::default() }
    }

    /// Returns the document at `url`. If `has_key` is false for it, it is refreshed sooner, but still returned.
    pub(super) async fn get(
        &self,
        url: &str,
        has_key: impl Fn(&T) -> bool + Sync,
        clock: &dyn Clock,
    ) -> Result<Arc<T>, Refused> {
        let fresh = || {
            let (document, age) = self.find(url, clock)?;
            (age < if has_key(&document) { REFRESH_AFTER } else { REFRESH_AFTER_MISSING_KEY })
                .then_some(document)
        };
        if let Some(document) = fresh() {
            return Ok(document);
        }
        let stale = self.find(url, clock).filter(|(document, age)| *age < MAX_STALE_AGE && has_key(document));
        let or_stale = stale.map(|(document, _)| document).ok_or(Refused::Unavailable);
        let mut failed = match self.failed.try_lock() {
            Ok(failed) => failed,
            Err(_) if or_stale.is_ok() => return or_stale,
            Err(_) => self.failed.lock().await,
        };
        // The previous holder of the lock may have fetched this document.
        if let Some(document) = fresh() {
            return Ok(document);
        }
        failed.retain(|(_, at)| clock.monotonic() < *at + RETRY_DELAY);
        if failed.iter().any(|(other, _)| other == url) {
            return or_stale;
        }
        let fetched = self.download(url, clock).await;
        match fetched
            .and_then(|bytes| (self.read)(&bytes).ok_or_else(|| "the document contains no key".into()))
        {
            Ok(document) => {
                let document = Arc::new(document);
                let mut cached = self.cached();
                cached.retain(|cached| cached.url != url);
                let since = clock.monotonic();
                push(&mut cached, CacheEntry { url: url.to_owned(), since, document: Arc::clone(&document) });
                Ok(document)
            }
            Err(problem) => {
                let problem = einmal::ErrorChain::new(&*problem).to_string();
                // An unverified request can choose the URL, so only the first of a series of failures is a warning.
                if failed.is_empty() {
                    tracing::warn!(url, problem, "cannot fetch the key that verifies a webhook");
                } else {
                    tracing::debug!(url, problem, "cannot fetch the key that verifies a webhook");
                }
                push(&mut failed, (url.to_owned(), clock.monotonic()));
                or_stale
            }
        }
    }

    /// Downloads `url` without caching or logging.
    pub(super) async fn download(&self, url: &str, clock: &dyn Clock) -> Result<Bytes, FetchError> {
        let bytes = with_timeout(clock, FETCH_TIMEOUT, self.fetch.get(url, MAX_LEN)).await;
        let bytes = bytes.ok_or("the host did not respond in time")??;
        if bytes.len() > MAX_LEN { Err("the document is too large".into()) } else { Ok(bytes) }
    }

    /// Returns a cached document and its age.
    fn find(&self, url: &str, clock: &dyn Clock) -> Option<(Arc<T>, Duration)> {
        let cached = self.cached();
        let cached = cached.iter().find(|cached| cached.url == url)?;
        Some((Arc::clone(&cached.document), clock.monotonic().saturating_sub(cached.since)))
    }

    fn cached(&self) -> MutexGuard<'_, VecDeque<CacheEntry<T>>> {
        self.cached.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Appends `new`, and drops the oldest entry if there are already `MAX_ENTRIES`.
fn push<T>(bounded: &mut VecDeque<T>, new: T) {
    if bounded.len() >= MAX_ENTRIES {
        bounded.pop_front();
    }
    bounded.push_back(new);
}

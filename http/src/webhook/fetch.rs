//! Keys that a sender publishes on its own host.
//!
//! A stranger's webhook can name a key that is not known, so all here is bounded: one fetch at a time, of a limited size
//! and duration. A webhook whose key is known never waits for another's.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::Clock;

use super::providers::{DAY, HOUR};
use super::verify::Refused;
use crate::timeout::with_timeout;

const MAX_LEN: usize = 64 * 1024;
const FETCH_TIMEOUT: Duration = Duration::from_secs(4);
/// Of documents, and of failures.
const MAX_ENTRIES: usize = 32;
/// After this a document is fetched again: a key can be withdrawn.
const REFRESH_AFTER: Duration = HOUR;
/// For so long it still serves while its host does not answer.
const MAX_STALE_AGE: Duration = DAY;
/// After this it is fetched again for a key that it lacks.
const REFRESH_AFTER_MISSING_KEY: Duration = Duration::from_secs(60);
/// After a failure, in which its address is not tried.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Why [`Fetch`] has no answer. Its words can go into a log.
pub type FetchError = Box<dyn std::error::Error + Send + Sync>;

/// Gets the certificates and keys that PayPal, SNS and Pub/Sub sign with. `HttpsFetcher` (feature `webhook-fetch`) is
/// one; write your own for a proxy, or for tests.
#[async_trait]
pub trait Fetch: Send + Sync + 'static {
    /// The body of a GET. `url` begins with `https://` and names a host of the provider. What this returns is trusted:
    /// check the host's certificate, and follow no redirect. The caller caches, and drops the future after 4 s.
    ///
    /// # Errors
    /// Unless the answer is a 200 of at most `max_len` bytes. The sender then gets a 503.
    async fn get(&self, url: &str, max_len: usize) -> Result<Bytes, FetchError>;
}

#[async_trait]
impl<F: Fetch + ?Sized> Fetch for Arc<F> {
    async fn get(&self, url: &str, max_len: usize) -> Result<Bytes, FetchError> {
        (**self).get(url, max_len).await
    }
}

/// Documents of one kind, by their addresses. Who names an address has checked it.
pub(super) struct KeyCache<T> {
    fetch: Box<dyn Fetch>,
    read: fn(&[u8]) -> Option<T>,
    /// The oldest first.
    cached: Mutex<VecDeque<CacheEntry<T>>>,
    /// Held while one is fetched. Apart from `cached`, so that failures push no key out.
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

    /// The document at `url`. One that `has_key` denies is fetched again sooner, and returned all the same.
    pub(super) async fn get(
        &self,
        url: &str,
        has_key: impl Fn(&T) -> bool + Sync,
        clock: &dyn Clock,
    ) -> Result<Arc<T>, Refused> {
        let fresh = || {
            let (document, age) = self.find(url, clock)?;
            (age < if has_key(&document) { REFRESH_AFTER } else { REFRESH_AFTER_MISSING_KEY }).then_some(document)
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
        // Who had the turn before may have fetched it.
        if let Some(document) = fresh() {
            return Ok(document);
        }
        failed.retain(|(_, at)| clock.monotonic() < *at + RETRY_DELAY);
        if failed.iter().any(|(other, _)| other == url) {
            return or_stale;
        }
        let fetched = self.download(url, clock).await;
        match fetched.and_then(|bytes| (self.read)(&bytes).ok_or_else(|| "it holds no key".into())) {
            Ok(document) => {
                let (document, mut cached) = (Arc::new(document), self.cached());
                cached.retain(|cached| cached.url != url);
                let since = clock.monotonic();
                push(&mut cached, CacheEntry { url: url.to_owned(), since, document: Arc::clone(&document) });
                Ok(document)
            }
            Err(problem) => {
                let problem = einmal::ErrorChain::new(&*problem);
                tracing::warn!(url, %problem, "a webhook's key can't be fetched");
                push(&mut failed, (url.to_owned(), clock.monotonic()));
                or_stale
            }
        }
    }

    /// Without the cache, and without a word in the log.
    pub(super) async fn download(&self, url: &str, clock: &dyn Clock) -> Result<Bytes, FetchError> {
        let bytes = with_timeout(clock, FETCH_TIMEOUT, self.fetch.get(url, MAX_LEN)).await;
        let bytes = bytes.ok_or("its host has not answered in time")??;
        if bytes.len() > MAX_LEN { Err("it is too long".into()) } else { Ok(bytes) }
    }

    /// With its age.
    fn find(&self, url: &str, clock: &dyn Clock) -> Option<(Arc<T>, Duration)> {
        let cached = self.cached();
        let cached = cached.iter().find(|cached| cached.url == url)?;
        Some((Arc::clone(&cached.document), clock.monotonic().saturating_sub(cached.since)))
    }

    fn cached(&self) -> MutexGuard<'_, VecDeque<CacheEntry<T>>> {
        self.cached.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn push<T>(bounded: &mut VecDeque<T>, new: T) {
    if bounded.len() >= MAX_ENTRIES {
        bounded.pop_front();
    }
    bounded.push_back(new);
}

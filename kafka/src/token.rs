//! [`TokenProvider`], the source of OAUTHBEARER tokens for all clients of a cluster.
//!
//! librdkafka asks for a token on a thread that must not block, and waits 10 s after a failure. So its callback only
//! reads a cache, and starts the user's function in the background when a refresh is due.

mod cache;

use std::error::Error;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use einmal::connect::trimmed;
use einmal::{Clock, ErrorChain, SystemClock};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rdkafka::client::OAuthToken;
use tokio::runtime::Handle;

use self::cache::{Cache, FETCH_TIMEOUT};

/// The lifetime that librdkafka is told, so that it returns to the cache this often. The broker never sees it.
const CALLBACK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a new client's callback waits for the first token. It delays a shutdown by as much.
const FIRST_TOKEN_TIMEOUT: Duration = Duration::from_secs(5);
const WAIT_INTERVAL: Duration = Duration::from_millis(10);

/// An OAUTHBEARER token, as the function of a [`TokenProvider`] returns it. `Debug` does not show its value.
#[derive(Clone)]
#[must_use]
pub struct Token {
    value: String,
    /// The expiry, as the time since 1970.
    expires_at: Option<Duration>,
}

impl Token {
    /// Creates a token, without surrounding whitespace. Unless you set its expiry, it is refreshed every minute.
    pub fn new(value: impl AsRef<str>) -> Self {
        Self { value: trimmed(value.as_ref()).to_owned(), expires_at: None }
    }

    /// Sets the time at which the token expires.
    pub fn expires_at(self, time: SystemTime) -> Self {
        Self { expires_at: Some(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()), ..self }
    }

    /// Sets how long the token is valid from now.
    pub fn expires_in(self, lifetime: Duration) -> Self {
        Self { expires_at: Some(since_1970(&SystemClock).saturating_add(lifetime)), ..self }
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").field("expires_at", &self.expires_at).finish_non_exhaustive()
    }
}

fn since_1970(clock: &dyn Clock) -> Duration {
    Duration::from_micros(clock.wall().as_micros())
}

/// Supplies the tokens for SASL OAUTHBEARER, for example for Amazon MSK with IAM. It needs the feature `sasl`.
///
/// Clones share one token. It is refreshed halfway through its lifetime, and when the broker refuses it. A refresh
/// causes no rebalance. While refreshes fail, the last token stays in use and a worker's health is degraded.
///
/// rdkafka can't send SASL extensions with these tokens, or give them to its admin client. A worker therefore can't
/// check the retention and size limits of its topics.
///
/// A token without an expiry is refreshed every minute. Clients take a few seconds to pick up a new token, so tokens
/// should last at least 30 s. Readiness fails once the broker refuses the last token.
///
/// ```no_run
/// use einmal_kafka::rdkafka::ClientConfig;
/// use einmal_kafka::{KafkaConfig, Token, TokenProvider};
///
/// # async fn log_in() -> anyhow::Result<(String, std::time::Duration)> { unimplemented!() }
/// let tokens = TokenProvider::from_fn(|| async {
///     let (value, lifetime) = log_in().await?;
///     anyhow::Ok(Token::new(value).expires_in(lifetime))
/// });
/// let mut client = ClientConfig::new();
/// client.set("bootstrap.servers", "kafka:9098").set("security.protocol", "SASL_SSL").set("group.id", "billing");
/// let config = KafkaConfig::builder(client).topics(["orders"]).token_provider(tokens).build()?;
/// # anyhow::Ok(())
/// ```
#[derive(Clone)]
#[must_use]
#[doc(alias = "OAUTHBEARER", alias = "OAuth")]
pub struct TokenProvider(Arc<Shared>);

type TokenFn = Box<dyn Fn() -> BoxFuture<'static, Result<Token, String>> + Send + Sync>;

struct Shared {
    /// Wrapped, so that the configuration types that contain a provider remain unwind-safe.
    function: AssertUnwindSafe<TokenFn>,
    cache: Mutex<Cache>,
    /// The runtime in which the provider was last used. librdkafka's callbacks run outside of any runtime.
    runtime: Mutex<Option<Handle>>,
}

impl TokenProvider {
    /// Calls `function` for each token. It runs on your Tokio runtime, and may take 10 s. Its errors are logged with
    /// their causes, so they must not contain a token.
    pub fn from_fn<F, Fut, E>(function: F) -> Self
    where
        F: Fn() -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Token, E>> + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        let function: TokenFn = Box::new(move || {
            let future = function();
            async { future.await.map_err(|error| ErrorChain::new(&*error.into()).to_string()) }.boxed()
        });
        Self::new(function, Duration::from_secs(60))
    }

    /// Reads the token from a file every few seconds. Use this if Kubernetes or a sidecar renews the token.
    pub fn file(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        let function: TokenFn = Box::new(move || {
            // The path is not shown, because it can be a token that was passed by mistake.
            let text =
                std::fs::read_to_string(&path).map_err(|error| format!("its file can't be read: {error}"));
            std::future::ready(text.map(Token::new)).boxed()
        });
        Self::new(function, Duration::ZERO)
    }

    fn new(function: TokenFn, default_interval: Duration) -> Self {
        Self(Arc::new(Shared {
            function: AssertUnwindSafe(function),
            cache: Mutex::new(Cache::new(Arc::new(SystemClock), default_interval)),
            runtime: Mutex::new(Handle::try_current().ok()),
        }))
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.0.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the function in the background if a refresh is due.
    pub(crate) fn refresh_if_due(&self) {
        let mut runtime = self.0.runtime.lock().unwrap_or_else(PoisonError::into_inner);
        *runtime = Handle::try_current().ok().or_else(|| runtime.take());
        if !self.cache().start_fetch_if_due() {
            return;
        }
        match &*runtime {
            Some(runtime) => drop(runtime.spawn(self.clone().fetch())),
            None => self.cache().finish_fetch(Err("start the consumer inside a Tokio runtime".to_owned())),
        }
    }

    async fn fetch(self) {
        let call = AssertUnwindSafe(async { (self.0.function.0)().await }).catch_unwind();
        let result = match tokio::time::timeout(FETCH_TIMEOUT, call).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err("its provider panicked".to_owned()),
            Err(_) => Err(format!("its provider did not return within {FETCH_TIMEOUT:?}")),
        };
        self.cache().finish_fetch(result);
    }

    /// Waits until a new client can get a token, or returns why it can't.
    pub(crate) async fn ready(&self) -> Result<(), String> {
        self.refresh_if_due();
        while self.cache().is_fetching() && !self.has_valid_token() {
            tokio::time::sleep(WAIT_INTERVAL).await;
        }
        self.failure().filter(|_| !self.has_valid_token()).map_or(Ok(()), Err)
    }

    fn has_valid_token(&self) -> bool {
        self.cache().has_valid_token()
    }

    /// Returns why the last refresh failed, if it did.
    pub(crate) fn failure(&self) -> Option<String> {
        self.cache().failure()
    }

    /// Records that the broker has refused a login, which brings the next refresh forward.
    pub(crate) fn refused(&self) {
        self.cache().refused();
    }
}

impl fmt::Debug for TokenProvider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenProvider")
    }
}

/// Implements librdkafka's token callback.
pub(crate) fn callback(provider: Option<&TokenProvider>) -> Result<OAuthToken, Box<dyn Error>> {
    // OIDC does not use the callback, so only librdkafka's unsecured tokens come here without a provider.
    let provider = provider.ok_or("an unsecured token can't be renewed: set a token provider")?;
    provider.refresh_if_due();
    let deadline = SystemClock.monotonic() + FIRST_TOKEN_TIMEOUT;
    while provider.cache().is_fetching_first_token() && SystemClock.monotonic() < deadline {
        std::thread::sleep(WAIT_INTERVAL);
    }
    let token = provider.cache().value()?;
    let lifetime_ms = i64::try_from((since_1970(&SystemClock) + CALLBACK_INTERVAL).as_millis())?;
    // The client only logs the principal's name. The broker reads it from the token.
    Ok(OAuthToken { token, principal_name: String::new(), lifetime_ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn function_that_fails_hangs_or_panics_is_reported_with_its_cause() {
        let fails = TokenProvider::from_fn(async || Err(anyhow::anyhow!("no route").context("no login")));
        let hangs = TokenProvider::from_fn(std::future::pending::<anyhow::Result<Token>>);
        let panics = TokenProvider::from_fn(async || -> anyhow::Result<Token> { panic!("a bug") });
        for (provider, cause) in [(fails, "no login: no route"), (hangs, "within 10s"), (panics, "panicked")]
        {
            let reason = provider.ready().await.unwrap_err();
            assert!(reason.ends_with(cause), "{reason}");
        }
    }
}

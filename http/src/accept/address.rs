//! The URLs at which clients poll an operation. The last segment encodes a MAC of scope and ID, followed by the ID.
//!
//! An address therefore needs no record of its own, works on every process as soon as the key is stored, and is
//! invalid for any other caller. The MAC secret is generated once and saved in the store. Anyone who can read it
//! there can read the stored responses anyway.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use einmal::__private::log_repeated;
use einmal::claim::Token;
use einmal::{
    Answer, DedupKey, DedupStore, Idempotent, InvalidSetting, MessageId, Policy, RunError, Scope, Settings,
};
use hmac::{Hmac, KeyInit, Mac};
use http::{Request, Uri, request};
use sha2::Sha256;
use tokio::sync::OnceCell;

use crate::config::Config;
use crate::nesting;
use crate::problem::{self, Problem};

/// The length of the truncated MAC in an address, in bytes.
const MAC_LEN: usize = 16;
/// Appended to the status address to form the result address.
pub(super) const RESULT_SUFFIX: &str = "/result";

/// A request extension with the prefix under which a route and its operations are both nested.
#[derive(Clone)]
struct AddressPrefix(String);

/// Makes the addresses in the response to `request` start with the prefix that has been stripped from its path. Call it
/// in a layer of the router that serves both the routes and their operations.
pub fn prefix_addresses<B>(request: Request<B>) -> Request<B> {
    let (mut parts, body) = request.into_parts();
    // The client chooses the prefix, and a URL parser takes what follows `//` or `/\` for a host.
    if let Some(prefix) = nesting::prefix(&parts).filter(|prefix| !prefix.starts_with("//")) {
        let prefix = AddressPrefix(prefix.replace('\\', "%5C"));
        parts.extensions.insert(prefix);
    }
    Request::from_parts(parts, body)
}

/// Creates and verifies the addresses of one route's operations.
pub(super) struct Addresses {
    /// The base path or URL, without a trailing slash.
    base: String,
    idempotent: Idempotent<Arc<dyn DedupStore>>,
    /// The key in the store under which the MAC secret is saved.
    secret_key: DedupKey,
    secret: OnceCell<Hmac<Sha256>>,
}

impl Addresses {
    pub(super) fn new(base: &str, config: &Config, queue: &str) -> Result<Self, InvalidSetting> {
        let base = base.trim();
        let is_valid_base = |uri: Uri| match uri.scheme_str() {
            Some(scheme) => ["http", "https"].contains(&scheme),
            None => base.starts_with('/') && !base.starts_with("//"),
        };
        if !base.is_ascii()
            || base.contains(['?', '#', '{', '*', '@'])
            || !base.parse().is_ok_and(is_valid_base)
        {
            let problem = "must be a path such as `/operations` or a URL such as `https://api.example.com/operations`, without a query or wildcard";
            return Err(InvalidSetting::new("operations", problem));
        }
        let invalid_name = |problem: einmal::InvalidId| InvalidSetting::new("name", problem.to_string());
        let secret_key = DedupKey::new(
            Scope::new("einmal/addresses").map_err(invalid_name)?,
            MessageId::new(queue).map_err(invalid_name)?,
        );
        // The secret is stored as the result of a one-time run. The retention is the maximum of ten years.
        let policy = Policy::builder()
            .lease(Duration::from_secs(3))
            .retention(Duration::from_secs(10 * 365 * 24 * 3600));
        let settings = Settings::new(secret_key.scope().clone()).policy(policy.max_result(128).build()?);
        let idempotent = Idempotent::without_handler(
            Arc::clone(&config.store),
            settings.clock(Arc::clone(&config.clock)),
        )?;
        Ok(Self {
            base: base.trim_end_matches('/').to_owned(),
            idempotent,
            secret_key,
            secret: OnceCell::new(),
        })
    }

    /// Returns the status address of the operation with this key, for the client that has sent `request`.
    pub(super) async fn status_address(
        &self,
        key: &DedupKey,
        request: &request::Parts,
    ) -> Result<String, Problem> {
        let prefix = match request.extensions.get() {
            Some(AddressPrefix(prefix)) if self.base.starts_with('/') => prefix,
            _ => "",
        };
        let mac = self.mac(key).await?.finalize().into_bytes();
        let name: Vec<_> = mac.iter().take(MAC_LEN).chain(key.id().as_str().as_bytes()).copied().collect();
        Ok(format!("{prefix}{}/{}", self.base, URL_SAFE_NO_PAD.encode(name)))
    }

    /// Returns the key encoded in the last segment of an address, or `None` if the address was not issued for
    /// `scope`.
    pub(super) async fn decode_key(&self, scope: Scope, segment: &str) -> Result<Option<DedupKey>, Problem> {
        let name = URL_SAFE_NO_PAD.decode(segment).unwrap_or_default();
        let Some((mac, id)) = name.split_at_checked(MAC_LEN) else { return Ok(None) };
        let Ok(key) = MessageId::from_bytes(id).map(|id| DedupKey::new(scope, id)) else { return Ok(None) };
        Ok(self.mac(&key).await?.verify_truncated_left(mac).is_ok().then_some(key))
    }

    async fn mac(&self, key: &DedupKey) -> Result<Hmac<Sha256>, Problem> {
        let secret = self.secret.get_or_try_init(|| Box::pin(self.read_secret())).await?;
        Ok(secret.clone().chain_update(key.encode()))
    }

    /// Reads the MAC secret from the store, and generates it on first use.
    async fn read_secret(&self) -> Result<Hmac<Sha256>, Problem> {
        let unavailable =
            || problem::unavailable("store-unavailable", "the idempotency store is unavailable; retry later");
        let generate_secret = || async { Ok::<_, Infallible>(*Token::random().as_bytes()) };
        loop {
            match self.idempotent.run(&self.secret_key, None, generate_secret).await {
                Ok(Answer::Ran(secret) | Answer::Replayed(secret)) => {
                    return Hmac::new_from_slice(&secret).map_err(|_| unavailable());
                }
                Ok(Answer::InProgress { .. }) => {
                    self.idempotent.wait_for(&self.secret_key, Duration::from_millis(50)).await
                }
                Err(RunError::Store(error)) => {
                    log_repeated!(error, error;
                        key = %self.secret_key, %error, "store error; refusing the request");
                    return Err(problem::from_store_error(&error));
                }
                other => {
                    tracing::error!(key = %self.secret_key, answer = ?other, "cannot read the secret that signs operation addresses");
                    return Err(unavailable());
                }
            }
        }
    }
}

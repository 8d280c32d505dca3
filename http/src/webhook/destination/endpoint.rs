//! Webhook endpoints: a parsed URL with its signing secrets, and the trait that looks up customer endpoints.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use einmal::InvalidSetting;

use crate::outbound::url::{Url, clean_pasted};
use crate::webhook::providers::{MAX_SIGNATURES, signing_keys};

/// A webhook URL and the secrets that sign requests to it. `Debug` shows only the scheme, host and port.
///
/// ```no_run
/// use einmal_http::webhook::{Endpoint, WebhookDestination};
///
/// // Sign with both secrets until the receiver has switched to the new one.
/// let secrets = [std::env::var("NEW_SECRET")?, std::env::var("OLD_SECRET")?];
/// let endpoint = Endpoint::new("https://billing.example/hooks", secrets)?;
/// let destination = WebhookDestination::to(endpoint).build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Endpoint {
    pub(super) url: Url,
    pub(super) keys: Vec<Vec<u8>>,
}

impl Endpoint {
    /// Creates an endpoint with 1 to 8 `secrets`. Each secret adds a signature, which allows rotation.
    ///
    /// A secret is base64, optionally prefixed with `whsec_`. Any other text is used as it is. Whitespace and quotes
    /// around the URL or a secret are ignored. A user name and password in the URL are sent as `authorization:
    /// Basic`.
    ///
    /// # Errors
    /// Fails if the URL or a secret is invalid. The error contains neither of them.
    pub fn new<T: AsRef<str>>(
        url: impl AsRef<str>,
        secrets: impl IntoIterator<Item = T>,
    ) -> Result<Self, InvalidSetting> {
        let url = Url::parse(url.as_ref())?;
        let mut keys = Vec::new();
        for secret in secrets {
            let read = signing_keys(clean_pasted(secret.as_ref()));
            keys.extend(read.map_err(|problem| InvalidSetting::new("secrets", problem))?);
        }
        if !(1..=MAX_SIGNATURES).contains(&keys.len()) {
            let problem = format!("must contain 1 to {MAX_SIGNATURES} secrets, not {}", keys.len());
            return Err(InvalidSetting::new("secrets", problem));
        }
        Ok(Self { url, keys })
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoint({})", self.url)
    }
}

/// An error from [`Endpoints`]. Its message appears in logs and dead letters, so keep URLs and secrets out of it.
pub type EndpointsError = Box<dyn std::error::Error + Send + Sync>;

/// Looks up your customers' endpoints by the name that a message has as its
/// [address](einmal::outbox::Message::address).
#[async_trait]
pub trait Endpoints: Send + Sync + 'static {
    /// Returns the endpoint with this name, or `None` if it does not exist or is disabled, which dead-letters the
    /// message.
    ///
    /// This is called for every delivery. URLs and secrets therefore stay out of the queue, and changes apply to
    /// messages that are already queued.
    ///
    /// # Errors
    /// Return an error if the lookup fails. The message is postponed, which does not count as an attempt.
    async fn find(&self, name: &str) -> Result<Option<Endpoint>, EndpointsError>;

    /// Called when the endpoint has responded with 410, possibly more than once.
    ///
    /// Disable the endpoint, so that [`find`](Self::find) returns `None`. The destination itself remembers the 410
    /// only for another minute, only in this process, and only for messages that were already queued.
    ///
    /// # Errors
    /// Return an error if the change could not be saved. This method is then called again for the endpoint's next
    /// message.
    async fn gone(&self, name: &str) -> Result<(), EndpointsError>;
}

#[async_trait]
impl<E: Endpoints + ?Sized> Endpoints for Arc<E> {
    async fn find(&self, name: &str) -> Result<Option<Endpoint>, EndpointsError> {
        (**self).find(name).await
    }

    async fn gone(&self, name: &str) -> Result<(), EndpointsError> {
        (**self).gone(name).await
    }
}

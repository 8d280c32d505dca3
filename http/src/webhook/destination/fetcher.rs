//! `HttpsFetcher`, which downloads the public keys of webhook senders over the destination's transport.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::{InvalidSetting, SystemClock, Tls};

use super::AddressGuard;
use crate::outbound::transport::{self, SendError, Transport};
use crate::outbound::url::Url;
use crate::webhook::{Fetch, FetchError};

/// A [`Fetch`] implementation for HTTPS that uses rustls with ring. It does not follow redirects or use a proxy.
/// Clones share the same state.
///
/// ```no_run
/// use einmal_http::webhook::{HttpsFetcher, Provider};
///
/// let paypal = Provider::paypal([std::env::var("PAYPAL_WEBHOOK_ID")?], HttpsFetcher::new()?)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct HttpsFetcher(Arc<Transport>);

impl HttpsFetcher {
    /// Creates a fetcher that trusts the system's roots. It allows private addresses, because the SNS host resolves
    /// to a private address behind a VPC endpoint.
    ///
    /// # Errors
    /// Fails if the system has no root certificates.
    pub fn new() -> Result<Self, InvalidSetting> {
        Self::with(&Tls::default(), AddressGuard::allow_all())
    }

    /// Creates a fetcher with these TLS settings, which connects only to addresses that `guard` allows.
    ///
    /// # Errors
    /// Fails if `tls` is invalid.
    pub fn with(tls: &Tls, guard: AddressGuard) -> Result<Self, InvalidSetting> {
        tls.check(None)?;
        let tls = Some(transport::connector(tls)?);
        // Fetches are rare, so no idle connections are pooled.
        Ok(Self(Arc::new(Transport::new(guard.https_only(true), tls, 0, Arc::new(SystemClock)))))
    }
}

#[async_trait]
impl Fetch for HttpsFetcher {
    async fn get(&self, url: &str, max_len: usize) -> Result<Bytes, FetchError> {
        self.0.get(&Url::parse(url)?, max_len).await.map_err(|reason| match reason {
            SendError::Refused(refused) => refused.into(),
            SendError::Unreachable(reason) => reason.into(),
        })
    }
}

impl fmt::Debug for HttpsFetcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpsFetcher").finish_non_exhaustive()
    }
}

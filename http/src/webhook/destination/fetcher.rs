//! Fetches the keys of senders, over the transport that webhooks are sent by.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::{InvalidSetting, SystemClock, Tls};

use super::AddressGuard;
use super::endpoint::Url;
use super::transport::{self, SendError, Transport};
use crate::webhook::{Fetch, FetchError};

/// A [`Fetch`] over HTTPS, by rustls with ring. It follows no redirect and uses no proxy. Cloning gives another handle of
/// the same.
#[derive(Clone)]
pub struct HttpsFetcher(Arc<Transport>);

impl HttpsFetcher {
    /// One that trusts the system's roots. A host's address may be private, as that of SNS is behind a VPC endpoint.
    ///
    /// # Errors
    /// When the system has no roots.
    pub fn new() -> Result<Self, InvalidSetting> {
        Self::with(&Tls::default(), AddressGuard::open())
    }

    /// One that trusts what `tls` does, and connects to what `guard` allows.
    ///
    /// # Errors
    /// When `tls` can't be used.
    pub fn with(tls: &Tls, guard: AddressGuard) -> Result<Self, InvalidSetting> {
        tls.check(None)?;
        let tls = Some(transport::connector(tls)?);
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

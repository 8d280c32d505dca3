//! Chooses between plain and TLS connections, according to the address.
//!
//! As in libpq, `sslmode=prefer` encrypts if it can, without authenticating the server. `sslmode=require` verifies both
//! the certificate and the host name.

#[cfg(feature = "tls")]
mod client_config;

use std::error::Error;

use einmal::{InvalidSetting, StoreErrorKind, Tls};
use futures_util::future::join_all;
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::tls::NoTlsError;
use tokio_postgres::{Config, NoTls};

use crate::address::PlainText;
use crate::config::PostgresConfig;
use crate::error::{CallError, Cause};
use crate::session::{ConnectContext, Manager};

pub(crate) const ENABLE_FEATURE: &str =
    "enable the feature `postgres-tls` of einmal-app, or `tls` of einmal-postgres";

/// The fix for a certificate that sqlx and libpq accept. sqlx ignores the root under `sslmode=require`.
pub(crate) const VERIFICATION: &str = "Einmal verifies the server's certificate even under `sslmode=require`: unless a \
    public authority has signed it, add `sslrootcert=<file>` to the address (for `inbox`, to the pool's URL), with the \
    PEM file of the server's root certificate, or of its own certificate if that is self-signed";

/// Gives the store an address that differs from the pool's.
pub(crate) const OWN_ADDRESS: &str =
    "`Inbox::new(PostgresStore::migrate_and_connect(PostgresConfig::new(url)?).await?, pool)`";

/// The connector for an address that requires TLS. Its clones share the last good certificates.
#[derive(Clone)]
pub(crate) struct VerifiedTls {
    #[cfg(feature = "tls")]
    connector: einmal::__private::RenewingTls<tokio_postgres_rustls::MakeRustlsConnect>,
}

impl VerifiedTls {
    /// Validates the TLS settings before any connection is made. Returns `None` if `server` does not require TLS.
    pub(crate) fn new(
        server: &Config,
        tls: Tls,
        skip_hostname_check: bool,
    ) -> Result<Option<Self>, InvalidSetting> {
        if server.get_ssl_mode() != SslMode::Require {
            return tls.check(Some("the address has no `sslmode=require`")).map(|()| None);
        }
        tls.check(None)?;
        Self::load(tls, skip_hostname_check).map(Some)
    }

    #[cfg(feature = "tls")]
    fn load(tls: Tls, skip_hostname_check: bool) -> Result<Self, InvalidSetting> {
        let build = move |tls: &Tls| client_config::connector(tls, skip_hostname_check);
        let first = build(&tls)?;
        Ok(Self { connector: einmal::__private::RenewingTls::new(tls, first, build) })
    }

    #[cfg(not(feature = "tls"))]
    fn load(_: Tls, _: bool) -> Result<Self, InvalidSetting> {
        Err(InvalidSetting::new("address", format!("asks for TLS, so {ENABLE_FEATURE}; {VERIFICATION}")))
    }
}

pub(crate) fn manager(
    mut server: Config,
    config: &PostgresConfig,
    context: ConnectContext,
) -> Result<Manager, InvalidSetting> {
    Ok(match (config.verified_tls.clone(), server.get_ssl_mode()) {
        #[cfg(feature = "tls")]
        (Some(verified), _) => Manager::new(server, move || verified.connector.current(), context),
        #[cfg(feature = "tls")]
        (None, SslMode::Prefer) => {
            let connector = client_config::unverified_connector()?;
            Manager::new(server, move || connector.clone(), context)
        }
        _ => {
            server.ssl_mode(SslMode::Disable);
            Manager::new(server, || NoTls, context)
        }
    })
}

/// Describes how connections to `server` are protected.
pub(crate) fn describe(server: &Config) -> &'static str {
    match server.get_ssl_mode() {
        SslMode::Require => "with TLS",
        SslMode::Prefer if cfg!(feature = "tls") => {
            "with unverified TLS if the server accepts it (`sslmode=require` verifies)"
        }
        _ => "without TLS",
    }
}

/// Refuses to send the password and the data in plain text where libpq would encrypt them. Call it only at the start,
/// because a running store must not fail when its server gets a certificate.
pub(crate) async fn refuse_needless_plain_text(config: &PostgresConfig) -> Result<(), CallError> {
    // An inbox is compared with its pool, which may be unencrypted on purpose.
    if config.plain_text != Some(PlainText::NoFeature) || config.own_pool_size.is_some() {
        return Ok(());
    }
    let offers = (0..config.server.get_hosts().len()).map(|index| offers_tls(config, index));
    if !join_all(offers).await.contains(&true) {
        return Ok(());
    }
    let problem = format!(
        "the PostgreSQL server offers TLS, but this build would connect without it: {ENABLE_FEATURE}. On a trusted \
         network, add `sslmode=disable` to the address instead"
    );
    Err(CallError::new(StoreErrorKind::Misuse, Cause::Refused, problem))
}

/// Asks the host at `index` for TLS, without logging in. The real connection reports a host that is unavailable.
async fn offers_tls(config: &PostgresConfig, index: usize) -> bool {
    let server = &config.server;
    let Some(Host::Tcp(host)) = server.get_hosts().get(index) else { return false };
    let mut probe = Config::new();
    probe.host(host).ssl_mode(SslMode::Require);
    if let Some(port) = server.get_ports().get(index).or(server.get_ports().first()) {
        probe.port(*port);
    }
    if let Some(address) = server.get_hostaddrs().get(index) {
        probe.hostaddr(*address);
    }
    // The client gets as far as its connector only if the server has agreed.
    let connected = tokio::time::timeout(config.timeout, probe.connect(NoTls)).await;
    matches!(connected, Ok(Err(error)) if error.source().is_some_and(<dyn Error>::is::<NoTlsError>))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::PostgresStore;

    /// Returns the configuration of a build without TLS, for a remote server that gives this `response` to a request for TLS.
    async fn config_for(response: u8) -> PostgresConfig {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut config =
            PostgresConfig::new(format!("postgres://ada@{}/shop", listener.local_addr().unwrap())).unwrap();
        config.plain_text = Some(PlainText::NoFeature);
        tokio::spawn(async move {
            while let Ok((mut socket, _)) = listener.accept().await {
                socket.read_u64().await.unwrap();
                socket.write_u8(response).await.unwrap();
            }
        });
        config
    }

    #[tokio::test]
    async fn build_without_tls_refuses_only_a_server_that_offers_it() {
        let config = config_for(b'S').await;
        let connected = PostgresStore::connect(config.clone()).await;
        for error in
            [connected.unwrap_err(), PostgresStore::migrate_and_connect(config.clone()).await.unwrap_err()]
        {
            let text = error.to_string();
            assert!(text.find("`postgres-tls`").unwrap() < text.find("`sslmode=disable`").unwrap(), "{text}");
            assert!(!error.is_retryable());
        }
        let inbox = PostgresConfig { own_pool_size: Some(10), ..config };
        assert!(refuse_needless_plain_text(&inbox).await.is_ok());
        assert!(refuse_needless_plain_text(&config_for(b'N').await).await.is_ok());
    }
}

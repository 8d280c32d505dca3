//! Chooses between plain and TLS connections, according to the address.
//!
//! As in libpq, `sslmode=prefer` encrypts if it can, without authenticating the server. `sslmode=require` verifies both
//! the certificate and the host name.

#[cfg(feature = "tls")]
mod client_config;

use einmal::{InvalidSetting, Tls};
use tokio_postgres::config::SslMode;
use tokio_postgres::{Config, NoTls};

use crate::config::PostgresConfig;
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

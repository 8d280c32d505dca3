//! Chooses between plain and TLS connections, according to the address.
//!
//! As in libpq, `sslmode=prefer` encrypts if it can, without authenticating the server. `sslmode=require` verifies both
//! the certificate and the host name.

#[cfg(feature = "tls")]
mod client_config;

use einmal::{InvalidSetting, Tls};
use tokio_postgres::config::SslMode;
use tokio_postgres::{Config, NoTls};

#[cfg(feature = "tls")]
use self::client_config::connector;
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

/// Validates the TLS settings before any connection is made.
pub(crate) fn check(server: &Config, tls: &Tls) -> Result<(), InvalidSetting> {
    if server.get_ssl_mode() != SslMode::Require {
        return tls.check(Some("the address has no `sslmode=require`"));
    }
    tls.check(None)?;
    connector(tls, false).map(drop)
}

pub(crate) fn manager(
    mut server: Config,
    config: &PostgresConfig,
    context: ConnectContext,
) -> Result<Manager, InvalidSetting> {
    Ok(match server.get_ssl_mode() {
        SslMode::Require => {
            Manager::new(server, connector(&config.tls, config.skip_hostname_check)?, context)
        }
        #[cfg(feature = "tls")]
        SslMode::Prefer => Manager::new(server, client_config::unverified_connector()?, context),
        _ => {
            server.ssl_mode(SslMode::Disable);
            Manager::new(server, NoTls, context)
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

#[cfg(not(feature = "tls"))]
fn connector(_: &Tls, _: bool) -> Result<NoTls, InvalidSetting> {
    Err(InvalidSetting::new("address", format!("asks for TLS, so {ENABLE_FEATURE}; {VERIFICATION}")))
}

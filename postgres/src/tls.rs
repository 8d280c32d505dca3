//! Connections that are encrypted where the address asks for it.
//!
//! `sslmode=prefer` is taken for no TLS. It encrypts for whoever answers. `require` checks certificate and name.

#[cfg(feature = "tls")]
mod client_config;

use einmal::{InvalidSetting, Tls};
use tokio_postgres::config::SslMode;
use tokio_postgres::{Config, NoTls};

#[cfg(feature = "tls")]
use self::client_config::connector;
use crate::config::PostgresConfig;
use crate::session::{ConnectContext, Manager};

/// Finds what can't be used before anything connects.
pub(crate) fn check(server: &Config, tls: &Tls) -> Result<(), InvalidSetting> {
    if server.get_ssl_mode() != SslMode::Require {
        return tls.check(Some("the address has no `sslmode=require`"));
    }
    tls.check(None)?;
    connector(tls, false).map(drop)
}

pub(crate) fn manager(
    server: Config,
    config: &PostgresConfig,
    context: ConnectContext,
) -> Result<Manager, InvalidSetting> {
    Ok(match server.get_ssl_mode() {
        SslMode::Require => Manager::new(server, connector(&config.tls, config.skip_hostname_check)?, context),
        _ => Manager::new(server, NoTls, context),
    })
}

#[cfg(not(feature = "tls"))]
fn connector(_: &Tls, _: bool) -> Result<NoTls, InvalidSetting> {
    Err(InvalidSetting::new("address", "asks for TLS, which needs the feature `tls` of einmal-postgres"))
}

//! Builds the settings of a connection to NATS from flags and environment variables.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use einmal_nats::NatsConnection;

use crate::collect::LoginArgs;

#[derive(clap::Args)]
#[command(next_help_heading = "Connection to the broker")]
pub(crate) struct ConnectionArgs {
    #[command(flatten)]
    login: LoginArgs,
    /// A token.
    #[arg(long, value_name = "PATH", group = "nats_login", conflicts_with = "user")]
    token_file: Option<PathBuf>,
    /// A .creds file.
    #[arg(long, value_name = "PATH", group = "nats_login", conflicts_with = "user")]
    creds_file: Option<PathBuf>,
    /// The seed of an NKey.
    #[arg(long, value_name = "PATH", group = "nats_login", conflicts_with = "user")]
    nkey_file: Option<PathBuf>,
    /// The JetStream domain.
    #[arg(long, value_name = "NAME")]
    domain: Option<String>,
    /// The subject below which responses arrive, instead of _INBOX.
    #[arg(long, value_name = "SUBJECT")]
    inbox_prefix: Option<String>,
}

impl ConnectionArgs {
    /// Without `url`, this reads the variables of a `Service`. With it they are ignored, because their secrets may
    /// belong to another server. Flags take precedence in both cases.
    pub(crate) fn connection(&self, url: Option<&str>) -> Result<NatsConnection> {
        let mut nats = match url {
            Some(url) => NatsConnection::new(url),
            None => einmal_app::Nats::from_env().context("no server was given")?.connection(),
        };
        let files = self.login.credentials("EINMAL_NATS");
        let tls = files.tls()?;
        if files.ca.or(files.extra_ca).or(files.cert).is_some() {
            nats = nats.tls(tls);
        }
        match (&self.login.user, files.password()?) {
            (Some(user), Some(password)) => nats = nats.login(user, password),
            (None, None) => {}
            _ => bail!("a login needs both --user, and --password-file or EINMAL_NATS_PASSWORD"),
        }
        nats = files.read("token", self.token_file.as_deref())?.into_iter().fold(nats, NatsConnection::token);
        nats = files.read("nkey", self.nkey_file.as_deref())?.into_iter().fold(nats, NatsConnection::nkey);
        let credentials = files.read("creds", self.creds_file.as_deref())?;
        nats = credentials.into_iter().fold(nats, NatsConnection::credentials);
        nats = self.inbox_prefix.iter().fold(nats, NatsConnection::inbox_prefix);
        Ok(self.domain.iter().fold(nats, NatsConnection::domain))
    }
}

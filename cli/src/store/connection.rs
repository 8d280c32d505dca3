//! The flags for the connection settings of `PostgresConfig` and `RedisConfig`.

#![cfg_attr(
    not(all(feature = "postgres", feature = "redis")),
    allow(dead_code, reason = "the help lists all flags in every build")
)]

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail};
use einmal::__private::parse_duration;

use crate::args::GlobalArgs;
use crate::credentials::Credentials;

#[derive(clap::Args)]
#[command(next_help_heading = "Connection to PostgreSQL or Redis")]
pub(crate) struct ConnectionArgs {
    /// The user, instead of the one in the address.
    #[arg(long, global = true, value_name = "NAME")]
    pub(super) store_user: Option<String>,
    /// The password, instead of the one in the address. Or set EINMAL_STORE_PASSWORD.
    #[arg(long, global = true, value_name = "PATH")]
    store_password_file: Option<PathBuf>,
    /// Trust only these root certificates (PEM).
    #[arg(long, global = true, value_name = "PATH")]
    store_ca_file: Option<PathBuf>,
    /// Trust these root certificates (PEM) and the system's.
    #[arg(long, global = true, value_name = "PATH")]
    store_extra_ca_file: Option<PathBuf>,
    /// The client certificate (PEM).
    #[arg(long, global = true, value_name = "PATH")]
    store_cert_file: Option<PathBuf>,
    /// The client certificate's key (PEM). Or set EINMAL_STORE_TLS_KEY to its text.
    #[arg(long, global = true, value_name = "PATH")]
    store_key_file: Option<PathBuf>,
    /// The timeout for connecting and for each call. Defaults to 10s, or 5s on Redis.
    #[arg(long, global = true, value_name = "DURATION", value_parser = parse_duration)]
    pub(super) store_timeout: Option<Duration>,
    /// PostgreSQL: the maximum number of connections. Defaults to 4.
    #[arg(long, global = true, value_name = "COUNT")]
    pub(super) store_connections: Option<usize>,
    /// PostgreSQL: the address is that of a pooler, such as PgBouncer.
    #[arg(long, global = true)]
    pub(super) pooler: bool,
    /// Redis: the Sentinels' own user.
    #[arg(long, global = true, value_name = "NAME")]
    pub(super) sentinel_user: Option<String>,
    /// Redis: the Sentinels' own password. Or set EINMAL_SENTINEL_PASSWORD.
    #[arg(long, global = true, value_name = "PATH")]
    sentinel_password_file: Option<PathBuf>,
    /// Redis: the placement of the store's keys. Detected by default.
    #[arg(long, global = true, value_enum)]
    pub(super) placement: Option<PlacementArg>,
    /// Redis: whether changes wait for the disk. By default they do if the server syncs.
    #[arg(long, global = true, value_name = "BOOL")]
    pub(super) wait_for_disk: Option<bool>,
    /// Redis: how many replicas must confirm a change. Defaults to 0.
    #[arg(long, global = true, value_name = "COUNT")]
    pub(super) wait_for_replicas: Option<u32>,
    /// Redis: only the replicas have an append-only file. Needs --wait-for-replicas.
    #[arg(long, global = true)]
    pub(super) aof_on_replicas: bool,
    /// Redis: keep running if the server loses all its data.
    #[arg(long, global = true)]
    pub(super) continue_after_data_loss: bool,
    /// Redis: the name in the certificates of servers that are reached by IP address.
    #[arg(long, global = true, value_name = "NAME")]
    pub(super) tls_server_name: Option<String>,
}

#[derive(Clone, Copy, clap::ValueEnum)]
pub(super) enum PlacementArg {
    OneNode,
    ById,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Backend {
    Embedded,
    Postgres,
    Redis,
}

/// Phrases in the stores' errors, and the flags that they call for.
const REMEDIES: [(&str, &str); 9] = [
    ("sentinel_password", "--sentinel-user, --sentinel-password-file or EINMAL_SENTINEL_PASSWORD"),
    ("wait_for_disk", "--wait-for-disk"),
    ("aof_on_replicas", "--aof-on-replicas, --wait-for-replicas"),
    ("tls_server_name", "--tls-server-name"),
    ("pooler", "--pooler"),
    ("store_connections", "--store-connections"),
    ("timeout", "--store-timeout"),
    (" within ", "--store-timeout"),
    (" in time", "--store-timeout"),
];

impl ConnectionArgs {
    pub(super) fn credentials(&self) -> Credentials<'_> {
        Credentials {
            flags: "--store-",
            variables: "EINMAL_STORE",
            password: self.store_password_file.as_deref(),
            ca: self.store_ca_file.as_deref(),
            extra_ca: self.store_extra_ca_file.as_deref(),
            cert: self.store_cert_file.as_deref(),
            key: self.store_key_file.as_deref(),
        }
    }

    pub(super) fn sentinel_credentials(&self) -> Credentials<'_> {
        let password = self.sentinel_password_file.as_deref();
        Credentials { flags: "--sentinel-", variables: "EINMAL_SENTINEL", password, ..Credentials::default() }
    }

    pub(super) fn open_error(&self, store: &str, error: impl Into<anyhow::Error>) -> anyhow::Error {
        self.credentials().explain(error, &format!("failed to open {store}"), &REMEDIES)
    }
}

/// Refuses a flag that `backend` would ignore, because the user has probably named the wrong store.
pub(super) fn check_flags(global: &GlobalArgs, backend: Backend) -> Result<()> {
    let args = &global.connection;
    let is_postgres = backend == Backend::Postgres;
    let is_redis = backend == Backend::Redis;
    let is_server = is_postgres || is_redis;
    let flags = [
        ("--schema", global.schema.is_some(), is_postgres),
        ("--prefix", global.prefix.is_some(), is_server),
        ("--store-user", args.store_user.is_some(), is_server),
        ("--store-password-file", args.store_password_file.is_some(), is_server),
        ("--store-ca-file", args.store_ca_file.is_some(), is_server),
        ("--store-extra-ca-file", args.store_extra_ca_file.is_some(), is_server),
        ("--store-cert-file", args.store_cert_file.is_some(), is_server),
        ("--store-key-file", args.store_key_file.is_some(), is_server),
        ("--store-timeout", args.store_timeout.is_some(), is_server),
        ("--store-connections", args.store_connections.is_some(), is_postgres),
        ("--pooler", args.pooler, is_postgres),
        ("--sentinel-user", args.sentinel_user.is_some(), is_redis),
        ("--sentinel-password-file", args.sentinel_password_file.is_some(), is_redis),
        ("--placement", args.placement.is_some(), is_redis),
        ("--wait-for-disk", args.wait_for_disk.is_some(), is_redis),
        ("--wait-for-replicas", args.wait_for_replicas.is_some(), is_redis),
        ("--aof-on-replicas", args.aof_on_replicas, is_redis),
        ("--continue-after-data-loss", args.continue_after_data_loss, is_redis),
        ("--tls-server-name", args.tls_server_name.is_some(), is_redis),
    ];
    let Some((flag, ..)) = flags.into_iter().find(|&(_, is_given, applies)| is_given && !applies) else {
        return Ok(());
    };
    match backend {
        Backend::Embedded => bail!("{flag} can't be used with an embedded store"),
        Backend::Postgres => bail!("{flag} is for Redis, but the store is on PostgreSQL"),
        Backend::Redis => bail!("{flag} is for PostgreSQL, but the store is on Redis"),
    }
}

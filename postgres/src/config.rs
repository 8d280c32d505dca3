//! The settings of a store, checked when they are built.

use std::fmt;
use std::time::Duration;

use einmal::connect::trimmed;
use einmal::{InvalidSetting, Password, Tls};
use tokio_postgres::config::TargetSessionAttrs;

use crate::address::{self, Address};

/// The longest name of a schema and of what stands before each table's, in bytes: PostgreSQL cuts names at 63.
const MAX_NAME: usize = 32;
const SECOND: Duration = Duration::from_secs(1);

/// Settings of a [`PostgresStore`](crate::PostgresStore). Made by [`PostgresConfig::builder`].
///
/// `Debug` shows no password.
#[derive(Clone)]
#[non_exhaustive]
pub struct PostgresConfig {
    pub(crate) server: tokio_postgres::Config,
    pub(crate) names: Names,
    pub(crate) limits: StoreLimits,
    pub(crate) store_connections: usize,
    pub(crate) tx_connections: usize,
    pub(crate) timeout: Duration,
    pub(crate) durable_claims: bool,
    pub(crate) pooler: bool,
    pub(crate) allow_read_only: bool,
    pub(crate) tls: Tls,
    /// The certificate may be for another name than the host's.
    pub(crate) skip_hostname_check: bool,
    pub(crate) password: Option<Password>,
}

/// What a store holds at most.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreLimits {
    pub(crate) keys: u64,
    pub(crate) keys_per_scope: u64,
    pub(crate) value: usize,
}

impl StoreLimits {
    /// Whether a scope can be full before the store is. Only then are the keys of each scope counted.
    pub(crate) const fn counts_scopes(&self) -> bool {
        self.keys_per_scope < self.keys
    }
}

/// Where its tables and functions are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Names {
    pub(crate) schema: String,
    pub(crate) prefix: String,
}

impl Names {
    /// Puts the names into a text of SQL: `@@` stands before what lies in the schema, `@+` before what gets its schema
    /// from its table.
    pub(crate) fn render(&self, sql: &str) -> String {
        sql.replace("@@", &format!("\"{}\".{}", self.schema, self.prefix)).replace("@+", &self.prefix)
    }
}

impl PostgresConfig {
    /// Begins with the server's address, as in `postgres://user:password@host:5432/database`, or in PostgreSQL's own
    /// words, as in `host=/run/postgresql user=app dbname=app`.
    ///
    /// Of several hosts the one that takes writes is used, also after a failover.
    pub fn builder(address: impl Into<String>) -> PostgresConfigBuilder {
        PostgresConfigBuilder {
            address: address.into(),
            user: None,
            password: None,
            names: Names { schema: "einmal".to_owned(), prefix: String::new() },
            max_keys: 100_000_000,
            max_keys_per_scope: None,
            max_value: 256 * 1024,
            store_connections: 4,
            tx_connections: 16,
            timeout: SECOND * 10,
            durable_claims: true,
            pooler: false,
            allow_read_only: false,
            tls: Tls::default(),
        }
    }

    /// Settings for this address, all others at their defaults.
    ///
    /// # Errors
    /// When it is no address.
    pub fn new(address: impl Into<String>) -> Result<Self, InvalidSetting> {
        Self::builder(address).build()
    }
}

/// Which store it is, for people: without the login.
impl fmt::Display for PostgresConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Names { schema, prefix } = &self.names;
        let before = if prefix.is_empty() { "" } else { ", prefix " };
        write!(f, "{} (schema {schema}{before}{prefix})", address::show(&self.server))
    }
}

impl fmt::Debug for PostgresConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresConfig")
            .field("server", &format_args!("{}", address::show(&self.server)))
            .field("names", &self.names)
            .field("bounds", &self.limits)
            .field("store_connections", &self.store_connections)
            .field("tx_connections", &self.tx_connections)
            .finish_non_exhaustive()
    }
}

/// Makes a [`PostgresConfig`].
#[derive(Clone)]
#[must_use]
pub struct PostgresConfigBuilder {
    address: String,
    user: Option<String>,
    password: Option<Password>,
    names: Names,
    max_keys: u64,
    max_keys_per_scope: Option<u64>,
    max_value: usize,
    store_connections: usize,
    tx_connections: usize,
    timeout: Duration,
    durable_claims: bool,
    pooler: bool,
    allow_read_only: bool,
    tls: Tls,
}

/// The address holds a password.
impl fmt::Debug for PostgresConfigBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresConfigBuilder").field("names", &self.names).finish_non_exhaustive()
    }
}

impl PostgresConfigBuilder {
    /// The user, in place of the address's. Nothing in it needs escaping.
    pub fn user(mut self, user: impl AsRef<str>) -> Self {
        self.user = Some(trimmed(user.as_ref()).to_owned());
        self
    }

    /// The password, in place of the address's: a text, or a [`Password`] that is asked at each new connection.
    pub fn password(mut self, password: impl Into<Password>) -> Self {
        self.password = Some(password.into());
        self
    }

    /// The schema in which its tables and functions are; `einmal` unless set. Small letters, digits and `_`.
    pub fn schema(mut self, schema: impl Into<String>) -> Self {
        self.names.schema = schema.into();
        self
    }

    /// What the names of its tables and functions begin with; nothing unless set. For a schema that is not its own:
    /// `once_` makes `app.once_records`.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.names.prefix = prefix.into();
        self
    }

    /// The most records in the store: up to 10^12, 100 million unless set. A record takes about 430 bytes with its
    /// indexes; its result comes on top.
    ///
    /// The last 10,000 of a bound are given out by one transaction at a time, so that it is exact. Set it well above
    /// what you expect.
    pub const fn max_keys(mut self, keys: u64) -> Self {
        self.max_keys = keys;
        self
    }

    /// The most records in one scope: up to 10^12, and as many as `max_keys` unless set.
    ///
    /// Below `max_keys` it takes a write more for each claim, and [`migrate`](crate::migrate) must have been called
    /// with it once: records are counted by scope only from then on.
    pub const fn max_keys_per_scope(mut self, keys: u64) -> Self {
        self.max_keys_per_scope = Some(keys);
        self
    }

    /// The longest result that is kept, in bytes: up to 1 MiB, 256 KiB unless set.
    pub const fn max_value(mut self, bytes: usize) -> Self {
        self.max_value = bytes;
        self
    }

    /// How many connections claims, renewals and outcomes have for themselves: 1 to 100, 4 unless set. No handler ever
    /// holds one of them.
    pub const fn store_connections(mut self, connections: usize) -> Self {
        self.store_connections = connections;
        self
    }

    /// How many connections handlers have for their transactions: 1 to 1000, 16 unless set. As many handlers write at
    /// once; the others wait for one of them to end.
    pub const fn tx_connections(mut self, connections: usize) -> Self {
        self.tx_connections = connections;
        self
    }

    /// How long the server may take to answer one call, and a connection to be made or to become free: 100 ms to 5 min,
    /// 10 s unless set.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Whether a claim is answered only once it would survive a crash of the server; `true` unless set. Without it a
    /// message waits for one sync of the server's disk in place of two.
    ///
    /// Outcomes always survive. But a server that crashes then forgets the claims of its last moments (up to three times
    /// its `wal_writer_delay`, 0.6 s as a rule). Their handlers may still run: the completion of one is refused, and its
    /// message runs again, in another process perhaps before the first has ended. Effects in the inbox stay single.
    pub const fn durable_claims(mut self, durable: bool) -> Self {
        self.durable_claims = durable;
        self
    }

    /// Whether there is a pooler in between that gives a connection away after each transaction, as PgBouncer does in
    /// its mode `transaction`. Then nothing is kept in a session: no statement is prepared under a name, which costs
    /// some time in each call, and `statement_timeout` is the role's own.
    pub const fn pooler(mut self, pooler: bool) -> Self {
        self.pooler = pooler;
        self
    }

    /// For operators' tools: a role that may only read can look at the queue. Unless set it is refused there, so that a
    /// worker learns of a missing right at its start.
    pub const fn allow_read_only(mut self, allow: bool) -> Self {
        self.allow_read_only = allow;
        self
    }

    /// What an encrypted connection is trusted by. One is made where the address asks for it, as by `sslmode=require`.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = tls;
        self
    }

    /// Checks all of them.
    ///
    /// # Errors
    /// When one is outside its bounds, in words that name it.
    pub fn build(self) -> Result<PostgresConfig, InvalidSetting> {
        let Address { mut server, tls, skip_hostname_check, pooler } =
            Address::read(&self.address, self.tls, self.pooler)?;
        if let Some(user) = self.user {
            server.user(user);
        }
        self.password.iter().try_for_each(Password::check)?;
        crate::tls::check(&server, &tls)?;
        check_name("schema", &self.names.schema)?;
        if !self.names.prefix.is_empty() {
            check_name("prefix", &self.names.prefix)?;
        }
        const MAX_KEYS: u64 = 1_000_000_000_000;
        let limits = StoreLimits {
            keys: self.max_keys,
            keys_per_scope: self.max_keys_per_scope.unwrap_or(self.max_keys),
            value: self.max_value,
        };
        InvalidSetting::unless_within("max_keys", &limits.keys, 1..=MAX_KEYS)?;
        InvalidSetting::unless_within("max_keys_per_scope", &limits.keys_per_scope, 1..=MAX_KEYS)?;
        InvalidSetting::unless_within("max_value", &limits.value, 0..=1 << 20)?;
        InvalidSetting::unless_within("store_connections", &self.store_connections, 1..=100)?;
        InvalidSetting::unless_within("tx_connections", &self.tx_connections, 1..=1000)?;
        InvalidSetting::unless_within("timeout", &self.timeout, SECOND / 10..=SECOND * 300)?;

        if server.get_application_name().is_none() {
            server.application_name("einmal");
        }
        if server.get_connect_timeout().is_none() {
            // For each host, in their order: a silent one must leave time for the next.
            let hosts = u32::try_from(server.get_hosts().len()).unwrap_or(u32::MAX);
            server.connect_timeout(self.timeout / hosts.saturating_add(1));
        }
        // A server that is gone without a word is noticed before a lease has ended.
        server.keepalives_idle(SECOND * 10).keepalives_interval(SECOND * 5).keepalives_retries(3);
        server.tcp_user_timeout(SECOND * 25);
        // After a failover the old server may still be there, and read.
        server.target_session_attrs(TargetSessionAttrs::ReadWrite);
        Ok(PostgresConfig {
            server,
            names: self.names,
            limits,
            store_connections: self.store_connections,
            tx_connections: self.tx_connections,
            timeout: self.timeout,
            durable_claims: self.durable_claims,
            pooler,
            allow_read_only: self.allow_read_only,
            tls,
            skip_hostname_check,
            password: self.password,
        })
    }
}

/// Names stand in texts of SQL as they are, so that only harmless ones are taken.
fn check_name(field: &'static str, name: &str) -> Result<(), InvalidSetting> {
    let first = name.starts_with(|c: char| c.is_ascii_lowercase() || c == '_');
    let rest = name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_');
    if !first || !rest || name.len() > MAX_NAME {
        let problem = format!("must have 1 to {MAX_NAME} small letters, digits and `_`, the first no digit");
        return Err(InvalidSetting::new(field, problem));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_and_errors_hide_the_password() {
        let builder = PostgresConfig::builder("postgres://app:hunter2@db:5433/shop");
        assert!(!format!("{builder:?}").contains("hunter2"));
        let config = builder.build().unwrap();
        let shown = format!("{config:?}");
        assert!(shown.contains("shop") && !shown.contains("hunter2"), "{shown}");
        let error = PostgresConfig::new("postgres://app:hunter2@db:port/").unwrap_err().to_string();
        assert!(error.starts_with("address ") && !error.contains("hunter2"), "{error}");
    }

    #[test]
    fn invalid_setting_is_refused_by_name() {
        let builder = || PostgresConfig::builder("host=db user=app");
        let field = |builder: PostgresConfigBuilder| builder.build().unwrap_err().field();
        assert_eq!(field(PostgresConfig::builder("user=app")), "address");
        assert_eq!(field(builder().schema("x\"; drop")), "schema");
        assert_eq!(field(builder().schema("1x")), "schema");
        assert_eq!(field(builder().prefix("x".repeat(33))), "prefix");
        assert_eq!(field(builder().max_keys(0)), "max_keys");
        assert_eq!(field(builder().max_value(2 << 20)), "max_value");
        assert_eq!(field(builder().timeout(Duration::ZERO)), "timeout");
    }

    #[test]
    fn scopes_are_counted_only_with_a_per_scope_limit() {
        let counted = |config: PostgresConfigBuilder| config.build().unwrap().limits.counts_scopes();
        assert!(!counted(PostgresConfig::builder("host=db").max_keys(500_000_000)));
        assert!(counted(PostgresConfig::builder("host=db").max_keys_per_scope(1000)));
    }

    #[test]
    fn schema_and_prefix_are_substituted_into_sql() {
        let names = Names { schema: "app".to_owned(), prefix: "once_".to_owned() };
        let sql = names.render("CREATE INDEX @+i ON @@records (x)");
        assert_eq!(sql, "CREATE INDEX once_i ON \"app\".once_records (x)");
    }
}

//! The store's configuration, and the builder that validates it.

use std::fmt;
use std::time::Duration;

use einmal::__private::CertificateAdvice;
use einmal::connect::trimmed;
use einmal::{InvalidSetting, Password, Tls};
use tokio_postgres::config::TargetSessionAttrs;

use crate::address::{self, Address, PlainText};
use crate::isolation::Isolation;
use crate::pool_password::PoolPassword;
use crate::record::with_literals;
use crate::tls::VerifiedTls;

/// The maximum length of a schema name or table prefix, in bytes. PostgreSQL truncates identifiers at 63 bytes.
const MAX_NAME: usize = 32;
/// Eight days of 1,000 messages a second are 691 million keys.
const DEFAULT_MAX_KEYS: u64 = 2_000_000_000;
/// A limit per scope from here on limits the whole store instead, so it works on a schema without counts per scope.
const LARGE_SCOPE: u64 = 100_000_000;
const SECOND: Duration = Duration::from_secs(1);

/// The configuration of a [`PostgresStore`](crate::PostgresStore). Create it with [`PostgresConfig::builder`].
///
/// The `Debug` output does not include the password.
///
/// ```
/// use einmal_postgres::PostgresConfig;
///
/// # let password = String::from("secret");
/// let config = PostgresConfig::builder("postgres://app@localhost/shop")
///     .password(password)
///     .schema("billing_einmal")
///     .tx_connections(20)
///     .build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
#[non_exhaustive]
pub struct PostgresConfig {
    pub(crate) server: tokio_postgres::Config,
    pub(crate) names: Names,
    pub(crate) limits: StoreLimits,
    pub(crate) store_connections: usize,
    pub(crate) tx_connections: usize,
    /// The size of the user's pool, if that replaces the `tx_connections`.
    pub(crate) own_pool_size: Option<usize>,
    pub(crate) timeout: Duration,
    pub(crate) durable_claims: bool,
    pub(crate) isolation: Isolation,
    pub(crate) pooler: bool,
    pub(crate) allow_read_only: bool,
    /// Set if the address requires TLS.
    pub(crate) verified_tls: Option<VerifiedTls>,
    pub(crate) certificate_advice: CertificateAdvice,
    pub(crate) plain_text: Option<PlainText>,
    pub(crate) password: Option<Password>,
    /// Applies if `password` is not set.
    pub(crate) pool_password: Option<PoolPassword>,
}

/// The limits on the number of keys and on the size of a stored result.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreLimits {
    pub(crate) keys: u64,
    pub(crate) keys_per_scope: u64,
    pub(crate) result_bytes: usize,
}

impl StoreLimits {
    /// Returns whether a scope can fill up before the store does. Only then are keys counted per scope.
    pub(crate) const fn counts_scopes(&self) -> bool {
        self.keys_per_scope < self.keys
    }
}

/// The schema and name prefix of the store's tables and functions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Names {
    pub(crate) schema: String,
    pub(crate) prefix: String,
}

impl Names {
    /// Substitutes the names into SQL text. `@@` becomes the schema and the prefix. `@+` becomes only the prefix, for
    /// objects such as indexes that inherit their table's schema.
    pub(crate) fn render(&self, sql: &str) -> String {
        with_literals(sql)
            .replace("@@", &format!("\"{}\".{}", self.schema, self.prefix))
            .replace("@+", &self.prefix)
    }
}

impl PostgresConfig {
    /// Returns a builder for the server at `address`. The address is a URL, such as
    /// `postgres://user:password@host:5432/database`, or uses libpq's key-value format, such as `host=/run/postgresql
    /// user=app dbname=app`.
    ///
    /// If the address lists several hosts, the store uses the one that accepts writes, also after a failover.
    ///
    /// | address parameter | effect |
    /// |---|---|
    /// | `sslmode=require`, `sslmode=verify-full`, `ssl=true` | uses TLS, and verifies certificate and hostname |
    /// | `sslmode=verify-ca` | skips the hostname check if only your own root is trusted |
    /// | `sslmode=prefer`, or no mode | is `require` if the address names a certificate; otherwise, with the feature `tls`, uses unverified TLS if a remote server accepts it |
    /// | `sslrootcert` | names a file with the only roots to trust, or `system` |
    /// | `sslcert`, `sslkey` | name the client certificate and its key |
    /// | `pooler=true`, `pgbouncer=true` | turns `pooler` on |
    /// | `schema`, `currentSchema`, `search_path` | locate your handlers' tables, but not Einmal's |
    /// | `connection_limit`, `pool_timeout` and similar | are ignored, because they configure other clients |
    ///
    /// `options`, `channel_binding`, `application_name` and the other parameters of tokio-postgres work too. Any other
    /// parameter is rejected by name.
    pub fn builder(address: impl Into<String>) -> PostgresConfigBuilder {
        PostgresConfigBuilder {
            address: address.into(),
            user: None,
            password: None,
            pool_password: None,
            names: Names { schema: "einmal".to_owned(), prefix: String::new() },
            max_keys: None,
            max_keys_per_scope: None,
            max_value: 256 * 1024,
            store_connections: 4,
            tx_connections: 16,
            timeout: SECOND * 10,
            durable_claims: true,
            isolation: Isolation::default(),
            pooler: false,
            allow_read_only: false,
            tls: Tls::default(),
        }
    }

    /// Creates a configuration for `address`, with defaults for all other settings.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    pub fn new(address: impl Into<String>) -> Result<Self, InvalidSetting> {
        Self::builder(address).build()
    }
}

/// Shows the server, database and schema, without credentials.
impl fmt::Display for PostgresConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Names { schema, prefix } = &self.names;
        let before = if prefix.is_empty() { "" } else { ", prefix " };
        write!(f, "{} (schema {schema}{before}{prefix})", address::display_server(&self.server))
    }
}

impl fmt::Debug for PostgresConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresConfig")
            .field("server", &format_args!("{}", address::display_server(&self.server)))
            .field("names", &self.names)
            .field("limits", &self.limits)
            .field("store_connections", &self.store_connections)
            .field("tx_connections", &self.tx_connections)
            .field("timeout", &self.timeout)
            .field("isolation", &self.isolation)
            .field("durable_claims", &self.durable_claims)
            .field("pooler", &self.pooler)
            .finish_non_exhaustive()
    }
}

/// A builder for [`PostgresConfig`].
#[derive(Clone)]
#[must_use]
pub struct PostgresConfigBuilder {
    address: String,
    user: Option<String>,
    password: Option<Password>,
    pub(crate) pool_password: Option<PoolPassword>,
    names: Names,
    max_keys: Option<u64>,
    max_keys_per_scope: Option<u64>,
    max_value: usize,
    store_connections: usize,
    tx_connections: usize,
    timeout: Duration,
    durable_claims: bool,
    isolation: Isolation,
    pooler: bool,
    allow_read_only: bool,
    tls: Tls,
}

/// Omits the address, which may contain a password.
impl fmt::Debug for PostgresConfigBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresConfigBuilder").field("names", &self.names).finish_non_exhaustive()
    }
}

impl PostgresConfigBuilder {
    /// Sets the user name, overriding the one in the address. It needs no escaping.
    pub fn user(mut self, user: impl AsRef<str>) -> Self {
        self.user = Some(trimmed(user.as_ref()).to_owned());
        self
    }

    /// Sets the password, overriding the one in the address. Pass a string, or a [`Password`] that is fetched for
    /// each new connection.
    pub fn password(mut self, password: impl Into<Password>) -> Self {
        self.password = Some(password.into());
        self
    }

    /// Sets the schema of the store's tables and functions. The default is `einmal`. The name may contain lowercase
    /// letters, digits and `_`.
    pub fn schema(mut self, schema: impl Into<String>) -> Self {
        self.names.schema = schema.into();
        self
    }

    /// Sets a prefix for the names of the store's tables and functions, for use in a shared schema. For example,
    /// `once_` gives `app.once_records`. The default is no prefix.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.names.prefix = prefix.into();
        self
    }

    /// Sets the maximum number of records in the store, up to 10^12. The default is 2 billion. A record takes about
    /// 620 bytes including indexes, plus its result. In a single-write inbox, a record without a result takes 400.
    ///
    /// To enforce the limit exactly, the last 10,000 keys are allocated by one transaction at a time. Set the limit
    /// well above the number of keys that you expect. Within 500,000 keys of the limit, a single-write inbox logs a
    /// warning and writes a claim before each outcome.
    pub const fn max_keys(mut self, keys: u64) -> Self {
        self.max_keys = Some(keys);
        self
    }

    /// Sets the maximum number of records in one scope, up to 10^12. The default is the value of `max_keys`.
    ///
    /// A value below `max_keys` costs one more write per claim. It also requires one call of
    /// [`migrate`](crate::migrate) with this setting, which turns on counting per scope. Unless `max_keys` is set, a
    /// value of 100 million or more limits the whole store instead. Once a schema counts per scope, a single-write inbox
    /// writes a claim before each outcome.
    pub const fn max_keys_per_scope(mut self, keys: u64) -> Self {
        self.max_keys_per_scope = Some(keys);
        self
    }

    /// Sets the maximum size of a stored result, in bytes, up to 1 MiB. The default is 256 KiB.
    pub const fn max_value(mut self, bytes: usize) -> Self {
        self.max_value = bytes;
        self
    }

    /// Sets the number of connections reserved for claims, renewals and outcomes, from 1 to 100. The default is 4.
    /// Handlers never use these connections.
    pub const fn store_connections(mut self, connections: usize) -> Self {
        self.store_connections = connections;
        self
    }

    /// Sets the number of connections for handlers' transactions, from 1 to 1000. The default is 16. At most this
    /// many handlers write concurrently, and the others wait for a connection.
    pub const fn tx_connections(mut self, connections: usize) -> Self {
        self.tx_connections = connections;
        self
    }

    /// Sets the timeout for a call to the server, for connecting, and for waiting for a free connection. It ranges
    /// from 100 ms to 5 min, and the default is 10 s.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets whether a claim is granted only once it would survive a server crash. The default is `true`. With
    /// `false`, each message waits for one disk sync on the server instead of two.
    ///
    /// Outcomes are always durable. With `false`, a server that crashes loses its most recent claims (up to three
    /// times `wal_writer_delay`, usually 0.6 s). The handlers of those claims may still be running. Their completions
    /// are refused and their messages run again, possibly in another process before the first run has finished.
    /// Writes in the inbox still happen only once.
    ///
    /// If the server's clock also goes back, the second run can have the lower fencing token.
    pub const fn durable_claims(mut self, durable: bool) -> Self {
        self.durable_claims = durable;
        self
    }

    /// Sets the isolation level of handlers' transactions. The default is [`Isolation::ReadCommitted`], whatever the
    /// server's default is.
    pub const fn isolation(mut self, isolation: Isolation) -> Self {
        self.isolation = isolation;
        self
    }

    /// Declares that the connections go through a transaction pooler, such as PgBouncer in `transaction` mode.
    ///
    /// The store then keeps no session state. It uses no named prepared statements, which makes each call somewhat
    /// slower, and the role's own `statement_timeout` applies.
    ///
    /// Even with `false`, the store turns this on if its startup options are refused or ignored, as they are by
    /// PgBouncer, RDS Proxy and Supavisor. You only need to declare a pooler that forwards them.
    pub const fn pooler(mut self, pooler: bool) -> Self {
        self.pooler = pooler;
        self
    }

    /// Accepts a role that may only read, and a standby if no host accepts writes, for use in operator tools. By
    /// default they are refused, so that a worker detects missing privileges at startup.
    ///
    /// The role needs `USAGE` on the schema and `SELECT` on its tables and sequences. See
    /// [`read_only_reason`](crate::PostgresStore::read_only_reason).
    pub const fn allow_read_only(mut self, allow: bool) -> Self {
        self.allow_read_only = allow;
        self
    }

    /// Sets the certificates for TLS connections. TLS is used if the address asks for it, for example with
    /// `sslmode=require`.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = tls;
        self
    }

    /// Validates the settings and builds the configuration.
    ///
    /// # Errors
    /// Fails if a setting is invalid or out of range. The error names the setting.
    pub fn build(self) -> Result<PostgresConfig, InvalidSetting> {
        let Address { mut server, tls, skip_hostname_check, plain_text, pooler } =
            Address::read(&self.address, self.tls, self.pooler)?;
        // The pool's later passwords belong to the pool's user.
        let has_pools_user = self.user.as_deref().is_none_or(|user| server.get_user() == Some(user));
        if let Some(user) = self.user {
            server.user(user);
        }
        self.password.iter().try_for_each(Password::check)?;
        let certificate_advice = CertificateAdvice::new(&tls);
        let verified_tls = VerifiedTls::new(&server, tls, skip_hostname_check)?;
        check_name("schema", &self.names.schema)?;
        if !self.names.prefix.is_empty() {
            check_name("prefix", &self.names.prefix)?;
        }
        const MAX_KEYS: u64 = 1_000_000_000_000;
        let large_scope = self.max_keys_per_scope.filter(|keys| (LARGE_SCOPE..=MAX_KEYS).contains(keys));
        let keys = self.max_keys.or(large_scope).unwrap_or(DEFAULT_MAX_KEYS);
        let limits = StoreLimits {
            keys,
            keys_per_scope: self.max_keys_per_scope.unwrap_or(keys),
            result_bytes: self.max_value,
        };
        InvalidSetting::unless_within("max_keys", &limits.keys, 1..=MAX_KEYS)?;
        InvalidSetting::unless_within("max_keys_per_scope", &limits.keys_per_scope, 1..=MAX_KEYS)?;
        InvalidSetting::unless_within("max_value", &limits.result_bytes, 0..=1 << 20)?;
        InvalidSetting::unless_within("store_connections", &self.store_connections, 1..=100)?;
        InvalidSetting::unless_within("tx_connections", &self.tx_connections, 1..=1000)?;
        InvalidSetting::unless_within("timeout", &self.timeout, SECOND / 10..=SECOND * 300)?;

        if server.get_application_name().is_none() {
            server.application_name("einmal");
        }
        if server.get_connect_timeout().is_none() {
            // Hosts are tried in order, so an unresponsive host must leave time for the next one.
            let hosts = u32::try_from(server.get_hosts().len()).unwrap_or(u32::MAX);
            server.connect_timeout(self.timeout / hosts.saturating_add(1));
        }
        // Detect a server that disappeared without closing the connection before a lease expires.
        server.keepalives_idle(SECOND * 10).keepalives_interval(SECOND * 5).keepalives_retries(3);
        server.tcp_user_timeout(SECOND * 25);
        // After a failover, the old primary may still accept read-only connections.
        server.target_session_attrs(TargetSessionAttrs::ReadWrite);
        Ok(PostgresConfig {
            server,
            names: self.names,
            limits,
            store_connections: self.store_connections,
            tx_connections: self.tx_connections,
            own_pool_size: None,
            timeout: self.timeout,
            durable_claims: self.durable_claims,
            isolation: self.isolation,
            pooler,
            allow_read_only: self.allow_read_only,
            verified_tls,
            certificate_advice,
            plain_text,
            password: self.password,
            pool_password: self.pool_password.filter(|_| has_pools_user),
        })
    }
}

/// Accepts only safe identifiers, because names are substituted into SQL without escaping.
fn check_name(field: &'static str, name: &str) -> Result<(), InvalidSetting> {
    let first = name.starts_with(|c: char| c.is_ascii_lowercase() || c == '_');
    let rest = name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_');
    if !first || !rest || name.len() > MAX_NAME {
        let problem =
            format!("must have 1 to {MAX_NAME} lowercase letters, digits or `_`, and not start with a digit");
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

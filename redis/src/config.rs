//! The store's configuration, and the builder that validates it.

use std::fmt;
use std::time::Duration;

use einmal::connect::trimmed;
use einmal::{InvalidSetting, Password, Tls};

use crate::address::Address;
use crate::client::stream::Connector;

/// How a store's keys are distributed in a Cluster. This cannot be changed after the store is created.
///
/// To use another placement, start with an empty store by choosing another prefix or deleting the old keys. Steps work
/// with both placements, and wait while their slot migrates. The first start checks for a store with the other
/// placement, which leaves one harmless denial in `ACL LOG`.
///
/// ```
/// use einmal_redis::{Placement, RedisConfig};
///
/// // The handlers use the outbox, so the store must be on one node of the Cluster.
/// let config = RedisConfig::builder("redis://node-1:6379,node-2:6379").placement(Placement::OneNode).build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// Records are spread over all nodes by their IDs. Such a store has no queue, because an outcome and its messages
    /// could not be written atomically. This is the default on a Cluster.
    ///
    /// Braces in a scope or an ID act as a hash tag, and choose the record's slot.
    ById,
    /// All keys are in one slot, and therefore on one node. The outbox and accepted work require this. To spread the
    /// load, give each scope a store with its own prefix. This is the default outside a Cluster.
    ///
    /// While the slot migrates to another node, calls with several keys fail and are retried.
    OneNode,
}

/// The configuration of a [`RedisStore`](crate::RedisStore). The `Debug` output does not include passwords.
///
/// ```
/// use einmal_redis::RedisConfig;
///
/// let config = RedisConfig::builder("redis://sentinel-1:26379,sentinel-2:26379?master=shop")
///     .prefix("billing")
///     .wait_for_replicas(1)
///     .build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct RedisConfig {
    pub(crate) address: Address,
    pub(crate) password: Option<Password>,
    pub(crate) sentinel_user: Option<String>,
    pub(crate) sentinel_password: Option<Password>,
    pub(crate) connector: Connector,
    pub(crate) prefix: String,
    pub(crate) placement: Option<Placement>,
    pub(crate) wait_for_disk: bool,
    pub(crate) wait_for_replicas: u32,
    pub(crate) aof_on_replicas: bool,
    pub(crate) continue_after_data_loss: bool,
    pub(crate) must_exist: bool,
    pub(crate) allow_read_only: bool,
    pub(crate) timeout: Duration,
    pub(crate) max_value: usize,
}

/// Shows the servers, database and prefix, without credentials.
impl fmt::Display for RedisConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} (prefix {})", self.address, self.prefix)
    }
}

/// Builds a [`RedisConfig`].
#[derive(Clone, Debug)]
#[must_use]
pub struct RedisConfigBuilder {
    config: RedisConfig,
    address: Result<Address, InvalidSetting>,
    user: Option<String>,
    tls: Tls,
    tls_server_name: Option<String>,
}

impl RedisConfig {
    /// Creates a configuration for `address`, with defaults for all other settings. See [`builder`](Self::builder)
    /// for the format.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    pub fn new(address: impl AsRef<str>) -> Result<Self, InvalidSetting> {
        Self::builder(address).build()
    }

    /// Returns a builder for `redis://user:password@host:port/database`, or `rediss://…` for TLS.
    ///
    /// Separate several hosts with commas. They can be Cluster nodes, Sentinels, or servers of which one is the
    /// primary, and the store detects which. If the Sentinels monitor more than one primary, add `?master=name`.
    ///
    /// Outside a Cluster, the store refuses an address in which two hosts are primaries.
    pub fn builder(address: impl AsRef<str>) -> RedisConfigBuilder {
        let config = Self {
            address: Address::default(),
            password: None,
            sentinel_user: None,
            sentinel_password: None,
            connector: Connector::default(),
            prefix: "einmal".to_owned(),
            placement: None,
            wait_for_disk: true,
            wait_for_replicas: 0,
            aof_on_replicas: false,
            continue_after_data_loss: false,
            must_exist: false,
            allow_read_only: false,
            timeout: Duration::from_secs(5),
            max_value: 256 * 1024,
        };
        RedisConfigBuilder {
            config,
            address: Address::read(address.as_ref()),
            user: None,
            tls: Tls::default(),
            tls_server_name: None,
        }
    }
}

impl RedisConfigBuilder {
    /// Sets the user name, overriding the one in the address. It needs no escaping.
    pub fn user(mut self, user: impl AsRef<str>) -> Self {
        self.user = Some(trimmed(user.as_ref()).to_owned());
        self
    }

    /// Sets the password, overriding the one in the address. It is fetched for each new connection. The `name` in
    /// `redis://name@host` is then the user.
    pub fn password(mut self, password: impl Into<Password>) -> Self {
        self.config.password = Some(password.into());
        self
    }

    /// Sets the Sentinels' password, if it differs from that of the servers.
    pub fn sentinel_password(mut self, password: impl Into<Password>) -> Self {
        self.config.sentinel_password = Some(password.into());
        self
    }

    /// Sets the user to whom [`sentinel_password`](Self::sentinel_password) belongs. The default is Redis's `default`.
    pub fn sentinel_user(mut self, user: impl AsRef<str>) -> Self {
        self.config.sentinel_user = Some(trimmed(user.as_ref()).to_owned());
        self
    }

    /// Sets the certificates for a `rediss://` address.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = tls;
        self
    }

    /// Sets the name to verify in the certificate of every server that is reached by its IP address.
    ///
    /// By default, a node that a Cluster or a Sentinel announces by IP address is verified against the host names in the
    /// store's address. A certificate for the IP address itself is accepted either way.
    ///
    /// ```
    /// let config = einmal_redis::RedisConfig::builder("rediss://sentinel.example:26379").tls_server_name("redis.example");
    /// ```
    pub fn tls_server_name(mut self, name: impl AsRef<str>) -> Self {
        self.tls_server_name = Some(trimmed(name.as_ref()).to_owned());
        self
    }

    /// Sets the prefix of all the store's keys: 1 to 64 ASCII alphanumeric characters, `-`, `_` or `.`. The default
    /// is `einmal`. Stores with different prefixes are independent.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.config.prefix = prefix.into();
        self
    }

    /// Sets how the store's keys are distributed in a Cluster.
    pub const fn placement(mut self, placement: Placement) -> Self {
        self.config.placement = Some(placement);
        self
    }

    /// Sets whether an outcome is confirmed only once the server has written it to disk. The default is `true`, which
    /// requires `appendonly yes`.
    ///
    /// With `false`, the store is not durable: **IDs that a server loses in a restart run again**.
    pub const fn wait_for_disk(mut self, waits: bool) -> Self {
        self.config.wait_for_disk = waits;
        self
    }

    /// Sets how many replicas must have an outcome before it is confirmed. With `wait_for_disk`, they must have it on
    /// disk. The default is 0.
    ///
    /// A failover is lossless only if the store waits for all replicas. In that case nothing can be stored while a
    /// replica is unavailable.
    pub const fn wait_for_replicas(mut self, replicas: u32) -> Self {
        self.config.wait_for_replicas = replicas;
        self
    }

    /// Declares that only the replicas have an append-only file, as on Azure Managed Redis and Redis Enterprise. An
    /// outcome then waits for the disks of [`wait_for_replicas`](Self::wait_for_replicas) replicas, and not for the
    /// primary's. The default is `false`.
    ///
    /// A primary that crashes must be replaced by a replica. If it restarts as the primary, it empties its replicas.
    ///
    /// The replicas must sync every write, and without an append-only file no write is confirmed. The store can't check
    /// these conditions, so it warns and does not report itself as durable.
    ///
    /// Whenever outcomes wait for replicas' disks, `einmal doctor` logs in to each replica that the primary lists, with
    /// the same credentials, and fails if too few of them sync an append-only file. A replica that it can't reach is
    /// `unchecked`.
    ///
    /// ```
    /// let config = einmal_redis::RedisConfig::builder("redis://host").aof_on_replicas(true).wait_for_replicas(1).build()?;
    /// # Ok::<(), einmal::InvalidSetting>(())
    /// ```
    pub const fn aof_on_replicas(mut self, is_on_replicas: bool) -> Self {
        self.config.aof_on_replicas = is_on_replicas;
        self
    }

    /// Sets whether a running store continues on a server that has lost all its data, so that **completed IDs run
    /// again**. The loss is still logged and counted. With the default, `false`, every call fails from then on.
    ///
    /// ```
    /// let config = einmal_redis::RedisConfig::builder("redis://cache").wait_for_disk(false).continue_after_data_loss(true);
    /// ```
    pub const fn continue_after_data_loss(mut self, continues: bool) -> Self {
        self.config.continue_after_data_loss = continues;
        self
    }

    /// Sets whether connecting fails unless the store already exists. The default is `false`. With `true`, a starting
    /// process detects a server that has lost its data. A process that is already running detects that either way.
    pub const fn must_exist(mut self, must_exist: bool) -> Self {
        self.config.must_exist = must_exist;
        self
    }

    /// Accepts a user who may only read, for use in operator tools. By default such a user is refused, so that a worker
    /// detects missing permissions at startup.
    ///
    /// The user needs `EVAL_RO`, `TIME` and the read commands. All its writes fail, the server's settings are not
    /// checked, and it can read an outcome that is not yet durable. See
    /// [`read_only_reason`](crate::RedisStore::read_only_reason).
    ///
    /// The store first checks whether it may write, which leaves one denial in `ACL LOG`.
    pub const fn allow_read_only(mut self, allow: bool) -> Self {
        self.config.allow_read_only = allow;
        self
    }

    /// Sets the timeout for connecting, for a reply, and for the disk sync. It ranges from 100 ms to 1 min, and the
    /// default is 5 s.
    ///
    /// A call to a frozen server can take twice this long.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.config.timeout = timeout;
        self
    }

    /// Sets the maximum size of a stored result, in bytes, up to 1 MiB. The default is 256 KiB. All results are held
    /// in the server's memory.
    pub const fn max_value(mut self, bytes: usize) -> Self {
        self.config.max_value = bytes;
        self
    }

    /// Validates the settings and builds the configuration.
    ///
    /// # Errors
    /// Fails if a setting is invalid. The error names the first such setting and the reason.
    pub fn build(self) -> Result<RedisConfig, InvalidSetting> {
        let Self { mut config, address, user, tls, tls_server_name } = self;
        config.address = address?;
        if config.password.is_some() {
            config.address.remove_password();
        }
        config.address.user = user.or(config.address.user);
        if config.sentinel_user.is_some() && config.sentinel_password.is_none() {
            return Err(InvalidSetting::new("sentinel_user", "needs a `sentinel_password`"));
        }
        [&config.password, &config.sentinel_password].into_iter().flatten().try_for_each(Password::check)?;
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if !(1..=64).contains(&config.prefix.len()) || !config.prefix.chars().all(is_plain) {
            return Err(InvalidSetting::new(
                "prefix",
                "must have 1 to 64 ASCII alphanumeric characters, `-`, `_` or `.`; the colon after it is added automatically",
            ));
        }
        InvalidSetting::unless_within(
            "timeout",
            &config.timeout,
            Duration::from_millis(100)..=Duration::from_secs(60),
        )?;
        InvalidSetting::unless_within("max_value", &config.max_value, 0..=1 << 20)?;
        if config.aof_on_replicas && (!config.wait_for_disk || config.wait_for_replicas == 0) {
            return Err(InvalidSetting::new(
                "aof_on_replicas",
                "needs `wait_for_replicas` of at least 1, and `wait_for_disk`",
            ));
        }
        tls.check((!config.address.is_tls).then_some("the address does not begin with `rediss://`"))?;
        if config.address.is_tls {
            config.connector = Connector::encrypted(&tls, &config.address.endpoints, tls_server_name)?;
        } else if tls_server_name.is_some() {
            return Err(InvalidSetting::new(
                "tls_server_name",
                "needs an address that begins with `rediss://`",
            ));
        }
        Ok(config)
    }
}

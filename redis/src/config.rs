//! What a store is told, checked when it is built.

use std::fmt;
use std::time::Duration;

use einmal::{InvalidSetting, Password, Tls};

use crate::address::Address;
use crate::client::stream::Connector;

/// Where the keys of a store lie in a Cluster. It can't be changed once the store has been made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// Records are spread over all nodes by their ids. Such a store has no queue, for an outcome and its messages could not be
    /// one write. The default on a Cluster.
    ById,
    /// All keys lie in one slot, and so on one node. A store needs this to send or to accept. To spread the load, give each
    /// scope a store with a prefix of its own. The default elsewhere.
    OneNode,
}

/// Settings of a [`RedisStore`](crate::RedisStore). `Debug` shows no password.
#[derive(Clone, Debug)]
pub struct RedisConfig {
    pub(crate) address: Address,
    pub(crate) password: Option<Password>,
    pub(crate) sentinel_password: Option<Password>,
    pub(crate) connector: Connector,
    pub(crate) prefix: String,
    pub(crate) placement: Option<Placement>,
    pub(crate) wait_for_disk: bool,
    pub(crate) wait_for_replicas: u32,
    pub(crate) must_exist: bool,
    pub(crate) timeout: Duration,
    pub(crate) max_value: usize,
}

/// Which store it is, for people: without the login.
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
    tls: Tls,
}

impl RedisConfig {
    /// The defaults, for the server at `address`: see [`builder`](Self::builder).
    ///
    /// # Errors
    /// When the address can't be read.
    pub fn new(address: impl AsRef<str>) -> Result<Self, InvalidSetting> {
        Self::builder(address).build()
    }

    /// For `redis://user:password@host:port/database`, or `rediss://` with TLS. Several hosts are apart by commas: nodes of a
    /// Cluster, Sentinels, or servers of which one is the primary. Which it is, they say themselves. Sentinels that watch more
    /// than one primary need `?master=name`.
    pub fn builder(address: impl AsRef<str>) -> RedisConfigBuilder {
        let config = Self {
            address: Address::default(),
            password: None,
            sentinel_password: None,
            connector: Connector::default(),
            prefix: "einmal".to_owned(),
            placement: None,
            wait_for_disk: true,
            wait_for_replicas: 0,
            must_exist: false,
            timeout: Duration::from_secs(5),
            max_value: 256 * 1024,
        };
        RedisConfigBuilder { config, address: Address::read(address.as_ref()), tls: Tls::default() }
    }
}

impl RedisConfigBuilder {
    /// In place of the address's; `redis://name@host` then names a user. It is asked for at each new connection.
    pub fn password(mut self, password: impl Into<Password>) -> Self {
        self.config.password = Some(password.into());
        self
    }

    /// That of the Sentinels, where they have another one than the servers.
    pub fn sentinel_password(mut self, password: impl Into<Password>) -> Self {
        self.config.sentinel_password = Some(password.into());
        self
    }

    /// Certificates, for `rediss://`.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = tls;
        self
    }

    /// What all its keys begin with: 1 to 64 letters, digits, `-`, `_` and `.`. Default `einmal`. Stores with other prefixes
    /// know nothing of each other.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.config.prefix = prefix.into();
        self
    }

    /// Where its keys lie in a Cluster.
    pub const fn placement(mut self, placement: Placement) -> Self {
        self.config.placement = Some(placement);
        self
    }

    /// Whether an outcome is answered only once the server has it on its disk; by default it is. That needs `appendonly yes`.
    /// Without it the store is not durable: **what a server forgets in a restart runs again**.
    pub const fn wait_for_disk(mut self, waits: bool) -> Self {
        self.config.wait_for_disk = waits;
        self
    }

    /// An outcome is answered only once so many replicas have it too; on their disks, unless that is not waited for. Default 0.
    /// Only with all of them does a failover lose nothing, and then nothing is stored while one of them is away.
    pub const fn wait_for_replicas(mut self, replicas: u32) -> Self {
        self.config.wait_for_replicas = replicas;
        self
    }

    /// Refuses to connect where the store has not been made before. So a process that starts notices a server that has lost
    /// its data, as one that runs always does. Default `false`.
    pub const fn must_exist(mut self, must_exist: bool) -> Self {
        self.config.must_exist = must_exist;
        self
    }

    /// The longest wait for a connection, an answer or the disk. 100 ms to 1 min, default 5 s.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.config.timeout = timeout;
        self
    }

    /// The longest result that is kept, in bytes. Up to 1 MiB, default 256 KiB. All of it is in the server's memory.
    pub const fn max_value(mut self, bytes: usize) -> Self {
        self.config.max_value = bytes;
        self
    }

    /// The settings.
    ///
    /// # Errors
    /// Names the first that can't be used, and why.
    pub fn build(self) -> Result<RedisConfig, InvalidSetting> {
        let Self { mut config, address, tls } = self;
        config.address = address?;
        if config.password.is_some() {
            config.address.without_password();
        }
        [&config.password, &config.sentinel_password].into_iter().flatten().try_for_each(Password::check)?;
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if !(1..=64).contains(&config.prefix.len()) || !config.prefix.chars().all(is_plain) {
            return Err(InvalidSetting::new(
                "prefix",
                "must have 1 to 64 letters, digits, `-`, `_` and `.`; the colon behind it is added",
            ));
        }
        InvalidSetting::unless_within(
            "timeout",
            &config.timeout,
            Duration::from_millis(100)..=Duration::from_secs(60),
        )?;
        InvalidSetting::unless_within("max_value", &config.max_value, 0..=1 << 20)?;
        tls.check((!config.address.is_tls).then_some("the address does not begin with `rediss://`"))?;
        if config.address.is_tls {
            config.connector = Connector::encrypted(&tls)?;
        }
        Ok(config)
    }
}

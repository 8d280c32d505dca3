//! The guarantees and limits that a store declares.

/// The guarantees and limits of a store. Components that use the store check their settings against these when they
/// are built.
///
/// # Examples
///
/// ```
/// use einmal::Capabilities;
///
/// // A database server that several workers share, with results of up to 64 KiB.
/// let capabilities = Capabilities::new("mysql", 64 * 1024).durable(true).shared(true).steady_clock(false);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Capabilities {
    /// The store's name, as shown in logs and metrics.
    pub name: &'static str,
    /// Whether a confirmed write survives a restart of the process.
    pub durable: bool,
    /// Whether several processes can use the store concurrently.
    pub shared: bool,
    /// Whether a handler can write in the same transaction that stores its outcome.
    pub transactional: bool,
    /// The maximum size of a stored result, in bytes.
    pub max_value: usize,
    /// Whether the store counts, limits and purges its records itself. If `false`, its server expires records, and
    /// only the server's memory limits their number.
    pub counts_keys: bool,
    /// Whether leases and records are safe from expiring early when a wall clock jumps. `false` for stores that use
    /// their server's clock.
    pub steady_clock: bool,
    /// For `einmal-postgres`: whether the store reaches its server on connections for which no transaction of the
    /// application competes. A transactional step then calls the store while its transaction begins.
    #[doc(hidden)]
    pub __private_has_own_connections: bool,
}

impl Capabilities {
    /// Creates the capabilities of a store that is not durable, shared or transactional.
    #[must_use]
    pub const fn new(name: &'static str, max_value: usize) -> Self {
        Self {
            name,
            durable: false,
            shared: false,
            transactional: false,
            max_value,
            counts_keys: true,
            steady_clock: true,
            __private_has_own_connections: false,
        }
    }

    /// Sets whether confirmed writes survive a restart of the process.
    #[must_use]
    pub const fn durable(mut self, durable: bool) -> Self {
        self.durable = durable;
        self
    }

    /// Sets whether the store counts, limits and purges its records itself.
    #[must_use]
    pub const fn counts_keys(mut self, counts_keys: bool) -> Self {
        self.counts_keys = counts_keys;
        self
    }

    /// Sets whether the store's time is unaffected by jumps of a wall clock.
    #[must_use]
    pub const fn steady_clock(mut self, steady_clock: bool) -> Self {
        self.steady_clock = steady_clock;
        self
    }

    /// Sets whether several processes can use the store concurrently.
    #[must_use]
    pub const fn shared(mut self, shared: bool) -> Self {
        self.shared = shared;
        self
    }

    /// Sets whether handlers can write in the transaction that stores their outcome.
    #[must_use]
    pub const fn transactional(mut self, transactional: bool) -> Self {
        self.transactional = transactional;
        self
    }
}

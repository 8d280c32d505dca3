//! What a store says of itself.

/// What a store is and can hold. Layers check their own bounds against it when they are built.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Capabilities {
    /// The store's name, as in logs and metrics.
    pub name: &'static str,
    /// What was answered as applied survives the process.
    pub durable: bool,
    /// Several processes can use one store at once.
    pub shared: bool,
    /// A handler's own writes can be made in the outcome's transaction.
    pub transactional: bool,
    /// The longest result that is kept, in bytes.
    pub max_value: usize,
    /// What was answered also survives that a replica takes its server's place. `false` where that is not known.
    pub durable_in_failover: bool,
    /// It counts, bounds and purges its records itself. Else its server lets them expire, and memory is their only bound.
    pub counts_keys: bool,
    /// No step of a wall clock ends a lease or a record early. Not so where the time is a server's.
    pub steady_clock: bool,
}

impl Capabilities {
    /// A store that is neither durable, shared nor transactional.
    #[must_use]
    pub const fn new(name: &'static str, max_value: usize) -> Self {
        Self {
            name,
            durable: false,
            shared: false,
            transactional: false,
            max_value,
            durable_in_failover: false,
            counts_keys: true,
            steady_clock: true,
        }
    }

    /// With `durable` set.
    #[must_use]
    pub const fn durable(mut self, durable: bool) -> Self {
        self.durable = durable;
        self
    }

    /// With `durable_in_failover` set.
    #[must_use]
    pub const fn durable_in_failover(mut self, durable_in_failover: bool) -> Self {
        self.durable_in_failover = durable_in_failover;
        self
    }

    /// With `counts_keys` set.
    #[must_use]
    pub const fn counts_keys(mut self, counts_keys: bool) -> Self {
        self.counts_keys = counts_keys;
        self
    }

    /// With `steady_clock` set.
    #[must_use]
    pub const fn steady_clock(mut self, steady_clock: bool) -> Self {
        self.steady_clock = steady_clock;
        self
    }

    /// With `shared` set.
    #[must_use]
    pub const fn shared(mut self, shared: bool) -> Self {
        self.shared = shared;
        self
    }

    /// With `transactional` set.
    #[must_use]
    pub const fn transactional(mut self, transactional: bool) -> Self {
        self.transactional = transactional;
        self
    }
}

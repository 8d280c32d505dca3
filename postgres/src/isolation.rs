//! The isolation level of handlers' transactions.

pub(crate) mod lock;
pub(crate) mod postponed;

/// The isolation level of handlers' transactions. Set it with
/// [`PostgresConfigBuilder::isolation`](crate::PostgresConfigBuilder::isolation).
///
/// After a serialization failure the handler runs again, and no attempt is counted.
///
/// ```
/// use einmal_postgres::{Isolation, PostgresConfig};
///
/// let config = PostgresConfig::builder("postgres://app@localhost/shop").isolation(Isolation::Serializable).build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Isolation {
    /// `READ COMMITTED`. Lock the rows that you read and then write, for example with `SELECT … FOR UPDATE`.
    #[default]
    ReadCommitted,
    /// `REPEATABLE READ`. The snapshot is taken just before the handler starts.
    RepeatableRead,
    /// `SERIALIZABLE`. The snapshot is taken just before the handler starts.
    Serializable,
}

impl Isolation {
    /// Returns the words that follow `ISOLATION LEVEL`.
    pub(crate) const fn sql(self) -> &'static str {
        match self {
            Self::ReadCommitted => "READ COMMITTED",
            Self::RepeatableRead => "REPEATABLE READ",
            Self::Serializable => "SERIALIZABLE",
        }
    }

    /// Parses the value of a setting such as `default_transaction_isolation`.
    pub(crate) fn from_setting(value: &str) -> Self {
        match value {
            "repeatable read" => Self::RepeatableRead,
            "serializable" => Self::Serializable,
            _ => Self::ReadCommitted,
        }
    }
}

//! [`Rebuild`], the user's setting, and [`Log`], through which an adapter supports it.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use async_trait::async_trait;

use crate::error::InvalidSetting;
use crate::message::delivery::{Delivery, Position};
use crate::message::id::Scope;

/// The consumer that a worker [replaces](crate::worker::WorkerBuilder::rebuilds) to rebuild a projection. A name
/// converts into it.
///
/// A replaced consumer warns when it starts, and a second rebuild of it is refused unless it has read further since. If
/// a rollback has started the old consumer anyway, stop all new replicas and deploy again. Every start waits for the
/// old consumer to stop, and records how far it got.
///
/// Sends and jobs are dropped for a message before the recorded position, also when it is retried or redriven, unless
/// it still waits for a retry in the old scope. After the position, they are dropped only for a message that the old
/// scope has completed, which costs a read of the store for each new message.
///
/// This applies to `Sender` and `after_completion`, and to the calls of `Publisher`, `Producer` and `Jobs` on the
/// handler's own task, which succeed without storing anything. `on_late` does not apply to such a message, but it can
/// be dead-lettered again. A `Jobs::entry` that you attach yourself is not suppressed.
///
/// With a new store, only the position decides. Let the old service finish its retries and its outbox, and shut it down
/// gracefully before you start the new one.
///
/// # Examples
///
/// ```
/// use einmal::Position;
/// use einmal::worker::Rebuild;
///
/// // The group "ledger" had its own scope, and Kafka has deleted its offsets.
/// let rebuild = Rebuild::new("ledger").scope("bookings").up_to([Position::in_log("payments", 0, 4711)]);
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Rebuild {
    pub(crate) consumer: String,
    scope: Option<String>,
    pub(crate) positions: Option<Vec<Position>>,
}

impl<T: Into<String>> From<T> for Rebuild {
    fn from(consumer: T) -> Self {
        Self::new(consumer)
    }
}

impl Rebuild {
    /// Names the previous Kafka group or NATS consumer.
    pub fn new(consumer: impl Into<String>) -> Self {
        Self { consumer: consumer.into(), scope: None, positions: None }
    }

    /// Sets the previous consumer's scope, if that was not its default scope.
    pub fn scope(mut self, scope: impl Into<String>) -> Self {
        self.scope = Some(scope.into());
        self
    }

    /// Sets the first offset in each partition that the previous consumer did not handle, instead of asking the
    /// broker. A partition that is left out counts as unread. On NATS, pass the stream, partition 0 and a sequence.
    ///
    /// If an offset is beyond the end of its partition, the worker takes no messages and is not ready.
    ///
    /// Use it if the broker no longer has the position, with a custom source, or if you have rewound the previous
    /// consumer. The rebuild refuses a consumer that is at the start of the log, but it can't detect a partial rewind.
    pub fn up_to(mut self, positions: impl IntoIterator<Item = Position>) -> Self {
        self.positions.get_or_insert_default().extend(positions);
        self
    }

    /// Validates this setting for a worker with the scope `own`, and returns the previous scope.
    pub(super) fn check(&self, own: &Scope, log: Option<&dyn Log>) -> Result<Scope, InvalidSetting> {
        let invalid = |problem: &str| InvalidSetting::new("rebuilds", problem.to_owned());
        // If this consumer's scope is its plain name, as after `subscribe`, so was that of the previous one.
        let naming = log.filter(|log| log.consumer() != own.as_str());
        let default = || naming.map_or_else(|| self.consumer.clone(), |log| log.scope_of(&self.consumer));
        let previous = Scope::new(self.scope.clone().unwrap_or_else(default))
            .map_err(|error| invalid(&format!("names an invalid scope: {error}")))?;
        let is_valid = |at: &Position| at.offset().is_some() && log.is_none_or(|log| log.reads(at.source()));
        Err(invalid(match (&self.positions, log) {
            _ if previous == *own => {
                "names this consumer's own scope, in which every message is a duplicate: give this consumer a new \
                 name and scope"
            }
            (Some(positions), _) if positions.is_empty() || !positions.iter().all(is_valid) => {
                "needs at least one position in `up_to`, each with an offset in a topic or stream that this consumer \
                 reads"
            }
            (None, None) => {
                "needs Kafka or NATS, which retain handled messages, or positions in `Rebuild::up_to`"
            }
            (None, Some(log)) if log.consumer() == self.consumer => {
                "names this consumer itself, whose position a rewind destroys: give this consumer a new name, or \
                 pass the positions to `Rebuild::up_to`"
            }
            _ => return Ok(previous),
        }))
    }
}

/// For adapters: a broker that retains handled messages, and each consumer's position among them.
#[async_trait]
pub trait Log: fmt::Debug + Send + Sync {
    /// Returns the name of the worker's own consumer.
    fn consumer(&self) -> &str;

    /// Returns the default scope of `consumer`.
    fn scope_of(&self, consumer: &str) -> String;

    /// Returns whether the worker reads this topic or stream.
    fn reads(&self, source: &str) -> bool;

    /// Returns the position in the log of a delivery whose own position has no offset. Such offsets start at 1.
    fn position_of(&self, _delivery: &Delivery) -> Option<Position> {
        None
    }

    /// Returns whether the adapter submits a survey of its sources when the worker asks for one.
    fn is_surveyed(&self) -> bool {
        false
    }

    /// Returns whether a consumer with the filters `subjects` receives `delivery`.
    fn selects(&self, _subjects: &[String], _delivery: &Delivery) -> bool {
        true
    }

    /// Returns whether a message can match both filters.
    fn filters_overlap(&self, _left: &str, _right: &str) -> bool {
        true
    }

    /// Returns sentences that say how to move the consumer to `positions`.
    fn describe_reset(&self, positions: &[Position]) -> String {
        format!(
            "Move the consumer to {}",
            Vec::from_iter(positions.iter().map(ToString::to_string)).join(", ")
        )
    }

    /// Reads how far `consumer` has come.
    ///
    /// # Errors
    /// Describes why the broker did not respond.
    async fn progress(&self, consumer: &str) -> Result<LogProgress, String>;

    /// Reads which offsets the broker retains in the partitions that the worker reads.
    ///
    /// # Errors
    /// Describes why the broker did not respond.
    async fn bounds(&self) -> Result<LogBounds, String>;
}

/// For adapters: the offsets that a [`Log`] retains, by topic and partition.
pub type LogBounds = BTreeMap<(String, i32), Range<i64>>;

/// For adapters: how far a consumer has read a [`Log`].
#[derive(Debug, Default)]
pub struct LogProgress {
    /// The first unsettled position in each partition. It is empty for an unknown consumer.
    pub positions: Vec<Position>,
    /// Whether the broker shows that the consumer is still running.
    pub is_running: bool,
}

//! Declares the main, dead-letter and delay queues ([`Queues`]), and configures retry delays ([`Delays`]).

use std::time::Duration;

use einmal::InvalidSetting;
use lapin::Connection;
use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};

use crate::client::arguments;
use crate::client::connection::{Broker, BrokerError, PRECONDITION_FAILED};
use crate::config::AmqpConfig;
use crate::dead_letter::DeadLetterQueue;
use crate::error::{AmqpError, AmqpErrorKind};

/// The `x-delivery-limit` of declared quorum queues, which is effectively unlimited (RabbitMQ 4's default is 20).
/// Einmal counts attempts itself, and unlike the broker it does not count lost connections.
const DELIVERY_LIMIT: i64 = 1_000_000;

/// The durable queues to declare if they don't exist.
///
/// Messages that the broker itself drops, because of a RabbitMQ policy or a limit, go to the dead-letter queue.
///
/// ```
/// use einmal_amqp::{AmqpConfig, Queues};
///
/// let queues = Queues::quorum().single_active_consumer();
/// let config = AmqpConfig::builder("amqp://localhost", "orders").declare(queues).build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Queues {
    pub(crate) quorum: bool,
    pub(crate) single_active_consumer: bool,
    only_beside: bool,
}

impl Queues {
    /// Declares replicated quorum queues, for messages that must not be lost.
    pub const fn quorum() -> Self {
        Self { quorum: true, single_active_consumer: false, only_beside: false }
    }

    /// Declares classic queues, which live on one node.
    pub const fn classic() -> Self {
        Self { quorum: false, single_active_consumer: false, only_beside: false }
    }

    /// Delivers to one consumer at a time, and fails over when that consumer is gone. This preserves the queue's
    /// order across several workers, if each has a [strict order](einmal::worker::WorkerBuilder::strict_partition_order).
    pub const fn single_active_consumer(mut self) -> Self {
        self.single_active_consumer = true;
        self
    }

    /// Declares only the auxiliary queues *beside* the main queue: the dead-letter queue and the
    /// [delay queues](crate::AmqpConfigBuilder::delays).
    ///
    /// You declare the main queue yourself, with any arguments. Existing auxiliary queues are used as they are. New
    /// delay queues are always quorum queues.
    #[doc(alias = "auxiliary_only")]
    pub const fn only_beside(mut self) -> Self {
        self.only_beside = true;
        self
    }

    /// Returns whether the main queue is declared too.
    pub(crate) const fn declares_main_queue(&self) -> bool {
        !self.only_beside
    }

    /// Returns the arguments of a queue that dead-letters to the queue `dead_letters`. Only a delay queue has a
    /// `ttl`.
    fn arguments(&self, dead_letters: Option<&str>, ttl: Option<Duration>) -> FieldTable {
        let mut arguments = FieldTable::default();
        let mut set = |name: &str, value| {
            arguments.insert(name.into(), value);
        };
        let text = |text: &str| AMQPValue::LongString(text.into());
        set("x-queue-type", text(if self.quorum { "quorum" } else { "classic" }));
        if let Some(queue) = dead_letters {
            set("x-dead-letter-exchange", text(""));
            set("x-dead-letter-routing-key", text(queue));
        }
        if let Some(ttl) = ttl {
            set("x-message-ttl", millis(ttl));
        }
        if self.quorum {
            if ttl.is_none() {
                set("x-delivery-limit", AMQPValue::LongLongInt(DELIVERY_LIMIT));
            }
            if dead_letters.is_some() {
                // Otherwise the broker loses a message that it can't dead-letter immediately.
                set("x-dead-letter-strategy", text("at-least-once"));
                set("x-overflow", text("reject-publish"));
            }
        }
        arguments
    }

    /// Returns the names and arguments of the queues to declare.
    pub(crate) fn declarations(
        &self,
        config: &AmqpConfig,
        dead_letters: Option<&DeadLetterQueue>,
    ) -> Vec<(String, FieldTable)> {
        let queue = &*config.queue;
        let dead_letters = dead_letters.map(|dead_letters| dead_letters.for_source(queue));
        let mut wanted = Vec::new();
        if let Some(dead_letters) = &dead_letters {
            wanted.push((dead_letters.clone(), self.arguments(None, None)));
        }
        let mut arguments = self.arguments(dead_letters.as_deref(), None);
        if self.single_active_consumer {
            arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
        }
        for (name, value) in config.delays.iter().flat_map(Delays::arguments) {
            arguments.insert(name.into(), value);
        }
        if self.declares_main_queue() {
            wanted.push((queue.to_owned(), arguments));
        }
        // A main queue that others declared may reject messages when it is full. Only a quorum delay queue retains
        // the rejected messages.
        let delay_queues = Self { quorum: self.quorum || self.only_beside, ..*self };
        for delay in config.delays.iter().flat_map(|delays| &delays.durations) {
            wanted.push((Delays::queue(queue, *delay), delay_queues.arguments(Some(queue), Some(*delay))));
        }
        wanted
    }

    /// Declares the missing queues.
    async fn declare(
        &self,
        broker: &Broker,
        connection: &Connection,
        config: &AmqpConfig,
        dead_letters: Option<&DeadLetterQueue>,
        must_exist: bool,
    ) -> Result<(), DeclareError> {
        for (name, table) in self.declarations(config, dead_letters) {
            let table =
                if must_exist && name == *config.queue { arguments::with_guard(table) } else { table };
            match arguments::declare(broker, connection, &name, QueueDeclareOptions::durable(), table).await {
                Ok(_) => {}
                // The queue exists with other arguments, and is used as it is.
                Err(error) if error.has_code(PRECONDITION_FAILED) && self.only_beside => {}
                Err(error) if error.has_code(PRECONDITION_FAILED) => {
                    return Err(DeclareError::Mismatch(
                        mismatch(&name, &error.to_string()).with_source(error),
                    ));
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

impl AmqpConfig {
    /// Returns the names of the delay queues.
    pub(crate) fn delay_queues(&self) -> Vec<String> {
        let delays = self.delays.iter().flat_map(|delays| &delays.durations);
        delays.map(|delay| Delays::queue(&self.queue, *delay)).collect()
    }

    /// Declares the missing queues that are configured, if any. If the main queue `must_exist`, it is not created, and
    /// its absence is a mismatch.
    pub(crate) async fn declare_missing_queues(
        &self,
        broker: &Broker,
        connection: &Connection,
        dead_letters: Option<&DeadLetterQueue>,
        must_exist: bool,
    ) -> Result<(), DeclareError> {
        if let Some(queues) = &self.queues {
            queues.declare(broker, connection, self, dead_letters, must_exist).await?;
        }
        if let Some(queue) = &self.custom_queue {
            queue.declare(broker, connection, &self.queue, must_exist).await?;
        }
        Ok(())
    }

    /// Declares the queues configured with [`declare`](crate::AmqpConfigBuilder::declare) now, for a producer or a
    /// deployment that needs them before a worker starts.
    ///
    /// Pass the same `dead_letters` as to the worker. The configured exchanges and bindings are created too.
    ///
    /// # Errors
    /// Fails if a queue exists with other arguments, if a binding is refused, or if the broker is unreachable.
    pub async fn declare_queues(&self, dead_letters: Option<&DeadLetterQueue>) -> Result<(), AmqpError> {
        if self.queues.is_none() && self.custom_queue.is_none() && self.bindings.is_empty() {
            return Ok(());
        }
        let broker = Broker::new(self);
        let declared = async {
            let connection = broker.connect("declaring").await?;
            Box::pin(self.declare_missing_queues(&broker, &connection, dead_letters, false)).await?;
            let problem = Box::pin(self.bindings.apply(&broker, &connection, &self.queue)).await?;
            broker.close(connection).await;
            problem.map_or(Ok(()), |problem| Err(DeclareError::Broker(BrokerError::Other(problem))))
        };
        declared.await.map_err(|undeclared| match undeclared {
            DeclareError::Mismatch(error) => error,
            DeclareError::Broker(error) => {
                let problem = format!("the queues could not be declared: {error}");
                AmqpError::new(AmqpErrorKind::Broker, problem).with_source(error)
            }
        })
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum DeclareError {
    #[error(transparent)]
    Mismatch(AmqpError),
    #[error(transparent)]
    Broker(#[from] BrokerError),
}

pub(crate) fn mismatch(queue: &str, reply_text: &str) -> AmqpError {
    let problem = format!(
        "the queue {queue:?} already exists with different arguments (`Queues::only_beside` uses it as it is): \
         {reply_text}"
    );
    AmqpError::new(AmqpErrorKind::Queues, problem)
}

/// The delays with which messages are retried through the broker. Each delay has its own queue, whose messages return
/// to the main queue when their TTL expires.
///
/// A delay queue is named `<queue>.delay-<milliseconds>`. Unless Einmal [declares](crate::AmqpConfigBuilder::declare)
/// it, create it with the delay as `x-message-ttl`, an empty `x-dead-letter-exchange`, and the main queue as
/// `x-dead-letter-routing-key`. While it is missing, messages wait in the worker instead.
///
/// A classic delay queue loses its expired messages if the main queue is full and rejects them (`x-overflow` is
/// `reject-publish`). A quorum queue with `x-dead-letter-strategy` set to `at-least-once` retains them. The quorum
/// queues that Einmal declares have that setting.
///
/// ```
/// use std::time::Duration;
///
/// use einmal_amqp::{AmqpConfig, Delays, Queues};
///
/// // The consumer will declare `orders.delay-1000` and `orders.delay-30000`.
/// let config = AmqpConfig::builder("amqp://localhost", "orders")
///     .declare(Queues::quorum())
///     .delays(Delays::new([1, 30].map(Duration::from_secs)))
///     .build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// While the main queue rejects them, a quorum delay queue does not show its retained messages as ready.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Delays {
    durations: Vec<Duration>,
    /// The minimum and maximum of the broker's delayed retries, if those are used instead of delay queues.
    by_the_broker: Option<(Duration, Duration)>,
}

impl Default for Delays {
    /// Returns delays of 5 s and 1 min.
    fn default() -> Self {
        Self::new([Duration::from_secs(5), Duration::from_secs(60)])
    }
}

impl Delays {
    /// Uses a delay queue for each of `delays`. There must be 1 to 16 delays, each between 100 ms and 1 day.
    pub fn new(delays: impl IntoIterator<Item = Duration>) -> Self {
        let mut durations: Vec<_> = delays.into_iter().collect();
        durations.sort();
        durations.dedup();
        Self { durations, by_the_broker: None }
    }

    /// Uses the broker's delayed retries instead of delay queues. The delay of a requeued message grows with each
    /// delivery, from `shortest` to `longest` (100 ms to 1 day).
    ///
    /// This needs a quorum queue on RabbitMQ 4.3 or later. With an older broker, the consumer stops with an error.
    /// Unless Einmal [declares](crate::AmqpConfigBuilder::declare) the queue, create it with `x-delayed-retry-type`
    /// set to `all`, and with `x-delayed-retry-min` and `x-delayed-retry-max` in milliseconds. A queue without these
    /// arguments redelivers requeued messages immediately.
    ///
    /// **This has not been tested on a real RabbitMQ 4.3 yet.** The tests cover only that an older broker is
    /// detected, and the order in which requeues and acks are sent.
    ///
    /// The broker also delays the messages of a closed channel, so an ordered worker reports a health issue.
    ///
    /// A failed attempt is requeued with `reject`, which the broker counts as a delivery. Other delays use `nack`.
    #[doc(alias = "delayed_retry")]
    pub const fn by_the_broker(shortest: Duration, longest: Duration) -> Self {
        Self { durations: Vec::new(), by_the_broker: Some((shortest, longest)) }
    }

    pub(crate) const fn uses_broker_delays(&self) -> bool {
        self.by_the_broker.is_some()
    }

    pub(crate) fn check(&self, queues: Option<&Queues>) -> Result<(), InvalidSetting> {
        let allowed = Duration::from_millis(100)..=Duration::from_secs(86_400);
        if let Some((shortest, longest)) = &self.by_the_broker {
            if queues.is_some_and(|queues| !queues.quorum) {
                return Err(InvalidSetting::new(
                    "delays",
                    "by the broker need quorum queues, not classic ones",
                ));
            }
            InvalidSetting::unless_within("shortest delay", shortest, allowed.clone())?;
            return InvalidSetting::unless_within("longest delay", longest, *shortest..=*allowed.end());
        }
        InvalidSetting::unless_within("number of delays", &self.durations.len(), 1..=16)?;
        self.durations
            .iter()
            .try_for_each(|delay| InvalidSetting::unless_within("delays", delay, allowed.clone()))
    }

    pub(crate) fn check_version(&self, version: &str) -> Result<(), AmqpError> {
        if !self.uses_broker_delays() || supports_delayed_retry(version) {
            return Ok(());
        }
        let problem =
            format!("the broker is RabbitMQ {version}, but `Delays::by_the_broker` needs 4.3 or later");
        Err(AmqpError::new(AmqpErrorKind::Queues, problem))
    }

    /// Returns the main queue's arguments for delayed retries.
    fn arguments(&self) -> Vec<(&'static str, AMQPValue)> {
        let Some((shortest, longest)) = self.by_the_broker else { return Vec::new() };
        vec![
            ("x-delayed-retry-type", AMQPValue::LongString("all".into())),
            ("x-delayed-retry-min", millis(shortest)),
            ("x-delayed-retry-max", millis(longest)),
        ]
    }

    /// Returns the longest delay up to `wanted`, or else the shortest. A message that returns too early is delayed
    /// again.
    pub(crate) fn choose(&self, wanted: Duration) -> Duration {
        let fitting = self.durations.iter().rev().find(|delay| **delay <= wanted);
        fitting.or(self.durations.first()).copied().unwrap_or(wanted)
    }

    /// Returns the name of the delay queue for `queue` and `delay`.
    pub(crate) fn queue(queue: &str, delay: Duration) -> String {
        format!("{queue}.delay-{}", delay.as_millis())
    }
}

fn millis(time: Duration) -> AMQPValue {
    AMQPValue::LongLongInt(i64::try_from(time.as_millis()).unwrap_or(i64::MAX))
}

/// Returns whether `version` is at least `major.minor`. An unparsable version is not.
pub(crate) fn is_at_least(version: &str, (major, minor): (u32, u32)) -> bool {
    let mut numbers = version.split('.').map(|part| part.parse::<u32>().ok());
    (numbers.next().flatten(), numbers.next().flatten()) >= (Some(major), Some(minor))
}

/// Returns whether this version of RabbitMQ supports delayed retries.
fn supports_delayed_retry(version: &str) -> bool {
    is_at_least(version, (4, 3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_delay_within_the_wanted_time_is_chosen() {
        let seconds = Duration::from_secs;
        let delays = Delays::new([seconds(60), seconds(5), seconds(5)]);
        let choose = |wanted| delays.choose(seconds(wanted)).as_secs();
        assert_eq!([1, 5, 59, 60, 300].map(choose), [5, 5, 5, 60, 60]);
        assert_eq!(Delays::queue("orders", seconds(5)), "orders.delay-5000");
        assert!(delays.check(None).is_ok() && Delays::new([]).check(None).is_err());
        assert!(Delays::new([Duration::ZERO]).check(None).is_err());
    }

    #[test]
    fn broker_delays_need_a_quorum_queue_and_rabbitmq_4_3() {
        let second = Duration::from_secs(1);
        let delays = Delays::by_the_broker(second, second * 60);
        assert!(delays.check(None).is_ok() && delays.check(Some(&Queues::quorum())).is_ok());
        assert!(delays.check(Some(&Queues::classic())).unwrap_err().to_string().contains("quorum"));
        assert!(Delays::by_the_broker(second * 2, second).check(None).is_err());
        assert!(["4.3.0", "4.3", "4.10.1", "5.0.0-rc.1"].into_iter().all(supports_delayed_retry));
        assert!(!["4.2.9", "3.13.7", "3.10.8", "", "new", "v4.3"].into_iter().any(supports_delayed_retry));
    }
}

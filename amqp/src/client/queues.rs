//! The queues that Einmal makes when it is asked to, and those in which messages wait.

use std::time::Duration;

use einmal::InvalidSetting;
use lapin::options::QueueDeclareOptions;
use lapin::protocol::{AMQPErrorKind, AMQPSoftError};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Connection, ErrorKind};

use crate::client::connection::{Broker, BrokerError};
use crate::config::{AmqpConfig, short};
use crate::dead_letter::DeadLetterQueue;
use crate::error::{AmqpError, AmqpErrorKind};

/// How often a quorum queue delivers a message until it gives it up by itself. Einmal counts attempts, and by better
/// signs: a lost connection is nobody's fault. From RabbitMQ 4 on the broker's own default is 20.
const DELIVERY_LIMIT: i64 = 1_000_000;

/// Queues to make when they are not there: durable ones.
///
/// What the broker itself gives up (by a policy, or a limit) goes to the queue for dead letters.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Queues {
    quorum: bool,
    pub(crate) single_active_consumer: bool,
    only_beside: bool,
}

impl Queues {
    /// Replicated queues, for messages that must not be lost.
    pub const fn quorum() -> Self {
        Self { quorum: true, single_active_consumer: false, only_beside: false }
    }

    /// Queues on one node.
    pub const fn classic() -> Self {
        Self { quorum: false, single_active_consumer: false, only_beside: false }
    }

    /// Gives the messages to one consumer at a time, and to another when that one is gone: so that the queue's order
    /// is kept with several workers. Each of these keeps it with [`Lanes::Partition`](einmal::worker::Lanes::Partition).
    pub const fn single_active_consumer(mut self) -> Self {
        self.single_active_consumer = true;
        self
    }

    /// Leaves the queue itself to you, with whatever arguments it has, and makes only those beside it where they are
    /// missing: for its dead letters, and for [delays](crate::AmqpConfigBuilder::delays). Those for delays are
    /// quorum queues in any case.
    pub const fn only_beside(mut self) -> Self {
        self.only_beside = true;
        self
    }

    /// Whether the queue itself is made.
    pub(crate) const fn declares_main_queue(&self) -> bool {
        !self.only_beside
    }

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
                // Else the broker loses what it can't put over at once.
                set("x-dead-letter-strategy", text("at-least-once"));
                set("x-overflow", text("reject-publish"));
            }
        }
        arguments
    }

    /// Makes what is not there, each on a channel of its own, which ends when something is wrong.
    pub(crate) async fn declare(
        &self,
        broker: &Broker,
        connection: &Connection,
        config: &AmqpConfig,
        dead_letters: Option<&DeadLetterQueue>,
    ) -> Result<(), DeclareError> {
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
        // Somebody else's queue may refuse a message when it is full: only a quorum queue keeps it then.
        let delay_queues = Self { quorum: self.quorum || self.only_beside, ..*self };
        for delay in config.delays.iter().flat_map(|delays| &delays.times) {
            wanted.push((Delays::queue(queue, *delay), delay_queues.arguments(Some(queue), Some(*delay))));
        }
        for (name, arguments) in wanted {
            let channel = broker.with_timeout(connection.create_channel()).await?;
            let declared = channel.queue_declare(short(&name), QueueDeclareOptions::durable(), arguments);
            match broker.with_timeout(declared).await {
                Ok(_) => broker.with_timeout(channel.close(200, "done".into())).await?,
                // There it is.
                Err(BrokerError::Client(error)) if is_mismatch(&error) && self.only_beside => {}
                Err(BrokerError::Client(error)) if is_mismatch(&error) => {
                    let problem = format!(
                        "the queue {name:?} is there, and not as it was to be made (`Queues::only_beside` takes it as it is): {error}"
                    );
                    return Err(DeclareError::Mismatch(
                        AmqpError::new(AmqpErrorKind::Queues, problem).with_source(error),
                    ));
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

impl AmqpConfig {
    /// Makes the queues to [declare](crate::AmqpConfigBuilder::declare) now, for who needs them before a worker has
    /// started: a producer, or a deployment. `dead_letters` is what the worker will be told. Without queues to declare
    /// nothing happens.
    ///
    /// # Errors
    /// When one is there with other arguments, or the broker can't be reached.
    pub async fn declare_queues(&self, dead_letters: Option<&DeadLetterQueue>) -> Result<(), AmqpError> {
        let Some(queues) = &self.queues else { return Ok(()) };
        let broker = Broker::new(self);
        let declared = async {
            let connection = broker.connect("declaring").await?;
            queues.declare(&broker, &connection, self, dead_letters).await?;
            broker.close(connection).await;
            Ok(())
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

fn is_mismatch(error: &lapin::Error) -> bool {
    let ErrorKind::ProtocolError(error) = error.kind() else { return false };
    matches!(error.kind(), AMQPErrorKind::Soft(AMQPSoftError::PRECONDITIONFAILED))
}

/// For how long messages wait that are to come again later: each time has a queue of its own, whose messages go back
/// when their time is over.
///
/// Such a queue is called `<queue>.delay-<milliseconds>`. Unless it is [declared](crate::AmqpConfigBuilder::declare),
/// you make it, with `x-message-ttl` of that time, `x-dead-dead_letter-exchange` empty and `x-dead-dead_letter-routing-key` the
/// queue. While it is not there, messages wait in the worker instead.
///
/// A classic queue does not look whether its messages arrive: when their time is over and the main queue is full and
/// refuses them (`x-overflow` is `reject-publish`), they are lost. A quorum queue with the `x-dead-dead_letter-strategy`
/// `at-least-once` keeps them; a declared one has it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Delays {
    times: Vec<Duration>,
    /// The shortest and the longest that the broker takes.
    by_the_broker: Option<(Duration, Duration)>,
}

impl Default for Delays {
    /// 5 s and 1 min.
    fn default() -> Self {
        Self::new([Duration::from_secs(5), Duration::from_secs(60)])
    }
}

impl Delays {
    /// These times: 1 to 16 of them, from 100 ms to 1 day each.
    pub fn new(delays: impl IntoIterator<Item = Duration>) -> Self {
        let mut times: Vec<_> = delays.into_iter().collect();
        times.sort();
        times.dedup();
        Self { times, by_the_broker: None }
    }

    /// Without such queues: the broker holds back what it is given back, for longer each time that it delivers it, from
    /// `shortest` to `longest` (100 ms to 1 day). Only quorum queues of RabbitMQ 4.3 and later do that; with an older
    /// broker the consumer ends with an error. Unless the queue is [declared](crate::AmqpConfigBuilder::declare), make
    /// it with `x-delayed-retry-type` `all`, `x-delayed-retry-min` and `x-delayed-retry-max` (milliseconds): a queue
    /// without these delivers such messages again at once.
    ///
    /// **Not tested on a real RabbitMQ 4.3 yet**: only that an older one is told, and in which order the broker hears
    /// of what goes back and of what is settled.
    pub const fn by_the_broker(shortest: Duration, longest: Duration) -> Self {
        Self { times: Vec::new(), by_the_broker: Some((shortest, longest)) }
    }

    pub(crate) const fn uses_broker_delays(&self) -> bool {
        self.by_the_broker.is_some()
    }

    pub(crate) fn check(&self, queues: Option<&Queues>) -> Result<(), InvalidSetting> {
        let bounds = Duration::from_millis(100)..=Duration::from_secs(86_400);
        if let Some((shortest, longest)) = &self.by_the_broker {
            if queues.is_some_and(|queues| !queues.quorum) {
                return Err(InvalidSetting::new(
                    "delays",
                    "by the broker need quorum queues, not classic ones",
                ));
            }
            InvalidSetting::unless_within("shortest delay", shortest, bounds.clone())?;
            return InvalidSetting::unless_within("longest delay", longest, *shortest..=*bounds.end());
        }
        InvalidSetting::unless_within("number of delays", &self.times.len(), 1..=16)?;
        self.times.iter().try_for_each(|delay| InvalidSetting::unless_within("delays", delay, bounds.clone()))
    }

    /// What the queue itself is made with for them.
    fn arguments(&self) -> Vec<(&'static str, AMQPValue)> {
        let Some((shortest, longest)) = self.by_the_broker else { return Vec::new() };
        vec![
            ("x-delayed-retry-type", AMQPValue::LongString("all".into())),
            ("x-delayed-retry-min", millis(shortest)),
            ("x-delayed-retry-max", millis(longest)),
        ]
    }

    /// The longest that is not too long, or else the shortest: who comes too early waits once more.
    pub(crate) fn choose(&self, wanted: Duration) -> Duration {
        let fitting = self.times.iter().rev().find(|delay| **delay <= wanted);
        fitting.or(self.times.first()).copied().unwrap_or(wanted)
    }

    pub(crate) fn queue(queue: &str, delay: Duration) -> String {
        format!("{queue}.delay-{}", delay.as_millis())
    }
}

fn millis(time: Duration) -> AMQPValue {
    AMQPValue::LongLongInt(i64::try_from(time.as_millis()).unwrap_or(i64::MAX))
}

/// Whether this is a version of RabbitMQ from `(major, minor)` on. One that says something else is not.
pub(crate) fn is_at_least(version: &str, (major, minor): (u32, u32)) -> bool {
    let mut numbers = version.split('.').map(|part| part.parse::<u32>().ok());
    (numbers.next().flatten(), numbers.next().flatten()) >= (Some(major), Some(minor))
}

/// Whether this version of RabbitMQ has delays of its own.
pub(crate) fn supports_delayed_retry(version: &str) -> bool {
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

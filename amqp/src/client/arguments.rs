//! Reads the arguments of a queue that Einmal did not declare, and compares them with the worker's expectations.
//!
//! A queue's arguments can make the broker drop a message before Einmal would dead-letter it. Such arguments only
//! cause a warning. The worker also runs if the arguments can't be read.
//!
//! AMQP has no call that returns a queue's arguments. But the broker rejects a declaration that differs from the
//! existing queue, and its error names the first difference with the queue's value. This module adopts that value and
//! declares again, until the declaration matches. It never creates a queue, because the declaration includes a guard
//! argument that is valid only for streams. The broker ignores that argument when it compares queues of other types,
//! and refuses to create a queue with it.

use std::collections::BTreeMap;
use std::time::Duration;

use einmal::Policy;
use einmal::check::Finding;
use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Connection, Queue};

use crate::client::connection::{Broker, BrokerError, NOT_FOUND, PRECONDITION_FAILED, RESOURCE_LOCKED};
use crate::client::delivery_limit::{self, Limit};
use crate::client::queues::is_at_least;
use crate::client::subscription::SubscriptionRule;
use crate::client::wire::Wire;
use crate::config::{AmqpConfig, short_string};

/// The name and value of the argument that prevents a declaration from creating a queue. The value is not a valid
/// age, so the declaration can't create a stream either.
const GUARD: (&str, &str) = ("x-max-age", "1einmal");
/// The maximum number of declarations for reading one queue. It exceeds the number of arguments that a queue can
/// have.
const MAX_PROBES: usize = 30;

/// The worker's settings that the queue is checked against.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expectations {
    /// How often a message can be returned, which is after each delivery but the last.
    max_attempts: u32,
    time_limit: Duration,
    /// The maximum total backoff of one message.
    total_backoff: Duration,
}

impl Expectations {
    pub(crate) fn from_policy(policy: &Policy) -> Self {
        let rules = policy.rules();
        let total_backoff = (1..rules.max_failures).map(|failures| policy.backoff().ceiling(failures)).sum();
        Self {
            max_attempts: einmal::worker::pull::deliveries_needed(policy) - 1,
            time_limit: policy.time_limit(),
            total_backoff,
        }
    }

    /// Returns a warning if an ordered message's retries can outlast the broker's `consumer_timeout`.
    pub(crate) fn check_ordered_backoff(self, consumer_timeout: Duration) -> Option<Finding> {
        (self.total_backoff >= consumer_timeout).then(|| {
            let found = format!(
                "a failing message blocks the ordered messages behind it for up to {:?}, but the broker requeues all \
                 messages after {consumer_timeout:?}",
                self.total_backoff
            );
            Finding::warning("consumer_timeout", found, "raise its consumer_timeout, or shorten the backoff or `max_age`")
        })
    }

    /// Returns the warnings for a queue with these arguments.
    pub(crate) fn check_arguments(self, arguments: &Arguments) -> Vec<Finding> {
        let number = |name| number(arguments, name);
        let mut warnings = Vec::new();
        let limit = number("x-delivery-limit");
        if let Some(limit) = limit.filter(|limit| *limit < self.max_attempts.into()) {
            let found = format!(
                "the queue drops a message after {limit} returns, but the worker allows {} attempts, including \
                 crashes. The broker may drop a message that still has attempts left",
                self.max_attempts
            );
            warnings.push(Finding::warning("delivery_limit", found, "raise x-delivery-limit"));
        }
        let dropping_arguments =
            ["x-delivery-limit", "x-message-ttl"].into_iter().filter(|name| number(name).is_some());
        let dropping_arguments: Vec<_> = dropping_arguments.chain(drop_head_limits(arguments)).collect();
        if !dropping_arguments.is_empty() && !arguments.contains_key("x-dead-letter-exchange") {
            let found = format!(
                "the queue has no dead-letter exchange, so the broker deletes the messages that are dropped by {}",
                dropping_arguments.join(", ")
            );
            warnings.push(Finding::warning("queue", found, "give the queue x-dead-letter-exchange"));
        }
        let consumer_timeout = number("x-consumer-timeout").map(Duration::from_millis);
        if let Some(consumer_timeout) =
            consumer_timeout.filter(|consumer_timeout| *consumer_timeout <= self.time_limit)
        {
            let found = format!(
                "the queue requeues a message after {consumer_timeout:?}, but a handler may run for {:?}",
                self.time_limit
            );
            warnings.push(Finding::warning(
                "consumer_timeout",
                found,
                "raise x-consumer-timeout, or shorten the worker's time_limit",
            ));
        }
        warnings
    }
}

/// The properties of the queue that affect how the consumer behaves.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueProperties {
    pub(crate) delivery_limit: Limit,
    /// The time after which the broker requeues unacknowledged messages (`x-consumer-timeout`).
    pub(crate) consumer_timeout: Option<Duration>,
    /// Whether the queue drops its oldest messages when it is full.
    pub(crate) drops_oldest: bool,
    /// The number of ready messages at which the queue deletes its oldest one without dead-lettering it.
    pub(crate) deleting_length: Option<u64>,
    /// Whether the queue has a single active consumer, if that is known.
    pub(crate) single_active: Option<bool>,
    /// Whether it is known to be a quorum queue.
    pub(crate) is_quorum: bool,
    /// Whether it is known to have `x-max-priority`.
    pub(crate) has_priorities: bool,
    /// Whether the queue is known not to be deleted with its last consumer.
    pub(crate) outlasts_consumers: bool,
    pub(crate) subscription_rule: SubscriptionRule,
}

/// Derives the queue's properties. If its arguments could not be read, the precautions from the `previous` result stay
/// in force.
pub(crate) async fn properties(
    broker: &Broker,
    queue: &str,
    arguments: Option<Arguments>,
    previous: Option<QueueProperties>,
) -> QueueProperties {
    let Some(arguments) = arguments else {
        tracing::debug!(queue, "the queue's arguments could not be read from the broker");
        let single_active = None;
        let subscription_rule = SubscriptionRule::MustNotCancel;
        return match previous {
            Some(previous) => QueueProperties {
                single_active,
                subscription_rule: previous.subscription_rule.max(subscription_rule),
                ..previous
            },
            None => {
                let delivery_limit = default_delivery_limit(broker).await;
                QueueProperties {
                    delivery_limit,
                    consumer_timeout: None,
                    drops_oldest: false,
                    deleting_length: None,
                    is_quorum: false,
                    has_priorities: false,
                    outlasts_consumers: false,
                    single_active,
                    subscription_rule,
                }
            }
        };
    };
    tracing::debug!(queue, ?arguments, "read the arguments of the queue");
    let delivery_limit = match arguments.get("x-delivery-limit") {
        // A negative value means no limit.
        Some(limit) => Limit::Declared(limit.parse().unwrap_or(u64::MAX)),
        None => default_delivery_limit(broker).await,
    };
    let drops_oldest = drop_head_limits(&arguments).next().is_some();
    let single_active = Some(arguments.get("x-single-active-consumer").is_some_and(|value| value != "false"));
    // A message does not expire while a consumer holds it, so such a queue is safer with a consumer.
    let expires =
        arguments.contains_key("x-message-ttl") && !arguments.contains_key("x-dead-letter-exchange");
    let is_quorum = arguments.contains_key("x-delivery-limit")
        || arguments.get("x-queue-type").is_some_and(|kind| kind == "quorum");
    let subscription_rule = if arguments.contains_key("x-expires") || (expires && !is_quorum) {
        SubscriptionRule::AlwaysConsume
    } else if arguments.contains_key(AUTO_DELETE) || expires {
        SubscriptionRule::MustNotCancel
    } else {
        SubscriptionRule::MayCancel
    };
    let consumer_timeout = number(&arguments, "x-consumer-timeout").map(Duration::from_millis);
    let deleting_length = number(&arguments, "x-max-length")
        .filter(|_| drops_oldest && !arguments.contains_key("x-dead-letter-exchange"));
    QueueProperties {
        delivery_limit,
        consumer_timeout,
        drops_oldest,
        deleting_length,
        is_quorum,
        has_priorities: arguments.contains_key("x-max-priority"),
        outlasts_consumers: !arguments.contains_key(AUTO_DELETE) && !arguments.contains_key(EXCLUSIVE),
        single_active,
        subscription_rule,
    }
}

/// Returns the delivery limit of a quorum queue without `x-delivery-limit`, which depends on the broker's version.
async fn default_delivery_limit(broker: &Broker) -> Limit {
    let is_old = Wire::version(broker).await.is_ok_and(|version| !is_at_least(&version, (4, 0)));
    Limit::Assumed((!is_old).then_some(delivery_limit::DEFAULT))
}

/// The arguments of a queue, as text. Its flags are included under the names below, without a value.
pub(crate) type Arguments = BTreeMap<String, String>;

pub(crate) const TRANSIENT: &str = "transient";
pub(crate) const AUTO_DELETE: &str = "auto-delete";
/// An exclusive queue reveals nothing else.
pub(crate) const EXCLUSIVE: &str = "exclusive";

/// Returns the names of the length limits at which the queue drops its oldest message for each new one.
pub(crate) fn drop_head_limits(arguments: &Arguments) -> impl Iterator<Item = &'static str> {
    let drops_oldest = arguments.get("x-overflow").is_none_or(|overflow| overflow == "drop-head");
    ["x-max-length", "x-max-length-bytes"]
        .into_iter()
        .filter(move |name| drops_oldest && arguments.contains_key(*name))
}

fn number(arguments: &Arguments, name: &str) -> Option<u64> {
    arguments.get(name).and_then(|value| value.parse().ok())
}

/// Returns whether the broker reports that `queue` does not exist.
pub(crate) async fn is_missing(broker: &Broker, connection: &Connection, queue: &str) -> bool {
    declare_passively(broker, connection, queue).await.is_err_and(|error| error.has_code(NOT_FOUND))
}

pub(crate) async fn declare_passively(
    broker: &Broker,
    connection: &Connection,
    queue: &str,
) -> Result<Queue, BrokerError> {
    declare(broker, connection, queue, QueueDeclareOptions::default().passive(), FieldTable::default()).await
}

/// Adds the argument that prevents a declaration from creating a queue.
pub(crate) fn with_guard(mut arguments: FieldTable) -> FieldTable {
    arguments.insert(GUARD.0.into(), AMQPValue::LongString(GUARD.1.into()));
    arguments
}

pub(crate) fn is_guard_rejection(reply_text: &str) -> bool {
    reply_text.contains(&format!("invalid arg '{}'", GUARD.0))
}

/// The reason why a queue's arguments can't be read.
pub(crate) enum Unreadable {
    Stream,
    /// The broker's errors do not reveal them.
    Hidden,
}

/// Finds the queue's arguments by repeated declarations, as the module documentation describes.
pub(crate) async fn probe(
    broker: &Broker,
    connection: &Connection,
    config: &AmqpConfig,
    queue: &str,
) -> Result<Arguments, Unreadable> {
    let mut options = QueueDeclareOptions::durable();
    let mut known: BTreeMap<String, AMQPValue> = BTreeMap::new();
    for _ in 0..MAX_PROBES {
        let mut table = with_guard(FieldTable::default());
        for (name, value) in &known {
            table.insert(short_string(name), value.clone());
        }
        let Err(error) = declare(broker, connection, queue, options, table).await else {
            let arguments = known.into_iter().map(|(name, value)| (name, text(&value)));
            let flags = [(!options.durable).then_some(TRANSIENT), options.auto_delete.then_some(AUTO_DELETE)];
            let flags = flags.into_iter().flatten().map(|flag| (flag.to_owned(), String::new()));
            return Ok(arguments.chain(flags).collect());
        };
        if error.has_code(RESOURCE_LOCKED) {
            return Ok([(EXCLUSIVE.to_owned(), String::new())].into());
        }
        let Some((PRECONDITION_FAILED, reply_text)) = error.reply() else { break };
        match parse_mismatch(reply_text, queue, &config.address.first.vhost).ok_or(Unreadable::Hidden)? {
            ("x-queue-type", Some(kind)) if text(&kind) == "stream" => return Err(Unreadable::Stream),
            (name, _) if name == GUARD.0 => break,
            ("durable", value) => options.durable = value == Some(AMQPValue::LongString("true".into())),
            ("auto_delete", value) => {
                options.auto_delete = value == Some(AMQPValue::LongString("true".into()))
            }
            (name, Some(value)) => drop(known.insert(name.to_owned(), value)),
            (name, None) => drop(known.remove(name)),
        }
    }
    Err(Unreadable::Hidden)
}

/// Declares the queue on a new channel, because a rejection closes the channel.
pub(crate) async fn declare(
    broker: &Broker,
    connection: &Connection,
    queue: &str,
    options: QueueDeclareOptions,
    arguments: FieldTable,
) -> Result<Queue, BrokerError> {
    let channel = broker.with_timeout(connection.create_channel()).await?;
    let queue = broker.with_timeout(channel.queue_declare(short_string(queue), options, arguments)).await?;
    broker.with_timeout(channel.close(200, "done".into())).await?;
    Ok(queue)
}

/// Parses the differing argument and the queue's value from an error such as `inequivalent arg 'x-message-ttl' for
/// queue 'q' in vhost '/': received none but current is the value '1000' of type 'signedint'`.
fn parse_mismatch<'a>(reply_text: &'a str, queue: &str, vhost: &str) -> Option<(&'a str, Option<AMQPValue>)> {
    let (_, rest) = reply_text.split_once("inequivalent arg '")?;
    let (name, rest) = rest.split_once(&format!("' for queue '{queue}' in vhost '{vhost}': received "))?;
    let (_, current) = rest.split_once(" but current is ")?;
    if current == "none" {
        return Some((name, None));
    }
    // The broker includes the type only if the declaration had no value for the argument.
    let typed = current.strip_prefix("the value ").and_then(|typed| typed.rsplit_once(" of type "));
    let (value, kind) = typed.unwrap_or((current, "''"));
    let value = value.strip_prefix('\'')?.strip_suffix('\'')?;
    let kind = kind.strip_prefix('\'')?.strip_suffix('\'')?;
    let value = match (kind, value.parse::<i64>()) {
        ("bool", _) => AMQPValue::Boolean(value == "true"),
        ("longstr", _) | ("", Err(_)) => AMQPValue::LongString(value.into()),
        (_, Ok(number)) => AMQPValue::LongLongInt(number),
        (_, Err(_)) => return None,
    };
    Some((name, Some(value)))
}

fn text(value: &AMQPValue) -> String {
    match value {
        AMQPValue::LongString(text) => String::from_utf8_lossy(text.as_bytes()).into_owned(),
        AMQPValue::LongLongInt(number) => number.to_string(),
        AMQPValue::Boolean(value) => value.to_string(),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(rest: &str) -> Option<(String, Option<AMQPValue>)> {
        let reply_text = format!("PRECONDITION_FAILED - inequivalent arg {rest}");
        parse_mismatch(&reply_text, "it's", "/").map(|(name, value)| (name.to_owned(), value))
    }

    #[test]
    fn ordered_backoff_longer_than_the_consumer_timeout_is_reported() {
        let warning_for = |seconds| {
            Expectations::from_policy(&Policy::default()).check_ordered_backoff(Duration::from_secs(seconds))
        };
        assert!(warning_for(10).unwrap().found.contains("for up to 15s"));
        assert_eq!(warning_for(16), None);
    }

    #[test]
    fn mismatch_reply_is_parsed_and_unknown_text_is_ignored() {
        let middle = "for queue 'it's' in vhost '/': received";
        let found = |name: &str, value| Some((name.to_owned(), value));
        let text = |text: &str| Some(AMQPValue::LongString(text.into()));
        let cases = [
            (
                format!(
                    "'x-dead-letter-exchange' {middle} none but current is the value 'a of type b' of type 'longstr'"
                ),
                found("x-dead-letter-exchange", text("a of type b")),
            ),
            (
                format!("'x-message-ttl' {middle} none but current is the value '1000' of type 'signedint'"),
                found("x-message-ttl", Some(AMQPValue::LongLongInt(1_000))),
            ),
            (
                format!(
                    "'x-single-active-consumer' {middle} none but current is the value 'true' of type 'bool'"
                ),
                found("x-single-active-consumer", Some(AMQPValue::Boolean(true))),
            ),
            (
                format!("'x-queue-type' {middle} 'classic' but current is 'quorum'"),
                found("x-queue-type", text("quorum")),
            ),
            (
                format!("'x-max-age' {middle} the value 'a' of type 'longstr' but current is none"),
                found("x-max-age", None),
            ),
            (format!("'x-message-ttl' {middle} none but current is the value '10"), None),
            (
                format!("'x-message-ttl' {middle} none but current is the value 'soon' of type 'signedint'"),
                None,
            ),
            (
                "'x-message-ttl' for queue 'other' in vhost '/': received none but current is none"
                    .to_owned(),
                None,
            ),
            ("in other words".to_owned(), None),
        ];
        for (reply_text, wanted) in cases {
            assert_eq!(read(&reply_text), wanted, "{reply_text}");
        }
    }

    #[test]
    fn arguments_that_can_lose_messages_produce_a_warning() {
        let policy = Policy::builder().time_limit(Duration::from_secs(60)).build().unwrap();
        let warnings = |arguments: &[(&str, &str)]| {
            let arguments = arguments.iter().map(|(name, value)| (name.to_string(), value.to_string()));
            Expectations::from_policy(&policy).check_arguments(&arguments.collect())
        };
        let exchange = ("x-dead-letter-exchange", "");
        let good: [&[(&str, &str)]; 5] = [
            &[],
            &[exchange, ("x-delivery-limit", "12"), ("x-message-ttl", "1")],
            // A negative value means no limit.
            &[("x-delivery-limit", "-1")],
            &[("x-max-length", "10"), ("x-overflow", "reject-publish")],
            &[("x-consumer-timeout", "60001")],
        ];
        for arguments in good {
            assert_eq!(warnings(arguments), [], "{arguments:?}");
        }
        let bad: [(&[(&str, &str)], &str); 5] = [
            (&[exchange, ("x-delivery-limit", "11")], "after 11 returns"),
            (&[("x-delivery-limit", "20")], "by x-delivery-limit"),
            (&[("x-message-ttl", "1000")], "by x-message-ttl"),
            (&[("x-max-length", "10"), ("x-overflow", "drop-head")], "by x-max-length"),
            (&[("x-consumer-timeout", "60000")], "after 60s"),
        ];
        for (arguments, wanted) in bad {
            let warnings = warnings(arguments);
            assert!(
                warnings.len() == 1 && warnings.iter().all(|fault| fault.found.contains(wanted)),
                "{warnings:?}"
            );
        }
    }
}

//! [`check`], which reports what a worker would find on the broker, without changing anything.
//!
//! AMQP has no call that returns a user's permissions. But RabbitMQ checks the permission for a request before it
//! validates the request, so its response to an invalid request shows whether a valid one is allowed.

use einmal::Policy;
use einmal::check::{Finding, with_skipped};
use lapin::options::{BasicConsumeOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Connection};

use crate::client::arguments::{self, Expectations, Unreadable};
use crate::client::channel_error::PRIORITY_ARGUMENT;
use crate::client::connection::{
    ACCESS_REFUSED, Broker, BrokerError, NOT_FOUND, PRECONDITION_FAILED, RESOURCE_LOCKED,
};
use crate::client::delivery_limit;
use crate::client::loss_checks::{LossChecks, missing_dead_letter_queue, unknown_arguments};
use crate::client::monitor::refused_stats;
use crate::client::publisher::{PublishError, Publisher, Route};
use crate::client::queues::{Queues, is_at_least, mismatch};
use crate::client::wire::Wire;
use crate::config::{AmqpConfig, short_string};
use crate::dead_letter::DeadLetterQueue;
use crate::error::AmqpError;

/// A value that is neither a valid priority nor a valid expiration.
const INVALID: &str = "einmal-check";

/// The checks that AMQP does not allow, each with its subject and its fix.
const HIDDEN: [(&str, &str, &str); 4] = [
    (
        "policies",
        "policies",
        "review the delivery-limit, expires, message-ttl and max-length of those that match these queues",
    ),
    ("replication", "the replicas of a queue", "in a cluster, use quorum queues with at least three members"),
    (
        "producers",
        "bindings, or how messages are published",
        "make sure that the queue is bound, and that messages are persistent, confirmed and without an expiration",
    ),
    (
        "consumer_timeout",
        "the broker's consumer_timeout",
        "if you have changed it, give the worker the same value",
    ),
];

/// Checks the login, the permissions and the queues for a worker with these settings.
///
/// This creates no queue, and neither takes nor adds a message. It makes requests that the broker rejects, and these
/// appear in the broker's log. Each response must arrive within the `connect_timeout`.
///
/// ```no_run
/// use einmal::Policy;
/// use einmal_amqp::{AmqpConfig, DeadLetterQueue};
///
/// # async fn example(config: AmqpConfig) {
/// for finding in einmal_amqp::check(&config, Some(&DeadLetterQueue::default()), &Policy::default()).await {
///     println!("{:?}: {finding}", finding.severity);
/// }
/// # }
/// ```
pub async fn check(
    config: &AmqpConfig,
    dead_letters: Option<&DeadLetterQueue>,
    policy: &Policy,
) -> Vec<Finding> {
    let mut checks = vec!["connection", "version", "permissions", "queue"];
    // The declaration of a dead-letter queue or a delay queue is part of the check `queue`.
    if config.queues.is_none() {
        checks.push("dead_letters");
        checks.extend((!config.delay_queues().is_empty()).then_some("delays"));
    }
    let mut findings = with_skipped(examine(config, dead_letters, policy).await, &checks);
    findings.extend(HIDDEN.map(|(check, subject, fix)| {
        Finding::unchecked(check, format!("AMQP does not show {subject}"), fix)
    }));
    findings
}

async fn examine(
    config: &AmqpConfig,
    dead_letters: Option<&DeadLetterQueue>,
    policy: &Policy,
) -> Vec<Finding> {
    let named = dead_letters.map_or(Ok(()), |queue| queue.check(config.queue()));
    let policy = match config.fit_time_limit(*policy).and_then(|policy| named.map(|()| policy)) {
        Ok(policy) => policy,
        Err(error) => return vec![Finding::failed("settings", error.to_string(), "")],
    };
    let broker = Broker::new(config);
    let connection = match broker.connect("checking").await {
        Ok(connection) => connection,
        Err(error) => {
            return vec![match config.tls.advice.for_error(&error) {
                Some(advice) => Finding::failed("connection", error.to_string(), advice),
                None => broker_failure(&error),
            }];
        }
    };
    let findings = vec![Finding::passed("connection", "the broker accepts the login")];
    let mut checker = Checker { broker: &broker, connection: &connection, config, findings };
    if let Err(error) = Box::pin(checker.run(dead_letters, Expectations::from_policy(&policy))).await {
        checker.findings.push(broker_failure(&error));
    }
    let findings = checker.findings;
    broker.close(connection).await;
    findings
}

fn broker_failure(error: &BrokerError) -> Finding {
    let found = error.to_string();
    match error {
        BrokerError::Refused(_) | BrokerError::Password(_) => Finding::failed(
            "connection",
            found,
            "check user, password and vhost, and the user's permissions on the vhost",
        ),
        _ if error.reply().is_some() || found.contains("certificate") => {
            Finding::failed("connection", found, "")
        }
        _ => Finding::unreachable(found, "check the host, the port, and whether the broker needs amqps://"),
    }
}

struct Checker<'a> {
    broker: &'a Broker,
    connection: &'a Connection,
    config: &'a AmqpConfig,
    findings: Vec<Finding>,
}

impl<'a> Checker<'a> {
    const fn loss_checks(&self) -> LossChecks<'a> {
        LossChecks { broker: self.broker, connection: self.connection, config: self.config }
    }

    async fn run(
        &mut self,
        dead_letters: Option<&DeadLetterQueue>,
        expectations: Expectations,
    ) -> Result<(), BrokerError> {
        let config = self.config;
        let version = Wire::version(self.broker).await?;
        let product = Wire::server_property(self.broker, "product").await?.unwrap_or_default();
        let found = format!("the broker is {product} {version}");
        // Another implementation might carry out the requests that RabbitMQ rejects.
        if !product.contains("RabbitMQ") {
            let found = format!("{found}, on which Einmal is not tested");
            self.findings.push(Finding::warning(
                "version",
                found,
                "check its queues and permissions yourself",
            ));
            return Ok(());
        }
        self.findings.push(
            match config.delays.iter().try_for_each(|delays| delays.check_version(&version)) {
                Ok(()) => Finding::passed("version", found),
                Err(error) => error.to_finding("version"),
            },
        );
        let exists = self.check_read_permission().await?;
        self.check_write_permission(dead_letters.is_some() || config.replies).await;
        if let Some(queues) = &config.queues {
            for (name, arguments) in queues.declarations(config, dead_letters) {
                let finding = self.declaration(queues, &name, arguments).await?;
                self.findings.push(finding);
            }
        }
        if !config.queues.as_ref().is_some_and(Queues::declares_main_queue) {
            self.check_queue(exists, expectations, &version).await;
            if let Some(dead_letters) = dead_letters {
                self.check_dead_letter_queue(&dead_letters.for_source(config.queue())).await;
            }
        }
        if dead_letters.is_none() {
            let found = "without a dead-letter queue, a message that the client can't parse blocks the queue";
            self.findings.push(Finding::warning("dead_letters", found, "configure a dead-letter queue"));
        }
        if exists
            && let Ok(stats) =
                arguments::declare_passively(self.broker, self.connection, config.queue()).await
            && stats.consumer_count() > 0
        {
            self.findings.push(Finding::unchecked(
                "consumers",
                format!("{:?} already has consumers ({})", config.queue(), stats.consumer_count()),
                "make sure that they are workers with the same store, and that none is exclusive",
            ));
        }
        Ok(())
    }

    /// Returns false if the response shows that the queue does not exist.
    async fn check_read_permission(&mut self) -> Result<bool, BrokerError> {
        let queue = self.config.queue();
        let mut arguments = FieldTable::default();
        arguments.insert(PRIORITY_ARGUMENT.into(), AMQPValue::LongString(INVALID.into()));
        let channel = self.broker.with_timeout(self.connection.create_channel()).await?;
        let consume =
            channel.basic_consume(short_string(queue), "".into(), BasicConsumeOptions::default(), arguments);
        let rejection = rejection(self.broker.with_timeout(consume).await)?;
        self.findings.push(match &rejection {
            Some((ACCESS_REFUSED, text)) => {
                Finding::failed("permissions", text, format!("give the user read permission on {queue:?}"))
            }
            _ => Finding::passed("permissions", format!("the user may consume {queue:?}")),
        });
        Ok(!matches!(rejection, Some((NOT_FOUND, _))))
    }

    async fn check_write_permission(&mut self, is_required: bool) {
        let publisher = Publisher::new(self.broker.clone());
        // No queue has an empty name, so even a valid message would reach none.
        let route =
            Route { exchange: "", key: "", mandatory: false, confirm_timeout: self.config.limits.connect };
        let properties = BasicProperties::default().with_expiration(INVALID.into());
        let rejection = match publisher.publish_by(route, |_| Some(properties), &[]).await {
            Err(PublishError::Broker(error)) => rejection::<()>(Err(error)),
            _ => Ok(None),
        };
        self.findings.push(match rejection {
            Ok(Some((ACCESS_REFUSED, text))) => {
                let finding = if is_required { Finding::failed } else { Finding::warning };
                finding(
                    "permissions",
                    text,
                    "give the user write permission on amq.default, for dead letters and retries",
                )
            }
            Ok(_) => Finding::passed("permissions", "the user may publish dead letters and retries"),
            Err(error) => Finding::warning(
                "permissions",
                format!("publishing does not work now: {error}"),
                "check the broker's memory and disk alarms, and its connection limit",
            ),
        });
        publisher.close().await;
    }

    /// Tries one of the worker's declarations, with the guard that keeps it from creating the queue.
    async fn declaration(
        &self,
        queues: &Queues,
        name: &str,
        table: FieldTable,
    ) -> Result<Finding, BrokerError> {
        let options = QueueDeclareOptions::durable();
        let table = arguments::with_guard(table);
        Ok(match rejection(arguments::declare(self.broker, self.connection, name, options, table).await)? {
            None => Finding::passed("queue", format!("{name:?} exists as the worker declares it")),
            Some((ACCESS_REFUSED, text)) => Finding::failed(
                "permissions",
                text,
                format!("give the user configure and read permission on {name:?}, and write on amq.default"),
            ),
            Some((RESOURCE_LOCKED, _)) => exclusive(name),
            Some((_, text)) if text.contains("inequivalent arg") => match queues.declares_main_queue() {
                true => mismatch(name, &text).to_finding("queue"),
                false => Finding::passed("queue", format!("{name:?} exists, and is used as it is")),
            },
            Some((_, text)) if arguments::is_guard_rejection(&text) => Finding::passed(
                "queue",
                format!("{name:?} does not exist yet, and the worker may declare it"),
            ),
            Some((_, text)) => Finding::failed("queue", format!("{name:?} can't be declared: {text}"), ""),
        })
    }

    /// Checks a consumed queue that the worker does not declare.
    async fn check_queue(&mut self, may_exist: bool, expectations: Expectations, version: &str) {
        let queue = self.config.queue();
        let stats = arguments::declare_passively(self.broker, self.connection, queue).await;
        let unknown = stats.as_ref().err().map(|error| {
            Finding::unchecked("lag", format!("the messages of {queue:?} can't be counted: {error}"), "")
        });
        let stats = rejection(stats).unwrap_or_default();
        if !may_exist || matches!(stats, Some((NOT_FOUND, _))) {
            let fix = "create it, correct its name or the vhost, or let the worker declare it";
            let found = format!("there is no queue {queue:?}");
            self.findings.push(match self.config.custom_queue {
                Some(_) => Finding::unchecked("queue", found, "check again after the worker has declared it"),
                None => Finding::failed("queue", found, fix),
            });
            return;
        }
        if matches!(stats, Some((RESOURCE_LOCKED, _))) {
            self.findings.push(exclusive(queue));
            return;
        }
        self.findings.extend(match stats {
            Some((ACCESS_REFUSED, _)) => Some(refused_stats(queue)),
            _ => unknown,
        });
        let arguments = match arguments::probe(self.broker, self.connection, self.config, queue).await {
            Ok(arguments) => arguments,
            Err(reason) => {
                self.findings.push(match reason {
                    Unreadable::Stream => AmqpError::stream(queue).to_finding("queue"),
                    Unreadable::Hidden => unknown_arguments("queue", queue),
                });
                let delays = self.loss_checks().delay_queues(None).await;
                self.findings.extend(delays);
                return;
            }
        };
        let mut findings = self.loss_checks().consumed_queue(&arguments, expectations).await;
        findings.extend(self.loss_checks().delay_queues(Some(&arguments)).await);
        let is_quorum = arguments.get("x-queue-type").is_some_and(|kind| kind == "quorum");
        if is_quorum && is_at_least(version, (4, 0)) && !arguments.contains_key("x-delivery-limit") {
            let limit = delivery_limit::DEFAULT;
            findings.push(Finding::unchecked(
                "delivery_limit",
                format!(
                    "unless a policy sets another limit, the queue drops a message after {limit} returns"
                ),
                "make sure that the queue has a high delivery-limit and a dead-letter exchange",
            ));
        }
        self.findings.extend(findings);
    }

    async fn check_dead_letter_queue(&mut self, queue: &str) {
        match self.loss_checks().dead_letter_queue(queue).await {
            Some(findings) => self.findings.extend(findings),
            None => {
                self.findings.extend(self.config.queues.is_none().then(|| missing_dead_letter_queue(queue)))
            }
        }
    }
}

fn exclusive(queue: &str) -> Finding {
    let found = format!("the queue {queue:?} is exclusive to another connection");
    Finding::failed("queue", found, "declare it as durable and without exclusive")
}

/// Returns the code and text with which the broker rejected a request. Any other failure remains an error.
pub(crate) fn rejection<T>(response: Result<T, BrokerError>) -> Result<Option<(u16, String)>, BrokerError> {
    let Err(error) = response else { return Ok(None) };
    match error.reply() {
        Some((code @ (ACCESS_REFUSED | NOT_FOUND | RESOURCE_LOCKED | PRECONDITION_FAILED), text)) => {
            Ok(Some((code, text.to_owned())))
        }
        _ => Err(error),
    }
}

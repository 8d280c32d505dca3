//! Finds the ways in which queues that Einmal did not declare lose messages, for a worker and for the check.

use einmal::check::Finding;
use lapin::options::{ExchangeDeclareOptions, QueueDeclareOptions};
use lapin::types::FieldTable;
use lapin::{Connection, ExchangeKind};

use crate::client::arguments::{self, AUTO_DELETE, Arguments, EXCLUSIVE, Expectations, TRANSIENT};
use crate::client::connection::{Broker, BrokerError, NOT_FOUND};
use crate::config::{AmqpConfig, short_string};

const EXCHANGE: &str = "x-dead-letter-exchange";
const ROUTING_KEY: &str = "x-dead-letter-routing-key";
const TTL: &str = "x-message-ttl";

pub(crate) struct LossChecks<'a> {
    pub(crate) broker: &'a Broker,
    pub(crate) connection: &'a Connection,
    pub(crate) config: &'a AmqpConfig,
}

impl LossChecks<'_> {
    pub(crate) async fn consumed_queue(
        &self,
        arguments: &Arguments,
        expectations: Expectations,
    ) -> Vec<Finding> {
        let queue = self.config.queue();
        let mut findings = deletions("queue", queue, arguments);
        findings.extend(expectations.check_arguments(arguments));
        findings.extend(self.dead_letter_route("queue", queue, arguments).await);
        or_passed(findings, "queue", queue)
    }

    /// Returns `None` if the queue does not exist.
    pub(crate) async fn dead_letter_queue(&self, queue: &str) -> Option<Vec<Finding>> {
        const CHECK: &str = "dead_letters";
        if arguments::is_missing(self.broker, self.connection, queue).await {
            return None;
        }
        let Ok(arguments) = arguments::probe(self.broker, self.connection, self.config, queue).await else {
            return Some(vec![unknown_arguments(CHECK, queue)]);
        };
        let mut findings = deletions(CHECK, queue, &arguments);
        let limits = limits(&arguments).join(" and ");
        if !limits.is_empty() && !arguments.contains_key(EXCHANGE) {
            let alternative = match limits.contains("x-max-length") {
                true => " (a length limit is safe with x-overflow reject-publish)",
                false => "",
            };
            findings.push(Finding::warning(
                CHECK,
                format!("the dead-letter queue {queue:?} has {limits}, so the broker deletes dead letters without notice"),
                format!("collect its dead letters, and declare it again without {limits}{alternative}"),
            ));
        }
        // Without a limit, waiting dead letters never reach the exchange.
        if !limits.is_empty() {
            findings.extend(self.dead_letter_route(CHECK, queue, &arguments).await);
        }
        Some(or_passed(findings, CHECK, queue))
    }

    /// Checks that the delay queues return their messages to the consumed queue, which has the arguments `consumed`.
    pub(crate) async fn delay_queues(&self, consumed: Option<&Arguments>) -> Vec<Finding> {
        let rejects =
            consumed.is_some_and(|arguments| match arguments.get("x-overflow").map(String::as_str) {
                Some("reject-publish") => true,
                Some("reject-publish-dlx") => !arguments.contains_key(EXCHANGE),
                _ => false,
            });
        let mut findings = Vec::new();
        for queue in self.config.delay_queues() {
            if !self.is_as_declared(&queue).await {
                findings.extend(self.delay_queue(&queue, rejects).await);
            }
        }
        findings
    }

    /// Recognizes a delay queue that Einmal has declared. Reading its arguments would log an error for each of them.
    async fn is_as_declared(&self, queue: &str) -> bool {
        let declarations = self.config.queues.as_ref().map(|queues| queues.declarations(self.config, None));
        let Some((_, table)) = declarations.unwrap_or_default().into_iter().find(|(name, _)| name == queue)
        else {
            return false;
        };
        let options = QueueDeclareOptions::durable();
        let table = arguments::with_guard(table);
        arguments::declare(self.broker, self.connection, queue, options, table).await.is_ok()
    }

    async fn delay_queue(&self, queue: &str, main_rejects: bool) -> Vec<Finding> {
        const CHECK: &str = "delays";
        let main = self.config.queue();
        let warning = |found: &str, fix: &str| {
            Finding::warning(CHECK, format!("the delay queue {queue:?} {found}"), fix)
        };
        if arguments::is_missing(self.broker, self.connection, queue).await {
            let missing = || warning("does not exist, so retries wait in the worker", "create the queue");
            return self.config.queues.is_none().then(missing).into_iter().collect();
        }
        let Ok(arguments) = arguments::probe(self.broker, self.connection, self.config, queue).await else {
            return vec![unknown_arguments(CHECK, queue)];
        };
        let get = |name: &str| arguments.get(name).map(String::as_str);
        let mut findings = deletions(CHECK, queue, &arguments);
        let may_return =
            get(EXCHANGE).is_some_and(|exchange| !exchange.is_empty() || get(ROUTING_KEY) == Some(main));
        if may_return && get(TTL).is_some() {
            findings.extend(self.dead_letter_route(CHECK, queue, &arguments).await);
        } else {
            findings.push(warning(
                &format!("lacks a TTL or a route to {main:?}, so its messages never return unless a policy adds that"),
                &format!("declare it with {TTL}, an empty {EXCHANGE}, and {main:?} as {ROUTING_KEY}"),
            ));
        }
        // With any other overflow setting, the broker falls back to at-most-once.
        let retains = get("x-dead-letter-strategy") == Some("at-least-once")
            && get("x-overflow") == Some("reject-publish");
        if main_rejects && !retains {
            findings.push(warning(
                &format!("loses its messages while {main:?} is full"),
                "make it a quorum queue with x-dead-letter-strategy at-least-once and x-overflow reject-publish",
            ));
        }
        or_passed(findings, CHECK, queue)
    }

    /// Checks where the broker sends the messages that the queue drops. It discards those that it can't route.
    async fn dead_letter_route(
        &self,
        check: &'static str,
        queue: &str,
        arguments: &Arguments,
    ) -> Option<Finding> {
        let has_delivery_limit = arguments.get("x-queue-type").is_some_and(|kind| kind == "quorum");
        let exchange =
            arguments.get(EXCHANGE).filter(|_| has_delivery_limit || !limits(arguments).is_empty())?;
        let (target, lookup) = match arguments.get(ROUTING_KEY) {
            Some(key) if exchange.is_empty() => {
                let lookup = arguments::declare_passively(self.broker, self.connection, key).await;
                (format!("the queue {key:?}"), Some(lookup.err()?))
            }
            None if exchange.is_empty() => ("the default exchange".to_owned(), None),
            _ => (format!("the exchange {exchange:?}"), self.look_up_exchange(exchange).await.err()),
        };
        let found = format!("{queue:?} sends the messages that it drops to {target}");
        Some(match lookup.is_some_and(|error| error.has_code(NOT_FOUND)) {
            true => Finding::warning(
                check,
                format!("{found}, which does not exist"),
                "create it, or they can be lost",
            ),
            false => Finding::unchecked(
                check,
                found,
                "make sure that they reach a queue, which AMQP does not show",
            ),
        })
    }

    async fn look_up_exchange(&self, exchange: &str) -> Result<(), BrokerError> {
        let channel = self.broker.with_timeout(self.connection.create_channel()).await?;
        let options = ExchangeDeclareOptions { passive: true, ..ExchangeDeclareOptions::default() };
        let lookup = channel.exchange_declare(
            short_string(exchange),
            ExchangeKind::Direct,
            options,
            FieldTable::default(),
        );
        self.broker.with_timeout(lookup).await?;
        self.broker.with_timeout(channel.close(200, "done".into())).await
    }
}

/// Returns the names of the arguments by which a queue drops waiting messages.
fn limits(arguments: &Arguments) -> Vec<&'static str> {
    arguments::drop_head_limits(arguments).chain(arguments.contains_key(TTL).then_some(TTL)).collect()
}

/// Returns a warning for each event at which the broker deletes the whole queue, which dead-letters nothing.
fn deletions(check: &'static str, queue: &str, arguments: &Arguments) -> Vec<Finding> {
    let causes = [
        (TRANSIENT, "is", "the broker restarts", "as durable"),
        (AUTO_DELETE, "is", "its last consumer disconnects", "without auto-delete"),
        (EXCLUSIVE, "is", "its owner disconnects", "without exclusive"),
        ("x-expires", "has", "it has been unused for that long", "without x-expires"),
    ];
    let causes = causes.into_iter().filter(|(name, ..)| arguments.contains_key(*name));
    let findings = causes.map(|(name, verb, event, fix)| {
        let found =
            format!("the queue {queue:?} {verb} {name}, so it is deleted with its messages when {event}");
        Finding::warning(check, found, format!("drain it, and declare it again {fix}"))
    });
    findings.collect()
}

fn or_passed(mut findings: Vec<Finding>, check: &'static str, queue: &str) -> Vec<Finding> {
    if findings.is_empty() {
        findings.push(Finding::passed(
            check,
            format!("{queue:?} is durable, and has no argument that loses messages"),
        ));
    }
    findings
}

pub(crate) fn missing_dead_letter_queue(queue: &str) -> Finding {
    let found = format!(
        "the dead-letter queue {queue} does not exist, so a message that must be dead-lettered stays unsettled"
    );
    Finding::warning("dead_letters", found, "create the queue")
}

pub(crate) fn unknown_arguments(check: &'static str, queue: &str) -> Finding {
    Finding::unchecked(
        check,
        format!(
            "the arguments of {queue:?} can't be read, which needs configure permission and a short name"
        ),
        "review its durability, auto-delete flag, delivery limit, TTL, expiry and length limit yourself",
    )
}

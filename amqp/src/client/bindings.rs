//! Declares exchanges, binds the queue to them, and keeps it bound.
//!
//! AMQP can't list bindings, and the broker tells nobody when it removes them with their exchange. Binding is
//! idempotent, so the consumer repeats it periodically. A refused binding only degrades the consumer, because its
//! backlog and its other bindings still work.

use std::collections::BTreeMap;

use einmal::__private::IssueKind;
use einmal::InvalidSetting;
use lapin::options::{ExchangeDeclareOptions, QueueBindOptions};
use lapin::types::FieldTable;
use lapin::{Channel, Connection, ExchangeKind};
use tokio::time::sleep;

use crate::client::channel::ConsumerState;
use crate::client::channel_error::ChannelError;
use crate::client::check::rejection;
use crate::client::connection::{ACCESS_REFUSED, Broker, BrokerError, NOT_FOUND, PRECONDITION_FAILED};
use crate::config::short_string;

#[derive(Clone, Debug, Default)]
pub(crate) struct Bindings {
    /// The exchanges to declare.
    pub(crate) exchanges: Vec<Exchange>,
    pub(crate) keys: Vec<Binding>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Exchange {
    pub(crate) name: String,
    pub(crate) kind: ExchangeKind,
    pub(crate) options: ExchangeDeclareOptions,
    pub(crate) arguments: FieldTable,
}

impl Exchange {
    pub(crate) async fn declare(&self, channel: &Channel) -> lapin::Result<()> {
        let Self { name, kind, options, arguments } = self.clone();
        channel.exchange_declare(short_string(&name), kind, options, arguments).await
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Binding {
    pub(crate) exchange: String,
    pub(crate) key: String,
    /// `None` unless the user has chosen them.
    pub(crate) arguments: Option<FieldTable>,
}

impl Binding {
    async fn bind(&self, channel: &Channel, queue: &str) -> lapin::Result<()> {
        let [queue, exchange, key] = [queue, &self.exchange, &self.key].map(short_string);
        let arguments = self.arguments.clone().unwrap_or_default();
        channel.queue_bind(queue, exchange, key, QueueBindOptions::default(), arguments).await
    }
}

/// Returns whether the broker has rejected a declaration only because the exchange exists with other options.
pub(crate) fn has_other_options(reply_text: &str) -> bool {
    reply_text.contains("inequivalent arg") && !reply_text.contains("arg 'type'")
}

impl Bindings {
    pub(crate) const fn is_empty(&self) -> bool {
        self.exchanges.is_empty() && self.keys.is_empty()
    }

    pub(crate) fn check(&self) -> Result<(), InvalidSetting> {
        let is_short_string = |text: &str| text.len() <= 255 && !text.contains('\0');
        let check_name = |setting, name: &str| {
            if !name.is_empty() && name.trim() == name && is_short_string(name) {
                return Ok(());
            }
            let problem =
                format!("needs an exchange name of 1 to 255 bytes without space around it, not {name:?}");
            Err(InvalidSetting::new(setting, problem))
        };
        for Binding { exchange, key, .. } in &self.keys {
            check_name("bind", exchange)?;
            if !is_short_string(key) {
                return Err(InvalidSetting::new("bind", "needs a key of at most 255 bytes, without NUL"));
            }
        }
        for exchange @ Exchange { name, kind, .. } in &self.exchanges {
            check_name("declare_exchange", name)?;
            let problem = if name.starts_with("amq.") {
                format!("can't declare {name:?}, because that prefix is the broker's: use only `bind`")
            } else if self.exchanges.iter().any(|other| other.name == *name && other != exchange) {
                format!("gives {name:?} two types or two sets of options: remove one of them")
            } else if matches!(kind, ExchangeKind::Custom(kind) if !is_short_string(kind)) {
                "needs a type of at most 255 bytes, without NUL".to_owned()
            } else {
                continue;
            };
            return Err(InvalidSetting::new("declare_exchange", problem));
        }
        Ok(())
    }

    /// Makes every declaration and binding that the broker accepts. Describes the others, each with its fix.
    pub(crate) async fn apply(
        &self,
        broker: &Broker,
        connection: &Connection,
        queue: &str,
    ) -> Result<Option<String>, BrokerError> {
        if self.is_empty() {
            return Ok(None);
        }
        let open = || broker.with_timeout(connection.create_channel());
        let mut channel = open().await?;
        let mut problems = Vec::new();
        for exchange @ Exchange { name, .. } in &self.exchanges {
            let request = exchange.declare(&channel);
            let Some((code, text)) = rejection(broker.with_timeout(request).await)? else { continue };
            // A rejection closes its channel.
            channel = open().await?;
            let fix = match code {
                ACCESS_REFUSED => "give the user configure permission on it",
                // An exchange that differs only in its options, such as an alternate exchange, is used as it is.
                PRECONDITION_FAILED if has_other_options(&text) => continue,
                NOT_FOUND => "create it, turn `passive` off",
                _ => "correct its type or its arguments",
            };
            problems.push(format!(
                "the exchange {name:?} can't be declared ({text}): {fix}, or remove `declare_exchange`"
            ));
        }
        for binding @ Binding { exchange, .. } in &self.keys {
            let request = binding.bind(&channel, queue);
            let Some((code, text)) = rejection(broker.with_timeout(request).await)? else { continue };
            channel = open().await?;
            let fix = match code {
                ACCESS_REFUSED => {
                    "give the user write permission on the queue, and read permission on the exchange"
                }
                NOT_FOUND if text.contains("no exchange") => {
                    "create the exchange, correct its name, or add `declare_exchange`"
                }
                _ => "check the queue and the binding's key and arguments",
            };
            problems.push(format!(
                "the queue {queue:?} can't be bound to the exchange {exchange:?} ({text}): {fix}"
            ));
        }
        broker.with_timeout(channel.close(200, "done".into())).await?;
        problems.dedup();
        Ok((!problems.is_empty()).then(|| problems.join("; ")))
    }
}

impl ConsumerState {
    /// Binds the queue, and returns whether the broker has accepted everything.
    pub(crate) async fn bind(&self, connection: &Connection) -> Result<bool, BrokerError> {
        let problem =
            Box::pin(self.config.bindings.apply(&self.broker, connection, self.config.queue())).await?;
        let is_bound = problem.is_none();
        self.health.issue(IssueKind::AmqpBindings).set_degraded(problem);
        // Only after a successful binding are the exchanges known to exist.
        if is_bound && !self.inspection().are_exchanges_checked {
            if !std::mem::replace(&mut self.inspection().are_keys_checked, true) {
                self.check_keys();
            }
            let check = Box::pin(self.check_exchanges(connection));
            let checked = einmal::__private::advisory("exchanges", self.config.limits.connect, check).await;
            self.inspection().are_exchanges_checked = checked.is_ok();
        }
        Ok(is_bound)
    }

    /// Restores the bindings and the auxiliary queues until the connection fails: by default every 30 s, and every 5 s
    /// while a binding is refused.
    pub(crate) async fn keep_topology(&self, connection: &Connection, mut is_bound: bool) -> ChannelError {
        let timeout = self.config.limits.connect.min(crate::config::CONNECT_TIMEOUT);
        let mut unanswered = BTreeMap::new();
        loop {
            sleep(if is_bound { timeout * 3 } else { timeout / 2 }).await;
            is_bound = match self.bind(connection).await {
                Ok(is_bound) => is_bound,
                Err(error) => return error.into(),
            };
            Box::pin(self.restore_auxiliary_queues(connection, &mut unanswered)).await;
        }
    }
}

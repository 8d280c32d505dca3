//! Declares the consumed queue with the user's own options. Everywhere else, it counts as a queue that Einmal did not
//! declare, so its arguments are read from the broker and checked.

use einmal::InvalidSetting;
use lapin::Connection;
use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};

use crate::client::arguments;
use crate::client::connection::{Broker, PRECONDITION_FAILED};
use crate::client::queues::{DeclareError, Queues};
use crate::error::{AmqpError, AmqpErrorKind};

#[derive(Clone, Debug)]
pub(crate) struct CustomQueue {
    pub(crate) options: QueueDeclareOptions,
    arguments: FieldTable,
}

impl CustomQueue {
    pub(crate) const fn new(options: QueueDeclareOptions, arguments: FieldTable) -> Self {
        Self { options: QueueDeclareOptions { nowait: false, ..options }, arguments }
    }

    /// Returns whether the queue is declared with the argument `name`, and its value is not `false`.
    pub(crate) fn has_argument(&self, name: &str) -> bool {
        self.arguments.inner().get(name).is_some_and(|value| !matches!(value, AMQPValue::Boolean(false)))
    }

    pub(crate) fn check(&self, queues: Option<&Queues>) -> Result<(), InvalidSetting> {
        let problem = if self.options.exclusive {
            "can't declare an exclusive queue, because a worker has several connections: use `auto_delete`"
        } else if queues.is_some_and(|queues| queues.single_active_consumer) {
            "replaces `Queues::single_active_consumer`: pass the argument `x-single-active-consumer` instead"
        } else {
            return Ok(());
        };
        Err(InvalidSetting::new("declare_queue_with", problem))
    }

    pub(crate) async fn declare(
        &self,
        broker: &Broker,
        connection: &Connection,
        queue: &str,
        must_exist: bool,
    ) -> Result<(), DeclareError> {
        let table = self.arguments.clone();
        let table = if must_exist { arguments::with_guard(table) } else { table };
        let declared = arguments::declare(broker, connection, queue, self.options, table).await;
        let Err(error) = declared else { return Ok(()) };
        match error.reply() {
            Some((PRECONDITION_FAILED, text)) if text.contains("inequivalent arg") && !must_exist => {
                tracing::warn!(
                    queue,
                    reply = text,
                    "the queue exists with other options, and is used as it is: pass them to `declare_queue_with`, or \
                     other programs can't declare the queue once this consumer has recreated it"
                );
                Ok(())
            }
            Some((PRECONDITION_FAILED, text)) => {
                let problem =
                    format!("the broker refuses the options of `declare_queue_with` for {queue:?}: {text}");
                Err(DeclareError::Mismatch(AmqpError::new(AmqpErrorKind::Queues, problem)))
            }
            _ => Err(error.into()),
        }
    }
}

//! Why a record was not delivered, in words. Of one that got nowhere the client says only that it timed out: the cause
//! is among the errors that it has reported beside it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use einmal::relay::Outgoing;
use rdkafka::config::RDKafkaLogLevel as Level;
use rdkafka::error::{KafkaError as ClientError, RDKafkaErrorCode as Code};
use rdkafka::{ClientConfig, ClientContext};

use crate::client::context::{LogContext, code};
use crate::client::producer::{compaction_hint, size_setting};
use crate::client::health::is_refusal;

/// What the producers of one destination have reported since a record was last confirmed.
#[derive(Clone)]
pub(super) struct ProducerErrors {
    state: Arc<Mutex<ErrorState>>,
    /// The client does not always name them.
    brokers: Arc<str>,
}

#[derive(Default)]
struct ErrorState {
    last: Option<String>,
    is_refused: bool,
    /// Why a producer was ended, for the records that it still had.
    closed_reason: Option<String>,
}

impl ClientContext for ProducerErrors {
    fn log(&self, level: Level, facility: &str, line: &str) {
        LogContext.log(level, facility, line);
    }

    fn error(&self, error: ClientError, reason: &str) {
        tracing::debug!(%error, reason, "the producer of a destination reports an error");
        let (code, mut state) = (code(&error), self.state());
        // It follows the error that says more.
        if code == Code::AllBrokersDown && state.last.is_some() {
            return;
        }
        state.is_refused = is_refusal(code, reason);
        state.last = Some(match code {
            _ if state.is_refused => format!("the broker and this client do not accept each other: {reason}"),
            Code::AllBrokersDown => {
                "no broker answers: check bootstrap.servers and security.protocol".to_owned()
            }
            _ => reason.to_owned(),
        });
    }
}

impl ProducerErrors {
    pub(super) fn new(client: &ClientConfig) -> Self {
        let list = client.get("bootstrap.servers").or(client.get("metadata.broker.list")).unwrap_or_default();
        // Nothing that may be a password.
        Self { state: Arc::default(), brokers: list.rsplit('@').next().unwrap_or_default().into() }
    }

    fn state(&self) -> MutexGuard<'_, ErrorState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn clear(&self) {
        *self.state() = ErrorState::default();
    }

    pub(super) fn is_refused(&self) -> bool {
        self.state().is_refused
    }

    pub(super) fn fatal(&self, code: Code, reason: &str) {
        self.set_closed_reason(format!("the producer has failed, and a new one is made ({code}): {reason}"));
    }

    pub(super) fn set_closed_reason(&self, reason: String) {
        self.state().closed_reason = Some(reason);
    }

    /// Of a record that ended with `code` through no fault of its own.
    pub(super) fn describe(&self, code: Code, topic: &str) -> String {
        let (state, brokers) = (self.state(), &self.brokers);
        match code {
            Code::UnknownTopic | Code::UnknownTopicOrPartition | Code::UnknownPartition => {
                format!("there is no topic {topic}: make it, or correct its name")
            }
            Code::TopicAuthorizationFailed => format!("this user may not write to {topic}: grant it WRITE"),
            Code::MessageTimedOut | Code::OperationTimedOut => match &state.last {
                Some(cause) => format!("no confirmation for the topic {topic} at {brokers}: {cause}"),
                None => format!(
                    "no confirmation for the topic {topic} at {brokers}: no broker answers, a partition's leader \
                     does not, or too few of its replicas are in sync"
                ),
            },
            Code::Fatal | Code::PurgeQueue | Code::PurgeInflight => {
                state.closed_reason.clone().unwrap_or_else(|| "the producer is replaced by a new one".to_owned())
            }
            _ => format!("the topic {topic} takes nothing: {code}"),
        }
    }
}

/// Whether it is said of a batch for what is in it.
pub(super) fn is_record_error(code: Code) -> bool {
    matches!(
        code,
        Code::MessageSizeTooLarge
            | Code::MessageBatchTooLarge
            | Code::InvalidMessage
            | Code::InvalidMessageSize
            | Code::InvalidRecord
            | Code::InvalidDifferentRecord
    )
}

/// Of a record that was refused in a batch of its own.
pub(super) fn describe_rejection(code: Code, topic: &str, message: &Outgoing) -> String {
    match size_setting(code) {
        Some(setting) => {
            let bytes = message.payload().map_or(0, |payload| payload.len());
            format!(
                "with a payload of {bytes} bytes it is too large for the topic {topic}: raise its {setting}"
            )
        }
        None => match compaction_hint(code, message.key().is_some()) {
            Some(hint) => format!("the topic {topic} refuses it: {code}. {hint}. Send messages with a key"),
            None => format!("the topic {topic} refuses it: {code}"),
        },
    }
}

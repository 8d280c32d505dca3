//! Explains why a destination's record was not delivered.
//!
//! For a record that never reached the broker, librdkafka reports only a timeout. The real cause is in its error
//! callbacks, which this module records.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use einmal::__private::log_repeated;
use einmal::relay::Outgoing;
use rdkafka::client::OAuthToken;
use rdkafka::config::RDKafkaLogLevel as Level;
use rdkafka::error::{KafkaError as ClientError, RDKafkaErrorCode as Code};
use rdkafka::{ClientConfig, ClientContext};

use crate::client::context::{LogContext, code};
use crate::client::health::{ADDRESS_ADVICE, certificate_advice, is_refusal};
use crate::client::producer::{COMPRESSION_HINT, compaction_hint, is_compression_refused, size_setting};
use crate::token::{self, TokenProvider};

/// The errors that a destination's producers have reported since the last confirmed record.
#[derive(Clone)]
pub(super) struct ProducerErrors {
    state: Arc<Mutex<ErrorState>>,
    /// The bootstrap brokers, because the client's errors don't always name them.
    brokers: Arc<str>,
    tokens: Option<TokenProvider>,
}

#[derive(Default)]
struct ErrorState {
    last: Option<String>,
    /// The advice for the last error. It is only logged, because messages store their error's text.
    advice: Option<&'static str>,
    /// Whether the last error was a failed authentication or TLS handshake.
    is_refused: bool,
    /// Why the last producer was closed. This is reported for the records that it discarded.
    closed_reason: Option<String>,
}

impl ClientContext for ProducerErrors {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn generate_oauth_token(&self, _: Option<&str>) -> Result<OAuthToken, Box<dyn std::error::Error>> {
        token::callback(self.tokens.as_ref())
    }

    fn log(&self, level: Level, facility: &str, line: &str) {
        LogContext.log(level, facility, line);
    }

    fn error(&self, error: ClientError, reason: &str) {
        tracing::debug!(%error, reason, "the producer of a destination reports an error");
        let code = code(&error);
        let mut state = self.state();
        // `AllBrokersDown` follows a more specific error, which must not be overwritten.
        if code == Code::AllBrokersDown && state.last.is_some() {
            return;
        }
        state.is_refused = is_refusal(code, reason);
        let is_unreachable = matches!(code, Code::BrokerTransportFailure | Code::Resolve);
        state.advice = certificate_advice(code, reason).or(is_unreachable.then_some(ADDRESS_ADVICE));
        state.last = Some(match code {
            _ if state.is_refused => {
                self.tokens.iter().for_each(TokenProvider::refused);
                format!("authentication or the TLS handshake with the broker failed: {reason}")
            }
            Code::AllBrokersDown => {
                "no broker responds: check bootstrap.servers and security.protocol".to_owned()
            }
            _ => reason.to_owned(),
        });
    }
}

impl ProducerErrors {
    pub(super) fn new(client: &ClientConfig, tokens: Option<TokenProvider>) -> Self {
        let list = client.get("bootstrap.servers").or(client.get("metadata.broker.list")).unwrap_or_default();
        // Remove anything that may be a password.
        Self { state: Arc::default(), brokers: list.rsplit('@').next().unwrap_or_default().into(), tokens }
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
        self.set_closed_reason(format!(
            "the producer has failed, and a new one is created ({code}): {reason}"
        ));
    }

    pub(super) fn set_closed_reason(&self, reason: String) {
        self.state().closed_reason = Some(reason);
    }

    /// Logs the advice for the last error, if there is any.
    pub(super) fn log_advice(&self, topic: &str) {
        let state = self.state();
        if let (Some(reason), Some(advice)) = (&state.last, state.advice) {
            log_repeated!(warn, format_args!("{topic}{advice}");
                topic, reason, "the producer of a destination can't connect{advice}");
        }
    }

    /// Describes an error that was not caused by the record itself.
    pub(super) fn describe(&self, code: Code, topic: &str) -> String {
        let state = self.state();
        let brokers = &self.brokers;
        match code {
            Code::UnknownTopic | Code::UnknownTopicOrPartition | Code::UnknownPartition => {
                format!("there is no topic {topic}: create it, or correct its name")
            }
            Code::TopicAuthorizationFailed => format!("this user may not write to {topic}: grant it WRITE"),
            Code::MessageTimedOut | Code::OperationTimedOut => match &state.last {
                Some(cause) => format!("no confirmation for the topic {topic} at {brokers}: {cause}"),
                None => format!(
                    "no confirmation for the topic {topic} at {brokers}: check the state of its partitions, and \
                     whether a quota such as producer_byte_rate throttles this client"
                ),
            },
            Code::Fatal | Code::PurgeQueue | Code::PurgeInflight => state
                .closed_reason
                .clone()
                .unwrap_or_else(|| "the producer is replaced by a new one".to_owned()),
            _ if is_compression_refused(code) => {
                format!("the topic {topic} accepts no records: {code}. {COMPRESSION_HINT}")
            }
            _ => format!("the topic {topic} accepts no records: {code}"),
        }
    }
}

/// Returns whether `code` rejects a batch because of its contents.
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

/// Describes a record that the client refused to send because of its size.
pub(super) fn describe_client_limit(message: &Outgoing) -> String {
    let bytes = message.payload().map_or(0, |payload| payload.len());
    format!("the record's payload of {bytes} bytes is too large for the client's message.max.bytes: raise it")
}

/// Describes why the broker rejected a record that was sent in a batch of its own.
pub(super) fn describe_rejection(code: Code, topic: &str, message: &Outgoing) -> String {
    match size_setting(code) {
        Some(setting) => {
            let bytes = message.payload().map_or(0, |payload| payload.len());
            format!(
                "the record's payload of {bytes} bytes is too large for the topic {topic}: raise its {setting}"
            )
        }
        None => match compaction_hint(code, message.key().is_some()) {
            Some(hint) => {
                format!("the topic {topic} rejects the record: {code}. {hint}. Send messages with a key")
            }
            None => format!("the topic {topic} rejects the record: {code}"),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_without_a_known_cause_names_partitions_and_quotas() {
        let errors = ProducerErrors::new(&ClientConfig::new(), None);
        let reason = errors.describe(Code::MessageTimedOut, "receipts");
        assert!(reason.contains("its partitions") && reason.contains("a quota"), "{reason}");
    }
}

//! Publishes dead letters to a subject, and restores the original message from one.

use std::sync::Arc;

use async_nats::HeaderMap;
use async_trait::async_trait;
use einmal::{DeadLetter, DeadLetterError, DeadLetters};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};

use crate::NatsConfig;
use crate::client::{Connector, Error, TIMEOUT};
use crate::message::{RESERVED, Received, header};

const SUBJECT_HEADER: &str = "einmal-subject";
/// Holds a header that can't be copied as it is, as a percent-encoded `name=value`.
const ESCAPED_HEADER: &str = "einmal-header";
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'=');

/// The subject that receives dead letters. A stream must store it.
///
/// ```
/// let subject = einmal_nats::DeadLetterSubject::Fixed("billing.failed".into());
/// ```
///
/// A message stays unacknowledged until a stream has stored its dead letter. A dead letter that exceeds `max_payload`
/// or the stream's `MaxMsgSize` goes to the store instead.
///
/// A dead letter has the message's payload and headers, the dead-letter headers, and the original subject in
/// `einmal-subject`. A header that contains `Nats-`, a line break or invalid UTF-8 is percent-encoded as
/// `einmal-header: name=value`, so that the stream does not act on it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeadLetterSubject {
    /// `dead-letter.<stream>.<consumer>`.
    #[default]
    PerConsumer,
    /// This subject.
    Fixed(String),
}

impl DeadLetterSubject {
    /// Returns the subject for the consumer of `config`.
    #[must_use]
    pub fn subject(&self, config: &NatsConfig) -> String {
        match self {
            Self::PerConsumer => format!("dead-letter.{}", config.queue),
            Self::Fixed(subject) => subject.clone(),
        }
    }

    /// Returns a publisher with its own connection, which you can wrap in your own [`DeadLetters`].
    #[must_use]
    pub fn publisher(&self, config: &NatsConfig) -> impl DeadLetters + use<> {
        let connector = Arc::new(Connector::new(config.connection.clone()));
        Publisher { connector, subject: self.subject(config) }
    }
}

#[derive(Debug)]
pub(crate) struct Publisher {
    pub(crate) connector: Arc<Connector>,
    pub(crate) subject: String,
}

#[async_trait]
impl DeadLetters for Publisher {
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        let delivery = &dead_letter.delivery;
        let mut headers = HeaderMap::new();
        let own = delivery.headers().iter().filter(|(name, _)| !name.starts_with(DeadLetter::HEADER_PREFIX));
        own.for_each(|(name, value)| append(&mut headers, name, value.as_deref().unwrap_or_default()));
        append(&mut headers, SUBJECT_HEADER, delivery.key().map(AsRef::as_ref).unwrap_or_default());
        for (name, value) in dead_letter.headers() {
            append(&mut headers, name, value.as_bytes());
        }
        let message = (headers, delivery.payload().cloned().unwrap_or_default());
        let sent = async {
            self.connector.publishing_session().await?.publish(&self.subject, message, TIMEOUT).await
        };
        sent.await.map_err(|error| match error {
            Error::TooLarge => DeadLetterError::too_large(error.to_string()),
            _ => DeadLetterError::new(format!("to the subject {:?}: {error}", self.subject)),
        })
    }
}

fn append(headers: &mut HeaderMap, name: &str, value: &[u8]) {
    let is_plain = |text: &str| !text.contains(RESERVED) && text.trim() == text;
    match header(name, value).filter(|(_, value)| is_plain(name) && is_plain(value.as_str())) {
        Some((name, value)) => headers.append(name, value),
        None => {
            let [name, value] = [name.as_bytes(), value].map(|part| percent_encode(part, ESCAPED));
            headers.append(ESCAPED_HEADER, format!("{name}={value}").replace(RESERVED, "Nats%2D"));
        }
    }
}

/// Gives a dead letter its original headers and subject.
pub(crate) fn restore(message: &mut Received) {
    for (name, value) in &mut message.headers {
        let mut parts = value.as_deref().unwrap_or_default().split(|byte| *byte == b'=').map(percent_decode);
        if let (ESCAPED_HEADER, Some(left), Some(right)) = (&**name, parts.next(), parts.next()) {
            (*name, *value) = (left.decode_utf8_lossy().into(), Some(right.collect()));
        }
        if let (SUBJECT_HEADER, Some(subject)) = (&**name, value) {
            message.subject = subject.clone();
        }
    }
}

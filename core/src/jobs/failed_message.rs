//! [`FailedMessage`], which a job of a dead-letter hook describes, and its conversion to and from the job's delivery.

use std::fmt;

use bytes::Bytes;

use crate::dead_letter::{DeadLetter, hook};
use crate::message::delivery::{Delivery, Header, Position};
use crate::message::format::EVENT_HEADER;
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::store::steps::{StepState, StoredStep};

/// A message that was dead-lettered, as the handler of its consumer's `on_dead_letter` queue receives it. `Debug` omits
/// the error and the message's content.
///
/// **Nothing here proves that the message had no effect.** A step that was interrupted is listed only if its start was
/// stored, as that of [`run_at_most_once`](crate::Steps::run_at_most_once) always is, and a handler can have effects
/// outside its steps.
///
/// # Examples
///
/// ```
/// fn motor_may_have_turned(failed: &einmal::jobs::FailedMessage) -> bool {
///     let mut steps = failed.finished_steps.iter().chain(&failed.started_steps);
///     steps.any(|name| name == "turn-motor")
/// }
/// ```
#[derive(Clone)]
#[non_exhaustive]
pub struct FailedMessage {
    /// The scope of the message's ID, which tells the consumers of one hook apart.
    pub scope: Scope,
    /// The message's ID, or `None` if it has no usable one.
    pub id: Option<MessageId>,
    /// The [code](crate::DeadLetterReason::code) of the reason, such as `attempts`, `rejected` or `parked`.
    pub reason: String,
    /// The reason's explanation and the handler's last error, as far as they are known.
    pub error: Option<String>,
    /// The message's position, key, headers and payload. If a [format](crate::format) has decoded an event from the
    /// message, the payload is that event's data.
    pub message: Delivery,
    /// Whether the payload was left out, because it was too large for a job or for a full store. Very large headers are
    /// then left out too.
    pub is_payload_omitted: bool,
    /// The names of the [steps](crate::Steps) that have finished.
    pub finished_steps: Vec<String>,
    /// The names of the steps that have failed, and that a retry would have run again.
    pub failed_steps: Vec<String>,
    /// The names of the steps that have started, and whose effect is unknown.
    pub started_steps: Vec<String>,
}

impl fmt::Debug for FailedMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FailedMessage")
            .field("scope", &self.scope)
            .field("id", &self.id)
            .field("reason", &self.reason)
            .finish_non_exhaustive()
    }
}

impl FailedMessage {
    /// `scope` is used if `dead_letter` has no key.
    pub(super) fn new(dead_letter: &DeadLetter, scope: &Scope, mut steps: Vec<StoredStep>) -> Self {
        let key = dead_letter.key.as_ref();
        let original = &dead_letter.delivery;
        // The hook has no format, and the other events of the message may have succeeded.
        let part = original.part().filter(|_| !original.is_decoded());
        let payload = part.map(|part| &part.data).or(original.data()).cloned();
        // The new delivery has no expiry time, which would dead-letter the job of an expired message.
        let message = Delivery::new(original.position().clone(), payload)
            .with_key(original.key().cloned())
            .with_headers(own_headers(original));
        let mut failed = Self {
            scope: key.map_or(scope, DedupKey::scope).clone(),
            id: key.map(|key| key.id().clone()),
            reason: dead_letter.reason.code().to_owned(),
            error: dead_letter.error_message(),
            message,
            is_payload_omitted: original.header(hook::PAYLOAD_OMITTED).next().is_some(),
            finished_steps: Vec::new(),
            failed_steps: Vec::new(),
            started_steps: Vec::new(),
        };
        steps.sort_by_key(|step| (step.fence, step.revision));
        for step in steps {
            let names = match step.state() {
                Some(StepState::Done | StepState::DoneWithoutResult) => &mut failed.finished_steps,
                Some(StepState::Failed) if step.doubt().is_none() => &mut failed.failed_steps,
                Some(StepState::Failed | StepState::Started) | None => &mut failed.started_steps,
            };
            names.push(step.name);
        }
        failed
    }

    /// Leaves out the payload, and also the headers if the message would still have more than `max_bytes`.
    pub(super) fn without_payload(self, max_bytes: usize) -> Self {
        let mut message = self.message.with_payload(None);
        if message.size() > max_bytes {
            message = message.with_headers(Vec::new());
        }
        Self { message, is_payload_omitted: true, ..self }
    }

    /// Returns the message with the headers that [`read_failed_message`] reads.
    pub(super) fn to_delivery(&self) -> Delivery {
        let position = self.message.position();
        let mut added = vec![
            (hook::SCOPE, Some(self.scope.as_str().to_owned())),
            (hook::ID, self.id.as_ref().map(|id| id.as_str().to_owned())),
            (hook::SOURCE, Some(position.source().to_string())),
            (hook::PARTITION, position.partition().map(|partition| partition.to_string())),
            (hook::OFFSET, position.offset().map(|offset| offset.to_string())),
            (hook::REASON, Some(self.reason.clone())),
            (hook::ERROR, self.error.clone()),
            (hook::PAYLOAD_OMITTED, self.is_payload_omitted.then(String::new)),
        ];
        for (header, names) in [
            (hook::FINISHED_STEP, &self.finished_steps),
            (hook::FAILED_STEP, &self.failed_steps),
            (hook::STARTED_STEP, &self.started_steps),
        ] {
            added.extend(names.iter().map(|name| (header, Some(name.clone()))));
        }
        let mut headers = self.message.headers().to_vec();
        for (name, value) in added {
            if let Some(value) = value {
                headers.push((name.into(), Some(Bytes::from(value))));
            }
        }
        self.message.clone().with_headers(headers)
    }
}

/// Returns the failed message that `job` describes, or `None` if no dead letter has made that job.
#[must_use]
pub fn read_failed_message(job: &Delivery) -> Option<FailedMessage> {
    let source = hook::text(job, hook::SOURCE)?;
    let partition = hook::text(job, hook::PARTITION).and_then(|text| text.parse::<i32>().ok());
    let offset = hook::text(job, hook::OFFSET).and_then(|text| text.parse::<i64>().ok());
    let position = match partition.zip(offset) {
        Some((partition, offset)) => Position::in_log(source, partition, offset),
        None => Position::in_queue(source),
    };
    let message = Delivery::new(position, job.payload().cloned())
        .with_key(job.key().cloned())
        .with_headers(own_headers(job));
    Some(FailedMessage {
        scope: Scope::stored(hook::text(job, hook::SCOPE)?)?,
        id: hook::failed_key(job).map(|key| key.id().clone()),
        reason: hook::text(job, hook::REASON)?.to_owned(),
        error: hook::text(job, hook::ERROR).map(str::to_owned),
        message,
        is_payload_omitted: job.header(hook::PAYLOAD_OMITTED).next().is_some(),
        finished_steps: step_names(job, hook::FINISHED_STEP),
        failed_steps: step_names(job, hook::FAILED_STEP),
        started_steps: step_names(job, hook::STARTED_STEP),
    })
}

/// Returns the headers without those of a hook, so that a message can't forge the description of its failure. The
/// header that selects an event is left out too, because a worker would demand a format for it.
fn own_headers(delivery: &Delivery) -> Vec<Header> {
    let mut headers = delivery.headers().to_vec();
    headers
        .retain(|(name, _)| !name.to_ascii_lowercase().starts_with(hook::PREFIX) && &**name != EVENT_HEADER);
    headers
}

fn step_names(job: &Delivery, header: &str) -> Vec<String> {
    job.header(header).flatten().map(|name| String::from_utf8_lossy(name).into_owned()).collect()
}

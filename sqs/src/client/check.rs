//! Read-only checks of a queue's settings, which a starting worker and `einmal doctor` share.

use std::time::Duration;

use aws_sdk_sqs::types::QueueAttributeName;
use einmal::Policy;
use einmal::check::Finding;
use einmal::worker::Lanes;
use einmal::worker::pull::deliveries_needed;

use super::error::{ErrorKind, SqsError, with_timeout};
use super::queue::{Attributes, Queue};
use crate::config::{MAX_VISIBILITY, SqsConfig};
use crate::dead_letter::DeadLetterQueue;

const DEFAULT_VISIBILITY: Duration = Duration::from_secs(30);
/// In seconds. With a shorter retention, an ordinary outage or pause loses messages.
const MIN_RETENTION: u64 = 3600;
/// The longest retention that SQS allows, in seconds.
const MAX_RETENTION: u64 = 14 * 86_400;
/// The `maxReceiveCount` that the guide advises. The minimum depends on where retries wait, which `einmal doctor` can't
/// know, and leaves nothing for restarts.
const ADVISED_RECEIVES: u32 = 100;
const ALLOW_ATTRIBUTES: &str = "allow sqs:GetQueueAttributes on it";

/// Checks a queue and its dead-letter queue for a worker with this `policy`. It receives and changes nothing, so it
/// reports the permissions to receive, delete and send as unchecked.
///
/// ```
/// async fn print_findings(config: &einmal_sqs::SqsConfig) {
///     for finding in einmal_sqs::check(config, &einmal::Policy::default(), None).await {
///         println!("{:?}: {finding}", finding.severity);
///     }
/// }
/// ```
///
/// A missing queue, wrong credentials, or an endpoint that is not SQS is a failure. These are warnings:
///
/// - The queue's retention is under one hour, or longer than that of outcomes.
/// - `maxReceiveCount` is below `max_attempts` + `max_crashes` + 3. A worker whose failing messages move into the
///   store counts only one attempt. The advice is to set 100, because restarts count as receives too.
/// - The visibility timeout is under 5 seconds, or a handler may run for 12 hours.
/// - The worker's or the redrive policy's dead-letter queue is missing, or its retention is under 14 days and no
///   longer than the queue's. A message that SQS moves from a standard queue keeps its age.
pub async fn check(
    config: &SqsConfig,
    policy: &Policy,
    dead_letters: Option<&DeadLetterQueue>,
) -> Vec<Finding> {
    let connected = Finding::passed("connection", format!("SQS in {} responds", config.broker()));
    match with_timeout(config.queue.attributes()).await {
        Ok(attributes) => {
            [vec![connected], findings(config, attributes.as_ref(), policy, dead_letters).await].concat()
        }
        Err(error) => match error.kind {
            ErrorKind::Unavailable => {
                vec![Finding::unreachable(error.message, "check the endpoint and network")]
            }
            ErrorKind::NoQueue => vec![connected, Finding::failed("queue", error.message, "")],
            ErrorKind::Denied => vec![connected, Finding::failed("permissions", error.message, "")],
            _ => vec![Finding::failed("connection", error.diagnosis(), "")],
        },
    }
}

/// Returns the timeout that receives ask for. A queue's timeout of zero would deliver each message to all workers.
pub(super) fn visibility_timeout(config: &SqsConfig, attributes: Option<&Attributes>) -> Duration {
    let seconds = attributes.and_then(|all| all.number(&QueueAttributeName::VisibilityTimeout));
    let from_queue = seconds.filter(|seconds| *seconds > 0).map(Duration::from_secs);
    config.visibility_timeout.or(from_queue).unwrap_or(DEFAULT_VISIBILITY)
}

pub(super) async fn findings(
    config: &SqsConfig,
    attributes: Option<&Attributes>,
    policy: &Policy,
    dead_letters: Option<&DeadLetterQueue>,
) -> Vec<Finding> {
    let name = config.queue();
    let mut findings = Vec::new();
    if let Some(attributes) = attributes {
        findings.push(Finding::passed("queue", format!("the queue {name:?} exists")));
        findings.push(delivery_limit(name, attributes, policy));
    } else {
        let found = format!("the settings and the length of the queue {name:?} can't be read");
        findings.push(Finding::unchecked("queue", found, ALLOW_ATTRIBUTES));
        findings.push(unknown("delivery_limit", name, "RedrivePolicy"));
    }
    let seconds = attributes.and_then(|all| all.number(&QueueAttributeName::MessageRetentionPeriod));
    findings.push(retention(name, seconds, policy));
    findings.push(visibility(visibility_timeout(config, attributes), policy));
    let mut moved_to = attributes.and_then(Attributes::redrive_policy).map(|(target, _)| target);
    moved_to.take_if(|target| match dead_letters {
        Some(DeadLetterQueue::Automatic) => true,
        Some(DeadLetterQueue::Named(name)) => name == target,
        None => false,
    });
    let own = async {
        let Some(to) = dead_letters else { return Vec::new() };
        match to.validate(&config.queue) {
            Ok(()) => dead_letter_queue("dead_letters", to.resolve(&config.queue), seconds).await,
            Err(error) => vec![Finding::failed("dead_letters", error.to_string(), "")],
        }
    };
    // SQS moves messages there even if the worker's own dead letters go elsewhere.
    let moved = async {
        let Some(target) = &moved_to else { return Vec::new() };
        dead_letter_queue("redrive_policy", config.queue.sibling(target), seconds).await
    };
    // One after the other, requests that hang would use up the time for subscribing.
    let (own, moved) = tokio::join!(own, moved);
    findings.extend(own.into_iter().chain(moved));
    findings.push(permissions(attributes, dead_letters.is_some()));
    findings
}

fn unknown(check: &'static str, queue: &str, attribute: &str) -> Finding {
    Finding::unchecked(
        check,
        format!("the {attribute} of the queue {queue:?} can't be read"),
        "check it by hand",
    )
}

fn permissions(attributes: Option<&Attributes>, sends: bool) -> Finding {
    let mut fix =
        "check that the worker has sqs:ReceiveMessage, sqs:DeleteMessage and sqs:ChangeMessageVisibility"
            .to_owned();
    if attributes.is_none_or(|all| all.has(&QueueAttributeName::KmsMasterKeyId)) {
        fix += ", and kms:Decrypt on any KMS key of the queue";
    }
    if sends {
        fix +=
            ", and sqs:SendMessage on the dead-letter queue, with kms:GenerateDataKey if that has a KMS key";
    }
    Finding::unchecked("permissions", "a worker's permissions can't be tested without changing messages", fix)
}

pub(super) fn ordering(config: &SqsConfig, lanes: Lanes) -> Option<Finding> {
    let (found, fix) = match (config.queue.is_fifo(), lanes == Lanes::None) {
        (true, true) => ("the messages of a FIFO group can run concurrently", "call `order_by_key()`"),
        (false, false) => ("the worker is ordered, but a standard queue is not", "use a FIFO queue"),
        _ => return None,
    };
    Some(Finding::warning("ordering", found, fix))
}

fn visibility(timeout: Duration, policy: &Policy) -> Finding {
    const CHECK: &str = "visibility_timeout";
    if policy.time_limit() >= MAX_VISIBILITY {
        let found = "SQS redelivers a message after 12 hours, but a handler may run for longer";
        Finding::warning(CHECK, found, "lower the handler's time limit, or pass the work to a job")
    } else if timeout < Duration::from_secs(5) {
        let found = format!("with a visibility timeout of {timeout:?}, one slow request causes redeliveries");
        Finding::warning(CHECK, found, "set it to at least 5 s")
    } else {
        Finding::passed(CHECK, format!("the messages of a crashed worker are redelivered within {timeout:?}"))
    }
}

fn delivery_limit(name: &str, attributes: &Attributes, policy: &Policy) -> Finding {
    const CHECK: &str = "delivery_limit";
    let Some((target, limit)) = attributes.redrive_policy() else {
        if attributes.has(&QueueAttributeName::RedrivePolicy) {
            return unknown(CHECK, name, "RedrivePolicy");
        }
        return Finding::passed(CHECK, "the queue does not limit how often a message is received");
    };
    let needed = deliveries_needed(policy);
    let found = format!("SQS moves a message to {target:?} after {limit} receives");
    if limit < needed {
        let found = format!("{found}, which may be before the worker has finished with it");
        let advised = needed.max(ADVISED_RECEIVES);
        return Finding::warning(CHECK, found, format!("raise maxReceiveCount to {advised}"));
    }
    Finding::passed(CHECK, found)
}

fn retention(name: &str, seconds: Option<u64>, policy: &Policy) -> Finding {
    const CHECK: &str = "retention";
    let Some(messages) = seconds else { return unknown(CHECK, name, "MessageRetentionPeriod") };
    let outcomes = policy.rules().retention.as_secs();
    let found = format!(
        "the queue retains messages for {messages} s, and the store retains outcomes for {outcomes} s"
    );
    if messages < MIN_RETENTION {
        let found =
            format!("the queue deletes unprocessed messages after {messages} s, without a dead letter");
        Finding::warning(CHECK, found, "raise MessageRetentionPeriod above the longest outage or pause")
    } else if outcomes < messages {
        let fix = "raise the policy's retention, or lower MessageRetentionPeriod";
        Finding::warning(CHECK, format!("{found}, so a late duplicate can run again"), fix)
    } else {
        Finding::passed(CHECK, found)
    }
}

async fn dead_letter_queue(
    check: &'static str,
    queue: impl Future<Output = Result<Queue, SqsError>>,
    source_retention: Option<u64>,
) -> Vec<Finding> {
    let read = with_timeout(async {
        let queue = queue.await?;
        Ok((queue.attributes().await?, queue.name))
    });
    match Box::pin(read).await {
        Ok((Some(attributes), name)) => vec![
            Finding::passed(check, format!("the dead-letter queue {name:?} exists")),
            dead_letter_retention(&name, &attributes, source_retention),
        ],
        Ok((None, name)) => {
            let found = format!("the dead-letter queue {name:?} and its retention can't be read");
            vec![Finding::unchecked(check, found, ALLOW_ATTRIBUTES)]
        }
        Err(error) if matches!(error.kind, ErrorKind::NoQueue | ErrorKind::Denied) => {
            vec![Finding::warning(check, format!("dead letters can't be sent, because {error}"), "")]
        }
        Err(error) => {
            vec![Finding::unchecked(check, format!("the dead-letter queue can't be checked: {error}"), "")]
        }
    }
}

/// A message that SQS moves from a standard queue keeps its age, so with an equal retention it can expire on arrival.
fn dead_letter_retention(name: &str, attributes: &Attributes, source: Option<u64>) -> Finding {
    const CHECK: &str = "dead_letter_retention";
    const FIX: &str =
        "raise its MessageRetentionPeriod to 14 days, and run `einmal collect sqs` within that time";
    let Some(seconds) = attributes.number(&QueueAttributeName::MessageRetentionPeriod) else {
        return unknown(CHECK, name, "MessageRetentionPeriod");
    };
    let found = format!("the queue {name:?} deletes dead letters after {seconds} s");
    match source {
        _ if seconds >= MAX_RETENTION => Finding::passed(CHECK, found),
        Some(source) if seconds > source => Finding::passed(CHECK, found),
        Some(_) => Finding::warning(CHECK, format!("{found}, no later than the consumed queue would"), FIX),
        None => {
            Finding::unchecked(CHECK, format!("{found}, and the consumed queue's retention is unknown"), FIX)
        }
    }
}

//! Read-only checks of a queue's settings, which a starting worker and `einmal doctor` share.

use std::time::Duration;

use aws_sdk_sqs::types::QueueAttributeName;
use einmal::Policy;
use einmal::check::Finding;
use einmal::worker::Lanes;
use einmal::worker::pull::deliveries_needed;

use super::error::{ErrorKind, with_timeout};
use super::queue::Attributes;
use crate::config::{DEFAULT_RETENTION, MAX_VISIBILITY, SqsConfig};
use crate::dead_letter::DeadLetterQueue;

const DEFAULT_VISIBILITY: Duration = Duration::from_secs(30);
const ALLOW_ATTRIBUTES: &str = "allow sqs:GetQueueAttributes on it";

/// Checks a queue and its dead-letter queue for a worker with this `policy`. It receives and changes nothing, so it
/// cannot check the permissions to receive, delete and send.
///
/// ```
/// async fn print_findings(config: &einmal_sqs::SqsConfig) {
///     for finding in einmal_sqs::check(config, &einmal::Policy::default(), None).await {
///         println!("{:?}: {finding}", finding.severity);
///     }
/// }
/// ```
pub async fn check(
    config: &SqsConfig,
    policy: &Policy,
    dead_letters: Option<&DeadLetterQueue>,
) -> Vec<Finding> {
    let connected = Finding::passed("connection", format!("SQS in {} responds", config.broker()));
    match with_timeout(config.queue.attributes()).await {
        Ok(attributes) => {
            let policy = policy.or_retention(DEFAULT_RETENTION);
            [vec![connected], findings(config, attributes.as_ref(), &policy, dead_letters).await].concat()
        }
        Err(error) => match error.kind {
            ErrorKind::Unavailable => {
                vec![Finding::unreachable(error.message, "check the endpoint and network")]
            }
            ErrorKind::NoQueue => vec![connected, Finding::failed("queue", error.message, "")],
            ErrorKind::Denied => vec![connected, Finding::failed("permissions", error.message, "")],
            _ => vec![Finding::failed("connection", error.message, "")],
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
    let (name, mut findings) = (config.queue(), Vec::new());
    if let Some(attributes) = attributes {
        findings.push(Finding::passed("queue", format!("the queue {name:?} exists")));
        findings.push(delivery_limit(attributes, policy));
        findings.extend(retention(attributes, policy));
    } else {
        let found = format!("the settings and the length of the queue {name:?} can't be read");
        findings.push(Finding::unchecked("queue", found, ALLOW_ATTRIBUTES));
    }
    findings.push(visibility(visibility_timeout(config, attributes), policy));
    if let Some(dead_letters) = dead_letters {
        findings.push(dead_letter_queue(config, dead_letters).await);
    }
    findings
}

pub(super) fn ordering(config: &SqsConfig, lanes: Lanes) -> Option<Finding> {
    let (found, fix) = match (config.queue.is_fifo(), lanes == Lanes::None) {
        (true, true) => ("the messages of a FIFO group can run concurrently", "use Lanes::Key"),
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

fn delivery_limit(attributes: &Attributes, policy: &Policy) -> Finding {
    const CHECK: &str = "delivery_limit";
    let Some((target, limit)) = attributes.redrive_policy() else {
        return Finding::passed(CHECK, "the queue does not limit how often a message is received");
    };
    let needed = deliveries_needed(policy);
    let found =
        format!("SQS moves a message to {target:?} after {limit} receives, and the worker may need {needed}");
    if limit < needed {
        return Finding::warning(CHECK, found, format!("raise maxReceiveCount to at least {needed}"));
    }
    Finding::passed(CHECK, found)
}

fn retention(attributes: &Attributes, policy: &Policy) -> Option<Finding> {
    let messages = attributes.number(&QueueAttributeName::MessageRetentionPeriod)?;
    let outcomes = policy.rules().retention.as_secs();
    let found = format!(
        "the queue retains messages for {messages} s, and the store retains outcomes for {outcomes} s"
    );
    Some(if outcomes < messages {
        let fix = "raise the policy's retention, or lower MessageRetentionPeriod";
        Finding::warning("retention", format!("{found}, so a late duplicate can run again"), fix)
    } else {
        Finding::passed("retention", found)
    })
}

async fn dead_letter_queue(config: &SqsConfig, dead_letters: &DeadLetterQueue) -> Finding {
    const CHECK: &str = "dead_letters";
    if let Err(error) = dead_letters.validate(&config.queue) {
        return Finding::failed(CHECK, error.to_string(), "");
    }
    let read = with_timeout(async {
        let queue = dead_letters.resolve(&config.queue).await?;
        Ok((queue.attributes().await?, queue.name))
    });
    match read.await {
        Ok((Some(_), name)) => Finding::passed(CHECK, format!("dead letters go to the queue {name:?}")),
        Ok((None, name)) => Finding::unchecked(
            CHECK,
            format!("the dead-letter queue {name:?} can't be read"),
            ALLOW_ATTRIBUTES,
        ),
        Err(error) => Finding::warning(CHECK, format!("dead letters can't be sent, because {error}"), ""),
    }
}

//! Read-only checks of the consumer and its streams, for a starting worker and for `einmal doctor`.

use einmal::Policy;
use einmal::check::Finding;
use einmal::worker::pull::deliveries_needed;
use serde_json::Value;

use crate::client::api::ConsumerConfig;
use crate::client::{Connector, Error, Session};
use crate::{DeadLetterSubject, NatsConfig, subject};

/// Makes the checks of a starting worker. It creates nothing and takes no message.
///
/// ```
/// # async fn example(config: einmal_nats::NatsConfig) {
/// let findings = einmal_nats::check(&config, &einmal::Policy::default(), None).await;
/// assert!(!findings.iter().any(|finding| finding.is_failure()));
/// # }
/// ```
pub async fn check(
    config: &NatsConfig,
    policy: &Policy,
    dead_letters: Option<&DeadLetterSubject>,
) -> Vec<Finding> {
    let (mut findings, dead_letters) = (Vec::new(), dead_letters.map(|to| to.subject(config)));
    let checks = async {
        let session = Connector::new(config.connection.clone()).session().await?;
        let version = session.client.server_info().version;
        findings.push(Finding::passed("connection", format!("connected to NATS {version}")));
        let (existing, mut filters) =
            (session.consumer(config).await?, vec![config.filter.as_deref().unwrap_or(">")]);
        if let Some(existing) = &existing {
            filters = existing.config.filters();
            findings.extend(consumer(config, &existing.config, policy));
        } else if config.stream_subjects.is_some()
            || config.declares && session.stream(&config.stream).await?.is_some()
        {
            findings.push(Finding::passed("consumer", "a worker will create the consumer"));
        } else {
            findings.push(missing_consumer(config));
        }
        streams(&session, config, &filters, dead_letters.as_deref()).await
    };
    match checks.await {
        Ok(more) => findings.extend(more),
        Err(Error::Unavailable(message)) => findings.push(Finding::unreachable(message, "")),
        Err(error @ Error::Denied(_)) => findings.push(Finding::failed("permissions", error.to_string(), "")),
        Err(error) => findings.push(Finding::failed("connection", error.to_string(), "")),
    }
    findings
}

pub(crate) fn missing_consumer(NatsConfig { stream, consumer, .. }: &NatsConfig) -> Finding {
    let found = format!("there is no stream {stream:?} with a consumer {consumer:?}");
    Finding::failed("consumer", found, "check the names, and create them or use `declare_stream`")
}

pub(crate) fn consumer(config: &NatsConfig, settings: &ConsumerConfig, policy: &Policy) -> Vec<Finding> {
    let ConsumerConfig { ack_policy, max_deliver, max_ack_pending, max_bytes, .. } = settings;
    let found = |text: &str| format!("the consumer {:?} {text}", config.queue);
    let refuse =
        |text| Finding::failed("consumer", found(text), "use another consumer, or recreate this one");
    let filters = settings.filters();
    let other_filter = format!("has the filter {filters:?} instead of the worker's");
    let kind = match () {
        () if !settings.deliver_subject.is_empty() => refuse("is a push consumer, not a pull consumer"),
        () if settings.headers_only => refuse("delivers only headers"),
        () if !settings.priority_groups.is_empty() => refuse("has priority groups, which are not supported"),
        () if config.filter.as_deref().is_some_and(|filter| filters != [filter]) => refuse(&other_filter),
        () if settings.inactive_threshold > 0 => {
            Finding::warning("consumer", found("is deleted when it is idle"), "remove its InactiveThreshold")
        }
        () => Finding::passed("consumer", found("is a durable pull consumer")),
    };

    let text = found(&format!("has the ack policy {ack_policy:?}"));
    if ack_policy != "explicit" {
        let fix = "that loses unfinished messages, so recreate it with the policy \"explicit\"";
        return vec![kind, Finding::failed("ack_policy", text, fix)];
    }
    let acks = Finding::passed("ack_policy", text);

    let text = found(&format!("redelivers after {:?}", settings.deadline()));
    let warn = |fix: String| Finding::warning("ack_wait", text.clone(), fix);
    let deadline = match (settings.deadline(), config.ack_wait) {
        (wait, _) if wait.as_millis() < 100 => Finding::failed("ack_wait", text, "raise AckWait or BackOff"),
        _ if !settings.backoff.is_empty() => warn("remove BackOff, which replaces AckWait".into()),
        (wait, Some(own)) if wait != own => warn(format!("set AckWait to {own:?}")),
        (wait, None) if wait.as_secs() < 5 => warn("set AckWait to at least 5s".into()),
        _ => Finding::passed("ack_wait", text),
    };

    let text = found(&format!("has MaxAckPending {max_ack_pending}, which all workers share"));
    let pending = match max_ack_pending {
        // 1 is deliberate: it is the only way to get a strict order.
        2..256 => Finding::warning("max_ack_pending", text, "raise it to at least 1000"),
        _ => Finding::passed("max_ack_pending", text),
    };

    let text = found(&format!("drops a message at MaxDeliver {max_deliver}, without a dead letter"));
    let fix =
        format!("set it to -1: a message can need {}, plus one for each restart", deliveries_needed(policy));
    let limit = match max_deliver {
        ..=0 => Finding::passed("delivery_limit", found("has no MaxDeliver")),
        // Even a graceful shutdown would lose the messages that have not started.
        1 => Finding::failed("delivery_limit", text, fix),
        _ => Finding::warning("delivery_limit", text, fix),
    };

    let text = found(&format!("stalls at a message that exceeds its max_bytes of {max_bytes}"));
    let size = Finding::warning("max_bytes", text, "remove that limit, or keep it above the largest message");
    [kind, acks, deadline, pending, limit].into_iter().chain((*max_bytes > 0).then_some(size)).collect()
}

/// Checks the consumed stream and the dead letters' stream. A worker does not need the permissions for this.
pub(crate) async fn streams(
    session: &Session,
    config: &NatsConfig,
    filters: &[&str],
    dead_letters: Option<&str>,
) -> Result<Vec<Finding>, Error> {
    let mut results = vec![("durability", durability(session, "durability", &config.stream).await)];
    if let Some(to) = dead_letters {
        let found = |text| format!("the dead-letter subject {to:?} {text}");
        let is_consumed = filters.iter().any(|filter| subject::matches(filter, to));
        let finding = async {
            Ok(Some(match session.stream_for(to).await? {
                Some(name) if name == config.stream && is_consumed => {
                    Finding::failed("dead_letters", found("is read by this consumer"), "choose another")
                }
                Some(name) => return durability(session, "dead_letters", &name).await,
                None if config.declares => Finding::passed("dead_letters", found("will get a stream")),
                None => Finding::warning("dead_letters", found("has no stream"), "create or declare one"),
            }))
        };
        results.push(("dead_letters", finding.await));
    }
    let tolerate = |(check, result)| match result {
        Err(error @ Error::Unavailable(_)) => Err(error),
        Err(error) => Ok(Some(Finding::unchecked(check, format!("can't inspect the stream: {error}"), ""))),
        finding => finding,
    };
    results.into_iter().map(tolerate).filter_map(Result::transpose).collect()
}

async fn durability(session: &Session, check: &'static str, stream: &str) -> Result<Option<Finding>, Error> {
    let found = |text| format!("the stream {stream:?} {text}");
    let Some(info) = session.stream(stream).await? else { return Ok(None) };
    let has = |field, value: Value| info.pointer(field) == Some(&value);
    let discards = has("/config/retention", "interest".into()) && has("/state/consumer_count", 0.into());
    Ok(Some(if discards && check == "dead_letters" {
        Finding::failed(check, found("discards dead letters, as it has no consumer"), "use limits retention")
    } else if has("/config/storage", "memory".into()) {
        Finding::warning(check, found("is in memory, so a restart loses its messages"), "use file storage")
    } else {
        Finding::passed(check, found("has file storage"))
    }))
}

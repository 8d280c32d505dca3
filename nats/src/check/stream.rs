//! Judges a stream's settings. Nothing here makes a request.

use std::time::Duration;

use einmal::check::Finding;

use super::FILTER;
use crate::client::api::ConsumerConfig;
use crate::client::declare::unmatched;
use crate::client::stream::{Stream, StreamConfig};

/// An ordinary outage or pause can outlast a shorter `MaxAge`.
const SHORT_AGE: Duration = Duration::from_hours(1);

pub(super) fn describe(stream: &Stream, text: &str) -> String {
    format!("the stream {:?} {text}", stream.config.name)
}

pub(super) fn storage(check: &'static str, stream: &Stream) -> Finding {
    let warn = |text, fix| Finding::warning(check, describe(stream, text), fix);
    if stream.config.storage == "memory" {
        warn("is in memory, so a restart loses its messages", "use file storage")
    } else if stream.config.persist_mode == "async" {
        warn("confirms messages before it writes them, so a crash loses some", "use the default persist_mode")
    } else {
        Finding::passed(check, describe(stream, "has file storage"))
    }
}

/// Returns `None` outside a cluster.
pub(super) fn replicas(check: &'static str, stream: &Stream, version: (u32, u32)) -> Option<Finding> {
    let warn = |text, fix| Finding::warning(check, describe(stream, text), fix);
    Some(match stream.config.num_replicas {
        _ if stream.cluster.name.is_empty() => return None,
        ..3 => warn(
            "has fewer than three replicas, so one failed server stops it or loses it",
            "use three replicas",
        ),
        _ if stream.cluster.replicas.iter().any(|replica| replica.offline) => {
            warn("has a replica that is offline", "restore or replace that server")
        }
        _ if version == (2, 10) => warn(
            "is replicated by NATS 2.10, which can skip redeliveries after a lost quorum",
            "upgrade to NATS 2.11 or later",
        ),
        count => Finding::passed(check, describe(stream, &format!("has {count} replicas"))),
    })
}

/// Reports a consumer whose position is less durable than its stream.
pub(super) fn consumer_state(queue: &str, consumer: &ConsumerConfig, stream: &Stream) -> Option<Finding> {
    let text = if consumer.mem_storage && stream.config.storage != "memory" {
        "is in memory, so a restart loses its position"
    } else if matches!(consumer.num_replicas, 1..3) && stream.config.num_replicas >= 3 {
        "has fewer than three replicas, so one failed server stops it"
    } else {
        return None;
    };
    let fix = "let it inherit the stream's storage and replicas";
    Some(Finding::warning("durability", format!("the consumer {queue:?} {text}"), fix))
}

/// `has_backlog` is whether matching messages remain from a time when the stream had other subjects.
pub(super) fn filters(stream: &Stream, filters: &[&str], has_backlog: bool) -> Finding {
    let fix = "correct the filter or the subjects";
    match filters.iter().find(|filter| stream.excludes(filter)) {
        _ if filters == [">"] => Finding::passed(FILTER, "the consumer has no filter"),
        Some(filter) if has_backlog || !filters.iter().all(|filter| stream.excludes(filter)) => {
            Finding::warning(FILTER, unmatched(filter, stream), fix)
        }
        Some(filter) => Finding::failed(FILTER, unmatched(filter, stream), fix),
        None if stream.subjects().is_none() && !has_backlog => Finding::unchecked(
            FILTER,
            describe(stream, "transforms its subjects, or takes them from other streams"),
            format!("make sure that they match the filter {filters:?}"),
        ),
        None => Finding::passed(FILTER, describe(stream, &format!("has subjects that match {filters:?}"))),
    }
}

pub(super) fn retention(stream: &Stream, outcomes: Duration) -> Finding {
    let pass = |text: &str| Finding::passed("retention", describe(stream, text));
    let time = match max_age(stream) {
        _ if stream.config.retention != "limits" => return pass("removes acknowledged messages"),
        Some(age) if age <= outcomes => {
            return pass(&format!("keeps messages for {}, and no longer than outcomes", in_units(age)));
        }
        Some(age) => format!("for {}", in_units(age)),
        None => "forever".to_owned(),
    };
    let text = format!(
        "can keep messages {time}, but their outcomes are retained for {}, so a recreated consumer stops at \
         older messages, or runs them again if that is confirmed",
        in_units(outcomes)
    );
    let fix = "give the worker's policy a longer retention, or the stream a shorter MaxAge";
    Finding::warning("retention", describe(stream, &text), fix)
}

pub(super) fn limits(stream: &Stream) -> Finding {
    let mut causes = discarding_limits(stream, SHORT_AGE);
    causes.extend(stream.config.allow_rollup_hdrs.then(|| "a publisher's Nats-Rollup".into()));
    causes.extend(stream.config.allow_msg_ttl.then(|| "a publisher's Nats-TTL".into()));
    if !causes.is_empty() {
        let text = format!("discards even unread messages because of {}", causes.join(" and "));
        let fix = "allow for your longest outage, or limit only its size, with the discard policy \"new\"";
        return Finding::warning("limits", describe(stream, &text), fix);
    }
    let time = max_age(stream).map_or_else(|| "indefinitely".into(), |age| format!("for {}", in_units(age)));
    Finding::passed("limits", describe(stream, &format!("keeps unread messages {time}")))
}

/// Names the limits at which the stream removes messages. `MaxAge` counts if it is below `min_age`.
pub(super) fn discarding_limits(stream: &Stream, min_age: Duration) -> Vec<String> {
    let StreamConfig { max_msgs, max_bytes, max_msgs_per_subject, discard_new_per_subject, .. } =
        stream.config;
    let discards_old = stream.config.discard != "new";
    let sizes = [
        ("MaxMsgs", max_msgs, discards_old),
        ("MaxBytes", max_bytes, discards_old),
        ("MaxMsgsPerSubject", max_msgs_per_subject, !discard_new_per_subject),
    ];
    let age = max_age(stream).filter(|age| *age < min_age).map(|age| format!("MaxAge {}", in_units(age)));
    let sizes = sizes.into_iter().filter(|(_, limit, discards)| *limit > 0 && *discards);
    sizes.map(|(name, limit, _)| format!("{name} {limit}")).chain(age).collect()
}

pub(super) fn features(stream: &Stream, reads_everything: bool) -> Option<Finding> {
    if stream.config.sealed {
        let found = describe(stream, "is sealed, so it gets no new messages");
        return Some(Finding::warning("stream", found, "read another stream"));
    }
    let found =
        describe(stream, "allows schedules, and a consumer of their subjects runs them before they are due");
    let fix = "filter on the target subjects, and use an ID other than Nats-Msg-Id, which the server removes";
    let finding = if reads_everything { Finding::warning } else { Finding::unchecked };
    stream.config.allow_msg_schedules.then(|| finding("stream", found, fix))
}

fn max_age(stream: &Stream) -> Option<Duration> {
    u64::try_from(stream.config.max_age).ok().filter(|age| *age > 0).map(Duration::from_nanos)
}

fn in_units(time: Duration) -> String {
    let seconds = time.as_secs();
    [(86_400, "d"), (3_600, "h"), (60, "min")]
        .into_iter()
        .find(|(unit, _)| seconds >= *unit && seconds.is_multiple_of(*unit))
        .map_or_else(|| format!("{time:?}"), |(unit, name)| format!("{}{name}", seconds / unit))
}

//! Finds the ways in which the cluster can lose a topic's messages before they are read.

use std::time::Duration;

use einmal::check::Finding;
use rdkafka::metadata::Metadata;

use crate::client::health::partitions::format_list;
use crate::client::topic_checks::{Settings, in_units, setting};

// The names of the checks.
pub(crate) const DELETION: &str = "deletion";
pub(crate) const REPLICATION: &str = "replication";

/// With a shorter retention, an ordinary outage loses messages.
const MIN_RETENTION: Duration = Duration::from_secs(3_600);
/// Dead letters wait for a person, who may be away for a weekend.
const MIN_DEAD_LETTER_RETENTION: Duration = Duration::from_secs(3 * 86_400);

/// Checks when the broker deletes messages, which it does whether or not they were read.
pub(crate) fn deletion(topic: &str, settings: Settings<'_>, has_dead_letters: bool) -> Vec<Finding> {
    let number = |name| setting(settings, name)?.trim().parse::<i64>().ok();
    let (Some(policy), Some(millis), Some(bytes)) =
        (setting(settings, "cleanup.policy"), number("retention.ms"), number("retention.bytes"))
    else {
        let found = format!("the settings that delete messages of topic {topic} could not be read");
        return vec![Finding::unchecked(
            DELETION,
            found,
            "review cleanup.policy, retention.ms and retention.bytes",
        )];
    };
    let mut findings = Vec::new();
    let mut warn = |found: &str, fix: &str| {
        findings.push(Finding::warning(DELETION, format!("topic {topic} {found}"), fix))
    };
    // A compacted dead-letter topic has its own finding.
    if policy.contains("compact") && !has_dead_letters {
        warn(
            "is compacted, so a consumer that lags gets only the newest message of each key. With the format \
             `Debezium`, a deletion of which only the tombstone remains becomes a dead letter",
            "set cleanup.policy=delete if every message must be handled, or min.compaction.lag.ms above the longest lag",
        );
    }
    // A negative value means no limit.
    let limit = |value: i64| u64::try_from(value).ok().filter(|_| policy.contains("delete"));
    if let Some(bytes) = limit(bytes) {
        warn(
            &format!("has retention.bytes, so a partition's backlog above {bytes} bytes is deleted unread"),
            "set it to -1, or alert on the lag",
        );
    }
    let min = if has_dead_letters { MIN_DEAD_LETTER_RETENTION } else { MIN_RETENTION };
    let time = limit(millis).map(Duration::from_millis);
    let found = time.map_or_else(
        || "deletes no message because of its age".to_owned(),
        |time| format!("deletes messages after {}, even if they are unread", in_units(time)),
    );
    if time.is_some_and(|time| time < min) {
        warn(&found, &format!("raise retention.ms to {} or more", in_units(min)));
    }
    if findings.is_empty() {
        findings.push(Finding::passed(DELETION, format!("topic {topic} {found}")));
    }
    findings
}

/// Checks that every partition has a leader, and that its messages survive the loss of a broker.
pub(crate) fn replication(topic: &str, settings: Settings<'_>, metadata: Option<&Metadata>) -> Vec<Finding> {
    let described = metadata.and_then(|all| all.topics().iter().find(|described| described.name() == topic));
    let partitions = described.map(|described| described.partitions()).unwrap_or_default();
    let replicas = partitions.iter().map(|partition| partition.replicas().len()).min();
    // A service that only speaks Kafka's protocol may list no replicas.
    let Some(replicas) = replicas.filter(|replicas| *replicas > 0) else {
        return vec![Finding::unchecked(
            REPLICATION,
            format!("the replicas of topic {topic} are unknown"),
            "",
        )];
    };
    let offline = partitions.iter().filter(|partition| partition.leader() < 0);
    let offline: Vec<_> = offline.map(|partition| partition.id()).collect();
    if !offline.is_empty() {
        let found = format!("topic {topic} has no leader for partition {}", format_list(&offline));
        return vec![Finding::failed(REPLICATION, found, "start the brokers that have its replicas")];
    }
    let min_in_sync =
        setting(settings, "min.insync.replicas").and_then(|text| text.trim().parse::<usize>().ok());
    let is_unclean = setting(settings, "unclean.leader.election.enable").map(|text| text == "true");
    let risks = [
        (
            replicas == 1 && metadata.is_some_and(|all| all.brokers().len() > 1),
            "has one replica, so its messages are lost with a single broker of the cluster",
            "raise its replication factor to 3",
        ),
        (
            replicas > 1 && min_in_sync == Some(1),
            "has min.insync.replicas=1, so a confirmed message may be on only one broker",
            "set it to 2, with three replicas",
        ),
        (
            partitions.iter().any(|partition| Some(partition.isr().len()) < min_in_sync),
            "has a partition with fewer in-sync replicas than min.insync.replicas, so publishing can be refused",
            "restore or add replicas, or lower the setting",
        ),
        (
            is_unclean == Some(true),
            "allows unclean leader elections, which lose confirmed messages and reuse their offsets. A consumer that \
             was stopped or reassigned meanwhile silently skips the new messages at those offsets",
            "set unclean.leader.election.enable=false. After such an election, stop the group, reset its offsets to \
             before the lost messages, and start it again. Within Einmal's retention, handled messages are duplicates",
        ),
    ];
    let risks = risks.into_iter().filter(|(applies, ..)| *applies);
    let mut findings: Vec<_> = risks
        .map(|(_, found, fix)| Finding::warning(REPLICATION, format!("topic {topic} {found}"), fix))
        .collect();
    if min_in_sync.is_none() || is_unclean.is_none() {
        findings.push(Finding::unchecked(
            REPLICATION,
            format!("the replication settings of topic {topic} could not be read"),
            "make sure that min.insync.replicas is at least 2, and that unclean leader election is off",
        ));
    } else if findings.is_empty() {
        let found = match replicas {
            1 => format!("topic {topic} is on the only broker, and depends on its disk"),
            _ => format!("topic {topic} has {replicas} replicas, and enough of them are in sync"),
        };
        findings.push(Finding::passed(REPLICATION, found));
    }
    findings
}

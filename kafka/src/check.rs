//! [`check`], which examines a cluster before a worker is deployed.

use std::time::Duration;

use einmal::check::{Finding, with_skipped};
use tokio_util::sync::CancellationToken;

use crate::client::access_checks::{self, CONNECTION, PERMISSIONS, TOPIC};
use crate::client::health::topics::is_pattern;
use crate::client::loss_checks::{DELETION, REPLICATION};
use crate::client::offset_checks::{self, OFFSETS};
use crate::client::topic_checks::{DEAD_LETTERS, RETENTION, TopicChecks};
use crate::client::topics::Expectations;
use crate::config::KafkaConfig;
use crate::dead_letter::DeadLetterTopic;

/// Checks the cluster for a worker that has these settings, retains outcomes for `retention`, and publishes its dead
/// letters to `dead_letters`. `einmal doctor` prints these findings.
///
/// It checks the login, the advertised addresses, the group's offsets, and the topics with their READ ACLs, retention,
/// replication and dead-letter topics. It does not join the group, commit, publish or create a topic, so it reports
/// the group's READ ACL and all WRITE ACLs as unchecked.
///
/// ```no_run
/// # async fn example(config: einmal_kafka::KafkaConfig) {
/// let retention = std::time::Duration::from_secs(8 * 86_400);
/// for finding in einmal_kafka::check(&config, retention, None).await {
///     println!("{:?}: {finding}", finding.severity);
/// }
/// # }
/// ```
pub async fn check(
    config: &KafkaConfig,
    retention: Duration,
    dead_letters: Option<DeadLetterTopic>,
) -> Vec<Finding> {
    let has_dead_letters = dead_letters.is_some();
    let mut checks = vec![CONNECTION, TOPIC, PERMISSIONS, OFFSETS, RETENTION, DELETION, REPLICATION];
    checks.extend(has_dead_letters.then_some(DEAD_LETTERS));
    let mut findings = with_skipped(examine(config, retention, dead_letters).await, &checks);
    findings.extend(offset_checks::reset_policy(config));
    findings.push(Finding::unchecked(
        "group",
        "only joining the group shows whether it accepts the worker",
        "make sure that the user has a READ ACL on the group, and that the broker and the other members accept the \
         worker's protocol, assignment strategy and session timeout",
    ));
    findings.extend(has_dead_letters.then(|| {
        let found = "only publishing shows whether this user may write dead letters";
        Finding::unchecked(PERMISSIONS, found, "make sure that it has a WRITE ACL on each dead-letter topic")
    }));
    findings.push(Finding::unchecked(
        "producers",
        "the broker does not show the producers' settings",
        "make sure that they use acks=all, and that the worker is built with zstd if they or the topic use that codec",
    ));
    findings
}

async fn examine(
    config: &KafkaConfig,
    retention: Duration,
    dead_letters: Option<DeadLetterTopic>,
) -> Vec<Finding> {
    if let Some(Err(error)) = dead_letters.as_ref().map(|topic| topic.check(config.topics())) {
        return vec![Finding::failed(DEAD_LETTERS, error.to_string(), "")];
    }
    let failed = |reason: String| vec![Finding::failed(CONNECTION, reason, "")];
    let config = match config.with_fetched_credentials().await {
        Ok(config) => config,
        Err(reason) => return failed(reason),
    };
    let checking = tokio::task::spawn_blocking(move || {
        let mut findings = Vec::new();
        let Some(existing) = access_checks::run(&config, dead_letters.as_ref(), &mut findings) else {
            return findings;
        };
        // A missing topic has been reported, but its dead-letter topic can still be checked.
        let missing: Vec<_> = config
            .topics()
            .iter()
            .filter(|topic| !is_pattern(topic) && !existing.contains(topic))
            .cloned()
            .collect();
        let topics = [existing.as_slice(), &missing].concat();
        TopicChecks::new(&config, Expectations { outcome_retention: retention, dead_letters }).run(
            &topics,
            &CancellationToken::new(),
            &mut |topic, finding| {
                if !missing.iter().any(|name| name == topic) {
                    findings.push(finding);
                }
            },
        );
        findings
    });
    checking.await.unwrap_or_else(|error| failed(error.to_string()))
}

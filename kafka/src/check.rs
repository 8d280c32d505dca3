//! [`check`], which examines a cluster before a worker is deployed.

use std::time::Duration;

use einmal::check::Finding;

use crate::client::access_checks::{self, CONNECTION};
use crate::client::health::topics::is_pattern;
use crate::client::topic_checks::TopicChecks;
use crate::client::topics::Expectations;
use crate::config::KafkaConfig;
use crate::dead_letter::DeadLetterTopic;

/// Checks the cluster for a worker that has these settings, retains outcomes for `retention`, and publishes its dead
/// letters to `dead_letters`. `einmal doctor` prints these findings.
///
/// It checks the login, the topics and their READ ACLs, their retention, and the dead-letter topics. It does not join
/// the group, commit, publish or create a topic, so it can't test the group's READ ACL or any WRITE ACL.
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
    if let Some(Err(error)) = dead_letters.as_ref().map(|topic| topic.check(config.topics())) {
        return vec![Finding::failed("dead_letters", error.to_string(), "")];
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

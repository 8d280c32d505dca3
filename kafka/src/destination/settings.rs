//! The settings of a destination's producers.

use std::time::Duration;

use einmal::InvalidSetting;
use rdkafka::ClientConfig;
use rdkafka::types::RDKafkaType;

use super::KafkaDestinationBuilder;
use crate::client::producer::{TIMEOUTS, idempotent_producer_config, is_unset_or};
use crate::config::check::{self, TOPIC_NAME_RULE, is_valid_topic_name, millis, within};
use crate::config::{credentials, tidy};

/// The client finds what has timed out up to a second late.
const TIMEOUT_DETECTION_DELAY: Duration = Duration::from_millis(1250);
const LINGER: [&str; 2] = ["linger.ms", "queue.buffering.max.ms"];

pub(super) struct Settings {
    pub(super) batched: ClientConfig,
    pub(super) unbatched: ClientConfig,
    pub(super) unbatched_deadline: Duration,
}

impl Settings {
    pub(super) fn new(builder: &KafkaDestinationBuilder) -> Result<Self, InvalidSetting> {
        let KafkaDestinationBuilder { client, topic, tls, password, policy } = builder;
        policy.check()?;
        within("time_limit", &policy.time_limit, Duration::from_secs(2)..=Duration::from_secs(600))?;
        if !is_valid_topic_name(topic) {
            return Err(InvalidSetting::new("topic", format!("must be a name {TOPIC_NAME_RULE}, not {topic:?}")));
        }
        let mut client = client.clone();
        tidy(&mut client)?;
        credentials::set(&mut client, tls, password.as_ref())?;
        check::brokers(&client)?;
        reject_incompatible(&client)?;

        let mut batched = idempotent_producer_config(&client)?;
        for (field, default) in [
            ("partitioner", "murmur2_random"),
            ("allow.auto.create.topics", "false"),
            // Else a missing topic is waited for beyond the time limit, and never named.
            ("topic.metadata.propagation.max.ms", "0"),
        ] {
            batched.set(field, client.get(field).unwrap_or(default));
        }
        check::metadata_refresh(&mut batched);
        let timeout = timeout(&client, policy.time_limit)?;
        for field in LINGER {
            if client
                .get(field)
                .and_then(|millis| millis.parse::<f64>().ok())
                .is_some_and(|millis| millis >= timeout.as_secs_f64() * 1e3)
            {
                let problem = format!(
                    "must be below {timeout:?}, in which a record is to be delivered: lower it, or raise the policy's time_limit"
                );
                return Err(InvalidSetting::new(field, problem));
            }
        }
        batched.set("delivery.timeout.ms", timeout.as_millis().to_string());
        check::accepted_by_client(&batched, RDKafkaType::RD_KAFKA_PRODUCER)?;

        let mut unbatched = batched.clone();
        for field in LINGER.into_iter().chain(["message.send.max.retries"]) {
            unbatched.remove(field);
        }
        unbatched.set("batch.num.messages", "1").set("linger.ms", "0");
        // An idempotent one would start its sequence anew at each refusal. This one repeats nothing instead.
        unbatched.set("enable.idempotence", "false").set("retries", "0");
        unbatched.set("delivery.timeout.ms", (timeout / 2).as_millis().to_string());
        Ok(Self { batched, unbatched, unbatched_deadline: timeout / 2 })
    }
}

fn reject_incompatible(client: &ClientConfig) -> Result<(), InvalidSetting> {
    if client.get("transactional.id").is_some() {
        return Err(InvalidSetting::new(
            "transactional.id",
            "must be left out: a relay begins no transaction",
        ));
    }
    for (field, problem) in [
        ("delivery.report.only.error", "must be false or left out: each confirmation is waited for"),
        ("enable.gapless.guarantee", "must be false or left out: one refused record would end the producer"),
    ] {
        if !is_unset_or(client, field, &["false", "f", "0"]) {
            return Err(InvalidSetting::new(field, problem));
        }
    }
    Ok(())
}

/// A longer one that is set may be meant for the dead letters of a consumer with the same settings.
fn timeout(client: &ClientConfig, time_limit: Duration) -> Result<Duration, InvalidSetting> {
    let mut timeout = time_limit.saturating_sub(TIMEOUT_DETECTION_DELAY).max(time_limit / 2);
    for field in TIMEOUTS {
        let set = millis(client, field, 0)?;
        if !set.is_zero() {
            within(field, &set, Duration::from_secs(1)..=Duration::MAX)?;
            timeout = timeout.min(set);
        }
    }
    Ok(timeout)
}

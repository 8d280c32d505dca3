//! Validation of the consumer's settings, and the defaults that Einmal gives librdkafka.

use std::fmt::Debug;
use std::ops::RangeInclusive;
use std::time::Duration;

use einmal::__private::log_early;
use einmal::InvalidSetting;
use rdkafka::ClientConfig;
use rdkafka::client::Client;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::KafkaError as ClientError;
use rdkafka::types::RDKafkaType;

use super::Limits;
use crate::client::context::LogContext;

const SECOND: Duration = Duration::from_secs(1);

pub(super) fn limits(limits: &Limits) -> Result<(), InvalidSetting> {
    let millis = Duration::from_millis;
    within("close", &limits.close, SECOND..=SECOND * 600)?;
    within("commit_every", &limits.commit_every, millis(10)..=SECOND * 60)?;
    within("commit_failure_timeout", &limits.commit_failure_timeout, SECOND..=SECOND * 3_600)?;
    within("queue messages", &limits.queue_len, 1..=100_000)?;
    within("queue bytes", &limits.queue_bytes, 1 << 10..=1 << 30)?;
    within("pause_after", &limits.pause_after, Duration::ZERO..=SECOND * 10)?;
    within("max_span", &limits.max_span, 1..=10_000_000)
}

pub(crate) fn within<T: PartialOrd + Debug>(
    field: &'static str,
    value: &T,
    allowed: RangeInclusive<T>,
) -> Result<(), InvalidSetting> {
    InvalidSetting::unless_within(field, value, allowed)
}

/// Returns whether `name` is a legal Kafka topic name.
pub(crate) fn is_valid_topic_name(name: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    !["", ".", ".."].contains(&name) && name.len() <= 249 && name.chars().all(allowed)
}

/// Describes the rule of [`is_valid_topic_name`] in error messages.
pub(crate) const TOPIC_NAME_RULE: &str = "of 1 to 249 ASCII alphanumerics, dots, underscores and dashes";

pub(super) fn topics(topics: &[String]) -> Result<(), InvalidSetting> {
    let is_pattern = |topic: &str| topic.starts_with('^') && !topic.contains('\0');
    match topics.iter().find(|topic| !is_valid_topic_name(topic) && !is_pattern(topic)) {
        Some(topic) => {
            let problem =
                format!("must be names {TOPIC_NAME_RULE}, or patterns that begin with ^, not {topic:?}");
            Err(InvalidSetting::new("topics", problem))
        }
        None if topics.is_empty() => Err(InvalidSetting::new("topics", "must name at least one topic")),
        None => Ok(()),
    }
}

/// The settings from which a client gets its bootstrap brokers.
const BROKER_SETTINGS: [&str; 3] = ["bootstrap.servers", "metadata.broker.list", "test.mock.num.brokers"];

/// Requires a bootstrap broker. Without one, the client would wait forever without reporting an error.
pub(crate) fn brokers(client: &ClientConfig) -> Result<(), InvalidSetting> {
    let names_any = |list: &str| list.split(',').any(|broker| !broker.trim().is_empty());
    match BROKER_SETTINGS.iter().any(|field| client.get(field).is_some_and(names_any)) {
        true => Ok(()),
        false => Err(InvalidSetting::new("bootstrap.servers", "must name at least one broker, as host:port")),
    }
}

pub(super) fn group(client: &ClientConfig) -> Result<String, InvalidSetting> {
    match client.get("group.id") {
        // A name with surrounding whitespace would select another group than intended, and differ from the scope.
        Some(group) if group.trim().len() < group.len() && !group.trim().is_empty() => {
            Err(InvalidSetting::new("group.id", format!("must have no space around it, not {group:?}")))
        }
        Some(group) if !group.trim().is_empty() => Ok(group.to_owned()),
        _ => Err(InvalidSetting::new(
            "group.id",
            "must be set: the group's offsets record which messages are settled",
        )),
    }
}

fn is_off(value: &str) -> bool {
    ["false", "f", "0"].contains(&value.to_ascii_lowercase().as_str())
}

/// Turns off the settings that would commit unsettled offsets, and `enable.partition.eof`. A setting that the user
/// turned on is rejected instead of overridden, because the user expects it to take effect.
pub(super) fn force_safe_settings(client: &mut ClientConfig) -> Result<(), InvalidSetting> {
    for field in ["enable.auto.commit", "auto.commit.enable", "enable.auto.offset.store"] {
        if client.get(field).is_some_and(|value| !is_off(value)) {
            let problem = "must be false or left out: it would commit messages before they are settled";
            return Err(InvalidSetting::new(field, problem));
        }
    }
    if client.get("enable.partition.eof").is_some_and(|value| !is_off(value)) {
        let problem = "must be false or left out: the end of a partition would be reported as a client error";
        return Err(InvalidSetting::new("enable.partition.eof", problem));
    }
    client.set("enable.partition.eof", "false");
    // This is an alias of `enable.auto.commit` for clients without a group.
    client.remove("auto.commit.enable");
    client.set("enable.auto.commit", "false").set("enable.auto.offset.store", "false");
    Ok(())
}

pub(super) fn apply_defaults(client: &mut ClientConfig) {
    for (field, value) in [
        // librdkafka's default, `latest`, skips the messages that a new partition received before it was discovered.
        ("auto.offset.reset", "earliest"),
        ("isolation.level", "read_committed"),
        // Without this, corrupt data is delivered as a message, or consumption stops without an error.
        ("check.crcs", "true"),
        ("queued.max.messages.kbytes", "16384"),
        ("queued.min.messages", "1000"),
        // With librdkafka's default, a partition whose small prefetch queue was full is fetched only once a second.
        ("fetch.queue.backoff.ms", "10"),
        ("allow.auto.create.topics", "false"),
    ] {
        if client.get(field).is_none() {
            client.set(field, value);
        }
    }
    set_metadata_refresh_default(client);
    // Health and lag depend on the statistics. At 0, the client's own default, there are none.
    let is_too_rare =
        |value: &str| value.trim().parse().is_ok_and(|millis: u64| !(1..=5000).contains(&millis));
    if client.get("statistics.interval.ms").is_none_or(is_too_rare) {
        client.set("statistics.interval.ms", "5000");
    }
    // rdkafka's default is the current level of the `log` crate, which a program that uses `tracing` does not set.
    if (client.log_level as u8) < RDKafkaLogLevel::Warning as u8 {
        client.set_log_level(RDKafkaLogLevel::Warning);
    }
    if resets_to_end(client) {
        log_early!(
            WARN;
            "auto.offset.reset is latest: messages that arrive while the group has no valid offset, or in a new \
             partition before it is discovered, are skipped and never handled"
        );
    }
}

/// Makes the client find added partitions within 30 seconds instead of five minutes, unless the user set an interval.
pub(crate) fn set_metadata_refresh_default(client: &mut ClientConfig) {
    const INTERVAL: &str = "topic.metadata.refresh.interval.ms";
    const MAX_AGE: &str = "metadata.max.age.ms";
    if client.get(INTERVAL).is_none() {
        client.set(INTERVAL, "30000");
        // librdkafka would shorten this to three intervals, and forget its metadata during a short outage.
        if client.get(MAX_AGE).is_none() {
            client.set(MAX_AGE, "900000");
        }
    }
}

pub(super) fn resets_to_end(client: &ClientConfig) -> bool {
    let reset = client.get("auto.offset.reset").unwrap_or_default();
    ["latest", "largest", "end"].iter().any(|end| reset.eq_ignore_ascii_case(end))
}

/// Rejects a mix of cooperative and eager assignment strategies.
pub(super) fn strategy(client: &ClientConfig) -> Result<(), InvalidSetting> {
    const FIELD: &str = "partition.assignment.strategy";
    let names = client.get(FIELD).unwrap_or_default().split(',').map(str::trim);
    let (cooperative, eager): (Vec<_>, Vec<_>) =
        names.filter(|name| !name.is_empty()).partition(|name| name.starts_with("cooperative"));
    if cooperative.is_empty() || eager.is_empty() {
        return Ok(());
    }
    Err(InvalidSetting::new(
        FIELD,
        "must not mix cooperative and eager strategies. To change a group from one to the other, stop all of \
         its members first",
    ))
}

/// Has librdkafka validate the settings. It checks their combination only when a client is created, so this creates
/// one.
pub(crate) fn accepted_by_client(client: &ClientConfig, kind: RDKafkaType) -> Result<(), InvalidSetting> {
    let rejected = |problem: String| Err(InvalidSetting::new("client", problem));
    let mut trial = client.clone();
    // The trial client must not connect to any broker.
    for field in BROKER_SETTINGS.into_iter().chain(["debug"]) {
        trial.remove(field);
    }
    trial.set_log_level(RDKafkaLogLevel::Emerg);
    let created = client
        .create_native_config()
        .and_then(|_| trial.create_native_config())
        .and_then(|settings| Client::new(&trial, settings, kind, LogContext));
    match created {
        // The client's error text contains the value, which may be a secret.
        Err(ClientError::ClientConfig(_, _, field, _)) => rejected(format!(
            "has the setting `{field}`, which librdkafka rejects: unknown name or invalid value"
        )),
        Err(ClientError::ClientCreation(reason)) => {
            rejected(format!("must be accepted by the Kafka client: {reason}"))
        }
        // Any other error is not caused by the settings.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Parses the setting `field` as milliseconds. `default` applies if it is not set.
pub(crate) fn millis(
    client: &ClientConfig,
    field: &'static str,
    default: u64,
) -> Result<Duration, InvalidSetting> {
    match client.get(field).map(|value| value.trim().parse()) {
        None => Ok(Duration::from_millis(default)),
        Some(Ok(millis)) => Ok(Duration::from_millis(millis)),
        Some(Err(_)) => Err(InvalidSetting::new(field, "must be a whole number of milliseconds")),
    }
}

/// Returns the settings for a client of the same cluster that joins no group.
pub(crate) fn without_group(client: &ClientConfig) -> ClientConfig {
    let mut config = client.clone();
    for field in CONSUMER_SETTINGS {
        config.remove(field);
    }
    config
}

/// The settings that apply only to a consumer. A client without a group would log a warning for each.
const CONSUMER_SETTINGS: [&str; 26] = [
    "allow.auto.create.topics",
    "auto.commit.interval.ms",
    "auto.offset.reset",
    "check.crcs",
    "enable.auto.commit",
    "enable.auto.offset.store",
    "enable.partition.eof",
    "fetch.error.backoff.ms",
    "fetch.max.bytes",
    "fetch.message.max.bytes",
    "fetch.min.bytes",
    "fetch.queue.backoff.ms",
    "fetch.wait.max.ms",
    "group.id",
    "group.instance.id",
    "group.protocol",
    "group.remote.assignor",
    "heartbeat.interval.ms",
    "isolation.level",
    "max.partition.fetch.bytes",
    "max.poll.interval.ms",
    "partition.assignment.strategy",
    "queued.max.messages.kbytes",
    "queued.min.messages",
    "session.timeout.ms",
    "statistics.interval.ms",
];

#[cfg(test)]
mod tests {
    use super::super::KafkaConfig;
    use super::*;

    fn build(settings: &[(&str, &str)]) -> Result<KafkaConfig, InvalidSetting> {
        let mut client = ClientConfig::new();
        client.set("group.id", "g").set("bootstrap.servers", "localhost:9092");
        for (field, value) in settings {
            client.set(*field, *value);
        }
        KafkaConfig::builder(client).topics(["t"]).build()
    }

    fn rejected(settings: &[(&str, &str)]) -> &'static str {
        build(settings).unwrap_err().field()
    }

    #[test]
    fn auto_commit_settings_are_rejected_and_forced_off() {
        for value in ["true", "True", "1", "t", "yes"] {
            assert_eq!(rejected(&[("enable.auto.commit", value)]), "enable.auto.commit");
            assert_eq!(rejected(&[("auto.commit.enable", value)]), "auto.commit.enable");
            assert_eq!(rejected(&[("enable.auto.offset.store", value)]), "enable.auto.offset.store");
            assert_eq!(rejected(&[("enable.partition.eof", value)]), "enable.partition.eof");
        }
        let config = build(&[("enable.auto.commit", "FALSE"), ("enable.partition.eof", "0")]).unwrap();
        for field in ["enable.auto.commit", "enable.auto.offset.store", "enable.partition.eof"] {
            assert_eq!(config.client.get(field), Some("false"));
        }
    }

    #[test]
    fn defaults_are_safe_and_can_be_changed() {
        let config = build(&[("auto.offset.reset", "latest"), ("queued.min.messages", "7")]).unwrap();
        assert_eq!(config.client.get("auto.offset.reset"), Some("latest"));
        assert_eq!(config.client.get("queued.min.messages"), Some("7"));
        let config = build(&[]).unwrap();
        assert_eq!(config.client.get("auto.offset.reset"), Some("earliest"));
        assert_eq!(config.client.get("isolation.level"), Some("read_committed"));
        assert_eq!(config.client.get("check.crcs"), Some("true"));
        assert_eq!(config.client.get("queued.max.messages.kbytes"), Some("16384"));
        assert_eq!(config.client.get("fetch.queue.backoff.ms"), Some("10"));
        assert_eq!(config.client.get("allow.auto.create.topics"), Some("false"));
        assert!(config.client.create_native_config().is_ok(), "librdkafka must accept the defaults");
        assert!(
            config.client.log_level as u8 >= RDKafkaLogLevel::Warning as u8,
            "{:?}",
            config.client.log_level
        );
        for (value, to_end) in [("latest", true), ("LATEST", true), ("End", true), ("earliest", false)] {
            assert_eq!(build(&[("auto.offset.reset", value)]).unwrap().resets_to_end(), to_end, "{value}");
        }
    }

    #[test]
    fn unknown_setting_is_named_without_its_value() {
        for (field, value) in [("sasl.passwort", "hunter2"), ("fetch.min.bytes", "hunter2")] {
            let error = build(&[(field, value)]).unwrap_err();
            assert_eq!(error.field(), "client");
            let shown = format!("{error} {error:?}");
            assert!(shown.contains(field) && !shown.contains("hunter2"), "{shown}");
        }
    }

    /// librdkafka reports these errors only when a client is created, and by then the worker would be running.
    #[test]
    fn invalid_combination_of_settings_fails_the_build() {
        for (field, value, expected) in [
            ("partition.assignment.strategy", "nonsense", "nonsense"),
            ("receive.message.max.bytes", "1000", "receive.message.max.bytes"),
        ] {
            let error = build(&[(field, value)]).unwrap_err();
            assert!(error.field() == "client" && error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn invalid_or_contradictory_setting_is_named_in_the_error() {
        assert_eq!(
            KafkaConfig::builder(ClientConfig::new()).topics(["t"]).build().unwrap_err().field(),
            "group.id"
        );
        assert_eq!(rejected(&[("group.id", " ")]), "group.id");
        assert_eq!(rejected(&[("group.id", " g")]), "group.id");
        for invalid in [" ", ",", " , "] {
            assert_eq!(rejected(&[("bootstrap.servers", invalid)]), "bootstrap.servers");
        }
        let strategy = "partition.assignment.strategy";
        assert_eq!(rejected(&[(strategy, "cooperative-sticky, range")]), strategy);
        assert!(build(&[(strategy, "range,roundrobin")]).is_ok());
        assert!(build(&[(strategy, "cooperative-sticky")]).is_ok());
        assert_eq!(rejected(&[("session.timeout.ms", "soon")]), "session.timeout.ms");
        assert!(build(&[("group.instance.id", "replica-1")]).is_ok());

        let mut client = ClientConfig::new();
        client.set("group.id", "g");
        let invalid = KafkaConfig::builder(client.clone()).topics(["t"]).build().unwrap_err();
        assert_eq!(invalid.field(), "bootstrap.servers");
        client.set("metadata.broker.list", "localhost:9092");
        let builder = || KafkaConfig::builder(client.clone()).topics(["t"]);
        assert_eq!(KafkaConfig::builder(client.clone()).build().unwrap_err().field(), "topics");
        for invalid in ["", ".", "a b", "a/b", "a,b", "é", &"a".repeat(250)] {
            let named = KafkaConfig::builder(client.clone()).topics([invalid]);
            assert_eq!(named.build().unwrap_err().field(), "topics", "{invalid}");
        }
        assert_eq!(builder().queue(0, 1 << 20).build().unwrap_err().field(), "queue messages");
        assert_eq!(builder().max_span(0).build().unwrap_err().field(), "max_span");
        assert_eq!(builder().close(Duration::ZERO).build().unwrap_err().field(), "close");
        let config = builder().build().unwrap();
        assert!(config.check_time_limit(Duration::from_secs(300)).is_ok());
        let error = config.check_time_limit(Duration::from_secs(590)).unwrap_err();
        assert!(error.to_string().contains("max.poll.interval.ms of 600s"), "{error}");
    }
}

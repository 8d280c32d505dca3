use std::error::Error;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::time::Duration;

use einmal::worker::{Ack, Adapter, HealthCell, Member, Source, Summary, WorkerError};
use einmal::{DeadLetters, InvalidSetting};
use einmal_kafka::rdkafka::ClientConfig;
use einmal_kafka::{
    DeadLetterTopic, KafkaAck, KafkaBuildError, KafkaConfig, KafkaConfigBuilder, KafkaConsumer,
    KafkaDeadLetters, KafkaError, KafkaErrorKind, KafkaSource, KafkaWorker, KafkaWorkerBuilder,
    KafkaWorkerError, names,
};

use super::{With, has};

pub fn kafka() {
    let _: fn(ClientConfig) -> KafkaConfigBuilder = KafkaConfig::builder;
    let _: fn(&KafkaConfig) -> &str = KafkaConfig::group;
    let _: fn(&KafkaConfig) -> &[String] = KafkaConfig::topics;
    let _: fn(&KafkaConfig, Duration) -> Result<(), InvalidSetting> = KafkaConfig::check_max_run;
    has!(KafkaConfig: Clone, Debug, Send, Sync, Unpin, Adapter);

    let _: With<KafkaConfigBuilder, [&'static str; 1]> = KafkaConfigBuilder::topics;
    let _: With<KafkaConfigBuilder, Duration> = KafkaConfigBuilder::drain;
    let _: With<KafkaConfigBuilder, Duration> = KafkaConfigBuilder::close;
    let _: With<KafkaConfigBuilder, Duration> = KafkaConfigBuilder::commit_every;
    let _: With<KafkaConfigBuilder, Duration> = KafkaConfigBuilder::commit_trouble_after;
    let _: fn(KafkaConfigBuilder, usize, usize) -> KafkaConfigBuilder = KafkaConfigBuilder::queue;
    let _: With<KafkaConfigBuilder, Duration> = KafkaConfigBuilder::pause_after;
    let _: With<KafkaConfigBuilder, usize> = KafkaConfigBuilder::max_span;
    let _: fn(KafkaConfigBuilder) -> Result<KafkaConfig, InvalidSetting> = KafkaConfigBuilder::build;
    has!(KafkaConfigBuilder: Clone, Debug, Send, Sync, Unpin);

    let _: fn(&KafkaConfig, HealthCell) -> Result<(KafkaSource, KafkaConsumer), KafkaError> =
        KafkaConsumer::start;
    let _: fn(&KafkaConsumer) = KafkaConsumer::stop_intake;
    has!(KafkaConsumer: Debug, Send, Sync, Unpin, Member);

    let _: fn(String) -> DeadLetterTopic = DeadLetterTopic::Suffix;
    let _: fn(String) -> DeadLetterTopic = DeadLetterTopic::Fixed;
    has!(DeadLetterTopic: Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&ClientConfig, DeadLetterTopic) -> Result<KafkaDeadLetters, KafkaError> = KafkaDeadLetters::new;
    has!(KafkaDeadLetters: Debug, Send, Sync, Unpin, std::panic::RefUnwindSafe, DeadLetters);

    let _: fn(&KafkaError) -> KafkaErrorKind = KafkaError::kind;
    let _: fn(&KafkaError) -> bool = KafkaError::is_retryable;
    has!(KafkaError: Debug, Display, Error, Send, Sync, Unpin);

    let _: [KafkaErrorKind; 5] = [
        KafkaErrorKind::Setup,
        KafkaErrorKind::Fatal,
        KafkaErrorKind::Damaged,
        KafkaErrorKind::Panicked,
        KafkaErrorKind::NotClosed,
    ];
    has!(KafkaErrorKind: Copy, Clone, Debug, PartialEq, Eq, Hash, Send, Sync, Unpin);

    has!(KafkaAck: Debug, Send, Sync, Unpin, Ack);

    has!(KafkaSource: Debug, Send, Sync, Unpin, Source);

    let _: fn(InvalidSetting) -> KafkaBuildError = KafkaBuildError::Setting;
    let _: fn(KafkaError) -> KafkaBuildError = KafkaBuildError::Kafka;
    let _: fn(InvalidSetting) -> KafkaBuildError = From::from;
    let _: fn(KafkaError) -> KafkaBuildError = From::from;
    has!(KafkaBuildError: Debug, Display, Error, Send, Sync, Unpin);

    let _: fn(KafkaConfig) -> KafkaWorkerBuilder = KafkaWorker::builder;
    let _: fn(&KafkaWorker) -> &HealthCell = KafkaWorker::health;
    let _: fn(&KafkaWorker) -> Summary = KafkaWorker::summary;
    has!(KafkaWorker: Debug, Send, Sync, Unpin);

    let _: fn(KafkaError) -> KafkaWorkerError = KafkaWorkerError::Kafka;
    let _: fn(WorkerError) -> KafkaWorkerError = KafkaWorkerError::Worker;
    let _: fn(KafkaError) -> KafkaWorkerError = From::from;
    let _: fn(WorkerError) -> KafkaWorkerError = From::from;
    has!(KafkaWorkerError: Debug, Display, Error, Send, Sync, Unpin);

    assert_eq!(names::ASSIGNED, "einmal_kafka_assigned_partitions");
    assert_eq!(names::COMMITS, "einmal_kafka_commits_total");
    assert_eq!(names::REBALANCES, "einmal_kafka_rebalances_total");
    assert_eq!(names::CLIENT_ERRORS, "einmal_kafka_client_errors_total");
    assert_eq!(names::OFFSET_RESETS, "einmal_kafka_offset_resets_total");
    assert_eq!(names::UNREADABLE, "einmal_kafka_unreadable_total");
    assert_eq!(names::STALE_SETTLES, "einmal_kafka_stale_settles_total");
    assert_eq!(names::UNOWNED, "einmal_kafka_unowned_total");
}

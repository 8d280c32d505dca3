use std::error::Error;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::time::Duration;

use einmal::worker::{Ack, Adapter, HealthCell, Member, Source, Summary, WorkerError};
use einmal::{DeadLetters, Delivery, InvalidSetting};
use einmal_amqp::lapin::{BasicProperties, message};
use einmal_amqp::{
    AmqpAck, AmqpConfig, AmqpConfigBuilder, AmqpConsumer, AmqpDeadLetters, AmqpError, AmqpErrorKind,
    AmqpMessage, AmqpSource, AmqpWorker, AmqpWorkerBuilder, AmqpWorkerError, DeadLetterQueue, Delays,
    OrderKey, Queues, Tls, names,
};

use super::{With, has};

pub fn amqp() {
    let _: fn(&'static str, &'static str) -> AmqpConfigBuilder = AmqpConfig::builder;
    let _: fn(&AmqpConfig) -> &str = AmqpConfig::queue;
    let _: fn(&AmqpConfig, Duration) -> Result<(), InvalidSetting> = AmqpConfig::check_max_run;
    has!(AmqpConfig: Clone, Debug, Send, Sync, Unpin, Adapter);

    let _: With<AmqpConfigBuilder, u16> = AmqpConfigBuilder::prefetch;
    let _: With<AmqpConfigBuilder, &'static str> = AmqpConfigBuilder::connection_name;
    let _: With<AmqpConfigBuilder, Duration> = AmqpConfigBuilder::connect_timeout;
    let _: With<AmqpConfigBuilder, Duration> = AmqpConfigBuilder::close;
    let _: With<AmqpConfigBuilder, Duration> = AmqpConfigBuilder::consumer_timeout;
    let _: With<AmqpConfigBuilder, Queues> = AmqpConfigBuilder::declare;
    let _: With<AmqpConfigBuilder, Delays> = AmqpConfigBuilder::delays;
    let _: With<AmqpConfigBuilder, OrderKey> = AmqpConfigBuilder::order_key;
    let _: With<AmqpConfigBuilder, bool> = AmqpConfigBuilder::replies;
    let _: With<AmqpConfigBuilder, Tls> = AmqpConfigBuilder::tls;
    let _: fn(AmqpConfigBuilder) -> Result<AmqpConfig, InvalidSetting> = AmqpConfigBuilder::build;
    has!(AmqpConfigBuilder: Clone, Debug, Send, Sync, Unpin);

    let _: fn(String) -> OrderKey = OrderKey::Header;
    let _: [OrderKey; 1] = [OrderKey::RoutingKey];
    has!(OrderKey: Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&AmqpConfig, HealthCell) -> (AmqpSource, AmqpConsumer) = AmqpConsumer::start;
    let _: fn(&AmqpConsumer) = AmqpConsumer::stop_intake;
    has!(AmqpConsumer: Debug, Send, Sync, Unpin, Member);

    let _: fn(&AmqpConfig, DeadLetterQueue) -> Result<AmqpDeadLetters, InvalidSetting> = AmqpDeadLetters::new;
    has!(AmqpDeadLetters: Debug, Send, Sync, Unpin, DeadLetters);

    let _: fn(String) -> DeadLetterQueue = DeadLetterQueue::Suffix;
    let _: fn(String) -> DeadLetterQueue = DeadLetterQueue::Fixed;
    has!(DeadLetterQueue: Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&AmqpError) -> AmqpErrorKind = AmqpError::kind;
    let _: fn(&AmqpError) -> bool = AmqpError::is_retryable;
    has!(AmqpError: Debug, Display, Error, Send, Sync, Unpin);

    let _: [AmqpErrorKind; 4] =
        [AmqpErrorKind::Queues, AmqpErrorKind::Broker, AmqpErrorKind::Panicked, AmqpErrorKind::NotClosed];
    has!(AmqpErrorKind: Copy, Clone, Debug, PartialEq, Eq, Hash, Send, Sync, Unpin);

    let _: fn(&AmqpMessage) -> &String = |it| &it.exchange;
    let _: fn(&AmqpMessage) -> &String = |it| &it.routing_key;
    let _: fn(&AmqpMessage) -> &bool = |it| &it.redelivered;
    let _: fn(&AmqpMessage) -> &BasicProperties = |it| &it.properties;
    has!(AmqpMessage: Clone, Debug, PartialEq, Send, Sync, Unpin);

    let _: fn(&'static str, &mut message::Delivery) -> Delivery = einmal_amqp::delivery_of;

    let _: fn([Duration; 1]) -> Delays = Delays::new;
    let _: fn(Duration, Duration) -> Delays = Delays::by_the_broker;
    has!(Delays: Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn() -> Queues = Queues::quorum;
    let _: fn() -> Queues = Queues::classic;
    let _: fn(Queues) -> Queues = Queues::single_active_consumer;
    has!(Queues: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    has!(AmqpAck: Debug, Send, Sync, Unpin, Ack);

    has!(AmqpSource: Debug, Send, Sync, Unpin, Source);

    let _: With<Tls, &'static str> = Tls::trust;
    let _: fn(Tls, &'static str, &'static str) -> Tls = Tls::identity;
    has!(Tls: Clone, Debug, Default, Send, Sync, Unpin);

    let _: fn(AmqpConfig) -> AmqpWorkerBuilder = AmqpWorker::builder;
    let _: fn(&AmqpWorker) -> &HealthCell = AmqpWorker::health;
    let _: fn(&AmqpWorker) -> Summary = AmqpWorker::summary;
    has!(AmqpWorker: Debug, Send, Sync, Unpin);

    let _: fn(AmqpError) -> AmqpWorkerError = AmqpWorkerError::Amqp;
    let _: fn(WorkerError) -> AmqpWorkerError = AmqpWorkerError::Worker;
    let _: fn(AmqpError) -> AmqpWorkerError = From::from;
    let _: fn(WorkerError) -> AmqpWorkerError = From::from;
    has!(AmqpWorkerError: Debug, Display, Error, Send, Sync, Unpin);

    assert_eq!(names::CONSUMING, "einmal_amqp_consuming");
    assert_eq!(names::RECONNECTS, "einmal_amqp_reconnects_total");
    assert_eq!(names::ACKS, "einmal_amqp_acks_total");
    assert_eq!(names::STALE_SETTLES, "einmal_amqp_stale_settles_total");
    assert_eq!(names::READY, "einmal_amqp_queue_ready");
    assert_eq!(names::REPLIES, "einmal_amqp_replies_total");
    assert_eq!(names::RETURNS, "einmal_amqp_returns_total");
    assert_eq!(names::UNREADABLE, "einmal_amqp_unreadable_total");
}

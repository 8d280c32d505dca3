//! The five brokers, each with one topic or queue on a real server.

use std::sync::atomic::{AtomicUsize, Ordering};

use einmal_amqp::Queues;
use einmal_services::mosquitto;
use einmal_tests::amqp::Queue;
use einmal_tests::kafka::{CustomRecord, Topic};
use lapin::BasicProperties;
use serde_json::Value;

use super::application::key_of;
use super::sources::Source;
use crate::pull::servers::{Broker as _, ElasticMq, NatsServer};

pub(super) enum Server {
    Kafka(Topic),
    RabbitMq(Queue),
    Nats(NatsServer, String),
    Sqs(ElasticMq, String),
    Mqtt(mosquitto::Server),
}

pub(super) struct Broker {
    pub(super) server: Server,
    published: AtomicUsize,
}

impl Broker {
    /// Returns `None` if the test is skipped.
    pub(super) async fn start(source: Source) -> Option<Self> {
        let server = match source {
            // In a single partition, all keys are neighbours.
            Source::Kafka => Server::Kafka(Topic::for_test("operating", 1, &[]).await.unwrap()?),
            Source::RabbitMq => {
                Server::RabbitMq(Queue::for_test("operating", Queues::quorum()).await.unwrap()?)
            }
            Source::Nats => {
                let nats = NatsServer::start().await?;
                let stream = nats.queue_with("", std::iter::empty()).await;
                Server::Nats(nats, stream)
            }
            Source::Sqs => {
                let sqs = ElasticMq::start().await?;
                let queue = sqs.queue_with("", std::iter::empty()).await;
                Server::Sqs(sqs, queue)
            }
            Source::Mqtt => Server::Mqtt(
                mosquitto::Server::start(&mosquitto::program_or_skip()?, "log_type all").unwrap(),
            ),
            _ => panic!("{source:?} has no server"),
        };
        Some(Self { server, published: AtomicUsize::new(0) })
    }

    pub(super) async fn publish(&self, messages: &[Value]) {
        self.published.fetch_add(messages.len(), Ordering::Relaxed);
        let bodies: Vec<_> = messages.iter().map(Value::to_string).collect();
        match &self.server {
            Server::Kafka(topic) => {
                let records = messages.iter().zip(&bodies).map(|(message, body)| CustomRecord {
                    key: Some(key_of(message).as_bytes()),
                    payload: Some(body.as_bytes()),
                    ..CustomRecord::default()
                });
                topic.send(&Vec::from_iter(records)).unwrap();
            }
            Server::RabbitMq(queue) => {
                for body in bodies {
                    queue.send(body.into(), BasicProperties::default().with_delivery_mode(2)).await.unwrap();
                }
            }
            Server::Nats(nats, stream) => nats.publish(stream, bodies).await,
            Server::Sqs(sqs, queue) => sqs.publish(queue, bodies).await,
            Server::Mqtt(mosquitto) => {
                for (message, body) in messages.iter().zip(bodies) {
                    mosquitto.publish(&format!("shop/{}", key_of(message)), [body], &[]).unwrap();
                }
            }
        }
    }

    /// Counts the messages that are not acknowledged. RabbitMQ leaves out those that a consumer holds.
    pub(super) async fn unsettled(&self) -> usize {
        let published = self.published.load(Ordering::Relaxed);
        match &self.server {
            Server::Kafka(topic) => published - topic.committed().unwrap()[0],
            Server::RabbitMq(queue) => queue.count(&queue.name).await.unwrap().try_into().unwrap(),
            Server::Nats(nats, stream) => nats.count(stream).await,
            Server::Sqs(sqs, queue) => sqs.count(queue).await,
            Server::Mqtt(mosquitto) => {
                published.saturating_sub(mosquitto.log().matches("Received PUBACK").count())
            }
        }
    }
}

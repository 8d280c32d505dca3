//! The sources. Each message has the key that its source gives it, such as a record key, a subject or a group.

use axum::body::Body;
use einmal::{DedupStore, Delivery, Position};
use einmal_amqp::Queues;
use einmal_app::nats::async_nats::{self, jetstream};
use einmal_app::webhook::{Provider, Verified, WebhookReceiver};
use einmal_app::{
    Consumer, IntoHandler, Job, Jobs, Kafka, Mqtt, Nats, Processor, RabbitMq, Service, ServiceHandle, Source,
    Sqs,
};
use einmal_services::{mosquitto, nats, sqs};
use einmal_tests::amqp::Queue;
use einmal_tests::kafka::{CustomRecord, Topic};
use futures_util::future::try_join_all;
use lapin::BasicProperties;
use tower::ServiceExt;

use super::application::Message;
use crate::common::{TIMEOUT, until};

const SCOPE: &str = "ledger";
const EXCHANGE: &str = "amq.topic";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SourceKind {
    Kafka,
    RabbitMq,
    Nats,
    SqsFifo,
    Mqtt,
    OwnLoop,
    Accept,
    Jobs,
}

pub(super) enum Input {
    Kafka(Topic),
    RabbitMq(Queue),
    Nats(nats::Server, jetstream::Context),
    SqsFifo(sqs::Queue),
    Mqtt(mosquitto::Server),
    /// This and the jobs are set when they are added to a service.
    OwnLoop(Option<Processor>),
    Accept,
    Jobs(Option<Jobs>),
}

impl Input {
    /// Returns `None` if the test is skipped.
    pub(super) async fn start(kind: SourceKind) -> Option<Self> {
        Some(match kind {
            // In a single partition, all keys are neighbours.
            SourceKind::Kafka => Self::Kafka(Topic::for_test("promise", 1, &[]).await.unwrap()?),
            SourceKind::RabbitMq => {
                let queue = Queue::for_test("promise", Queues::quorum()).await.unwrap()?;
                let (name, pattern) = (queue.name.as_str().into(), format!("{}.*", queue.name).into());
                let bind = queue.channel().queue_bind(
                    name,
                    EXCHANGE.into(),
                    pattern,
                    Default::default(),
                    Default::default(),
                );
                bind.await.unwrap();
                Self::RabbitMq(queue)
            }
            SourceKind::Nats => {
                let server = nats::Server::start(&nats::program_or_skip()?, "").unwrap();
                let mut context = jetstream::new(async_nats::connect(server.address()).await.unwrap());
                context.set_timeout(TIMEOUT);
                let stream =
                    jetstream::stream::Config { subjects: vec!["entries.*".into()], .."entries".into() };
                context.create_stream(stream).await.unwrap();
                Self::Nats(server, context)
            }
            SourceKind::SqsFifo => Self::SqsFifo(sqs::Queue::for_test("promise", true).await?),
            SourceKind::Mqtt => {
                Self::Mqtt(mosquitto::Server::start(&mosquitto::program_or_skip()?, "log_type all").unwrap())
            }
            SourceKind::OwnLoop => Self::OwnLoop(None),
            SourceKind::Accept => Self::Accept,
            SourceKind::Jobs => Self::Jobs(None),
        })
    }

    pub(super) fn add_to<S: DedupStore + Clone>(
        &mut self,
        service: Service<S>,
        store: &S,
        handler: impl IntoHandler<S>,
    ) -> Service<S> {
        fn ordered<K: Source>(consumer: Consumer<K>) -> Consumer<K> {
            consumer.id_at("/id").order_by_key()
        }
        match self {
            Self::Kafka(topic) => service
                .consume(ordered(Kafka::new(&topic.brokers).subscribe(&topic.name, &topic.name)), handler),
            Self::RabbitMq(queue) => {
                service.consume(ordered(RabbitMq::new(&queue.address).subscribe(&queue.name, SCOPE)), handler)
            }
            Self::Nats(server, _) => {
                service.consume(ordered(Nats::new(server.address()).subscribe("entries", SCOPE)), handler)
            }
            Self::SqsFifo(queue) => {
                // A longer poll would only delay the shutdown.
                let consumer = Sqs::new(queue.client.clone()).subscribe(&queue.url, SCOPE);
                let consumer =
                    consumer.configure_client(|config| config.wait_time(std::time::Duration::from_secs(1)));
                service.consume(ordered(consumer), handler)
            }
            Self::Mqtt(server) => {
                service.consume(ordered(Mqtt::new(server.address()).subscribe("entries/#", SCOPE)), handler)
            }
            Self::OwnLoop(slot) => {
                let (consumer, processor) = Consumer::from_loop(SCOPE);
                *slot = Some(processor);
                service.consume(ordered(consumer), handler)
            }
            Self::Accept => {
                let provider = Provider::custom("shop", |webhook| {
                    webhook.header("x-signature")?;
                    Ok(Verified::Event(webhook.id_at("/id")))
                });
                service.accept_webhook(
                    "/entries",
                    WebhookReceiver::builder(provider, SCOPE).ordering_key_at("/key"),
                    handler,
                )
            }
            Self::Jobs(slot) => {
                let jobs = slot.insert(Jobs::builder(store.clone(), SCOPE).build().unwrap());
                service.consume(Consumer::jobs(jobs), handler)
            }
        }
    }

    /// Returns when the source has all `messages`, without waiting for any handler.
    pub(super) async fn publish(&self, service: &ServiceHandle, messages: &[Message]) {
        let bodies = Vec::from_iter(messages.iter().map(|message| message.payload().to_string()));
        let keyed = messages.iter().map(|message| message.key.as_str()).zip(&bodies);
        match self {
            Self::Kafka(topic) => {
                let records = keyed.map(|(key, body)| CustomRecord {
                    key: Some(key.as_bytes()),
                    payload: Some(body.as_bytes()),
                    ..CustomRecord::default()
                });
                topic.send(&Vec::from_iter(records)).unwrap();
            }
            Self::RabbitMq(queue) => {
                let mut confirmations = Vec::new();
                for (key, body) in keyed {
                    let (route, properties) =
                        (format!("{}.{key}", queue.name), BasicProperties::default().with_delivery_mode(2));
                    let sent = queue.channel().basic_publish(
                        EXCHANGE.into(),
                        route.into(),
                        Default::default(),
                        body.as_bytes(),
                        properties,
                    );
                    confirmations.push(sent.await.unwrap());
                }
                assert!(
                    try_join_all(confirmations)
                        .await
                        .unwrap()
                        .iter()
                        .all(|confirmation| confirmation.is_ack())
                );
            }
            Self::Nats(_, context) => {
                for (key, body) in keyed {
                    context
                        .publish(format!("entries.{key}"), body.clone().into())
                        .await
                        .unwrap()
                        .await
                        .unwrap();
                }
            }
            Self::SqsFifo(queue) => {
                queue.publish(keyed.map(|(key, body)| (String::new(), key.to_owned(), body.clone()))).await
            }
            Self::Mqtt(server) => {
                until("the subscription", || server.log().contains("Sending SUBACK")).await;
                // Each call starts a program, so the messages are grouped by their topics.
                let mut keyed = Vec::from_iter(keyed);
                keyed.sort_by_key(|(key, _)| (key.starts_with("Healthy"), *key));
                for topic in keyed.chunk_by(|(key, _), (next, _)| key == next) {
                    server
                        .publish(&format!("entries/{}", topic[0].0), topic.iter().map(|(_, body)| body), &[])
                        .unwrap();
                }
            }
            Self::OwnLoop(processor) => {
                for (offset, (key, body)) in (0..).zip(keyed) {
                    let delivery =
                        Delivery::new(Position::in_log("entries", 0, offset), Some(body.clone().into()));
                    tokio::spawn(
                        processor.as_ref().unwrap().process(delivery.with_key(Some(key.to_owned().into()))),
                    );
                }
            }
            Self::Accept => {
                let routes: axum::Router = service.routes();
                for body in &bodies {
                    let request = http::Request::post("/entries").header("x-signature", "1");
                    let response = routes.clone().oneshot(request.body(Body::from(body.clone())).unwrap());
                    assert!(response.await.unwrap().status().is_success());
                }
            }
            Self::Jobs(jobs) => {
                let all = messages
                    .iter()
                    .zip(bodies)
                    .map(|(message, body)| Job::new(message.id(), body).ordering_key(&message.key));
                jobs.as_ref().unwrap().enqueue_all(all).await.unwrap();
            }
        }
    }
}

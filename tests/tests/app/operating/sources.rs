//! Every way in which a message reaches a handler, configured as the manual shows it.

use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::Body;
use axum::routing::post;
use einmal::format::JsonArray;
use einmal::jobs::JobLetters;
use einmal::{Delivery, Fingerprint, FingerprintPolicy, Position};
use einmal_app::api::Api;
use einmal_app::webhook::{Provider, Verified, WebhookReceiver, WebhookReceiverBuilder};
use einmal_app::{Consumer, DurableRetries, Job, Jobs, Kafka, Mqtt, RabbitMq, Service, amqp, handler, kafka};
use einmal_test_support::ledger::Ledger;
use einmal_testkit::manual_source;
use rdkafka::message::{OwnedMessage, Timestamp};
use serde_json::Value;
use tower::ServiceExt;

use super::application::{key_of, on_message, on_request};
use super::deployment::Deployment;
use super::senders::Offer;
use super::servers::Server;
use crate::pull::servers::Broker as _;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Source {
    Kafka,
    RabbitMq,
    Nats,
    Sqs,
    Mqtt,
    /// The user's own loop, with the messages of rdkafka.
    KafkaLoop,
    /// The user's own loop, with lapin's messages of a work queue, which all have the same routing key.
    RabbitLoop,
    /// A webhook in wait mode.
    Wait,
    /// A webhook in accept mode.
    Accept,
    Route,
    Jobs,
    /// A custom source, which stands for any broker where the adapter plays no part.
    Broker,
}

impl Source {
    pub(super) const fn has_server(self) -> bool {
        matches!(self, Self::Kafka | Self::RabbitMq | Self::Nats | Self::Sqs | Self::Mqtt)
    }

    /// Returns whether the program asks for order, so that a dead letter holds its key.
    pub(super) const fn asks_for_order(self) -> bool {
        matches!(self, Self::Kafka | Self::Accept | Self::Jobs)
    }

    pub(super) const fn orders_by_key(self) -> bool {
        matches!(self, Self::Kafka | Self::Mqtt | Self::KafkaLoop | Self::Accept | Self::Jobs)
    }
}

/// What passes the messages to a process.
pub(super) enum Feed {
    Server,
    Loop(Offer),
    Producer(Offer),
    HttpInOrder,
    HttpConcurrently,
}

impl Deployment {
    /// Adds the source and its handler to `service`.
    pub(super) fn add_source(&self, service: Service<Ledger>) -> (Service<Ledger>, Feed) {
        if let Some(broker) = &self.broker {
            return (self.subscribe(service, &broker.server), Feed::Server);
        }
        let book = handler(on_message).with_state(self.application.clone());
        match self.source {
            Source::KafkaLoop | Source::RabbitLoop => {
                let (consumer, processor) = Consumer::from_loop(self.name);
                let consumer = consumer.durable_retries(DurableRetries::default());
                // By default, the messages of a queue would all wait for each other.
                let consumer =
                    if self.source == Source::RabbitLoop { consumer.unordered() } else { consumer };
                let convert = if self.source == Source::KafkaLoop { kafka_record } else { amqp_message };
                let process: Offer = Arc::new(move |offset, message| {
                    let call = processor.process(convert(offset, &message));
                    Box::pin(async { call.await.is_ok() })
                });
                (self.consume(service, consumer), Feed::Loop(process))
            }
            Source::Wait => (service.webhook("/orders", self.receiver(), book), Feed::HttpConcurrently),
            Source::Accept => {
                let receiver = self.receiver().ordering_key_at("/key");
                (service.accept_webhook("/orders", receiver, book), Feed::HttpInOrder)
            }
            Source::Route => {
                let routes = Router::new().route("/orders", post(on_request));
                let api = Api::new(routes.with_state(self.application.clone())).unscoped();
                (service.api_in_tx(api), Feed::HttpConcurrently)
            }
            Source::Jobs => {
                let dlq = self.dlq();
                let consumer = Consumer::jobs(&self.jobs()).configure(|builder| builder.dead_letters(dlq));
                (service.consume(consumer, book), Feed::Producer(self.enqueue()))
            }
            _ => {
                let (broker, source) = manual_source();
                let broker = Mutex::new(broker);
                let push: Offer = Arc::new(move |offset, message| {
                    let position = Position::in_log("shop", 0, offset.try_into().unwrap());
                    broker.lock().unwrap().push(Delivery::new(position, Some(message.to_string().into())));
                    Box::pin(async { true })
                });
                (self.consume(service, Consumer::from_source(source, self.name)), Feed::Producer(push))
            }
        }
    }

    fn subscribe(&self, service: Service<Ledger>, server: &Server) -> Service<Ledger> {
        match server {
            Server::Kafka(topic) => {
                let consumer = Kafka::new(&topic.brokers).subscribe(&topic.name, &topic.name);
                self.consume(service, consumer.scope(self.name).order_by_key())
            }
            Server::RabbitMq(queue) => {
                self.consume(service, RabbitMq::new(&queue.address).subscribe(&queue.name, self.name))
            }
            Server::Nats(nats, stream) => self.consume(service, nats.consumer(stream).scope(self.name)),
            Server::Sqs(sqs, queue) => self.consume(service, sqs.consumer(queue).scope(self.name)),
            Server::Mqtt(mosquitto) => {
                let (consumer, dlq) =
                    (Mqtt::new(mosquitto.address()).subscribe("shop/#", self.name), self.dlq());
                self.consume(service, consumer.configure(|builder| builder.dead_letters(dlq)))
            }
        }
    }

    fn consume<K: einmal_app::Source>(
        &self,
        service: Service<Ledger>,
        consumer: Consumer<K>,
    ) -> Service<Ledger> {
        let consumer = consumer.id_at(self.id_at).fingerprint(self.fingerprint());
        // An incident can end with the deploy of another ID setting.
        let value = einmal_test_support::confirmation::confirmation_on(
            &*self.clock.shared(),
            "id-rule",
            self.scope().as_str(),
        );
        let consumer = consumer.configure(|builder| builder.accept(value));
        let consumer = if self.splits_arrays { consumer.format(JsonArray::at("/events")) } else { consumer };
        let consumer = if self.orders_by_field { consumer.order_by_field("/key") } else { consumer };
        service.consume(consumer, handler(on_message).with_state(self.application.clone()))
    }

    fn receiver(&self) -> WebhookReceiverBuilder {
        let id_at = self.id_at;
        let provider = Provider::custom("shop", move |webhook| {
            webhook.header("x-signature")?;
            Ok(Verified::Event(webhook.id_at(id_at)))
        });
        let mut receiver = WebhookReceiver::builder(provider, self.name).fingerprint(self.fingerprint());
        if self.splits_arrays {
            receiver = receiver.format(JsonArray::at("/events"));
        }
        self.external_dlq.clone().into_iter().fold(receiver, WebhookReceiverBuilder::dead_letters)
    }

    fn fingerprint(&self) -> FingerprintPolicy {
        match self.has_custom_fingerprint {
            true => FingerprintPolicy::custom(0, |delivery| Some(delivery.payload()?.to_ascii_uppercase())),
            false => FingerprintPolicy::Message,
        }
    }

    fn dlq(&self) -> Option<JobLetters> {
        Some(self.external_dlq.clone().map_or(JobLetters::Store, |dlq| JobLetters::To(Arc::new(dlq))))
    }

    pub(super) fn jobs(&self) -> Jobs {
        Jobs::builder(self.connection.clone(), self.name).clock(self.clock.shared()).build().unwrap()
    }

    fn enqueue(&self) -> Offer {
        let (jobs, has_custom_fingerprint) = (self.jobs(), self.has_custom_fingerprint);
        Arc::new(move |_, message| {
            let mut job = Job::json(message["id"].as_str().unwrap(), &message).unwrap();
            job = message["key"].as_str().into_iter().fold(job, Job::ordering_key);
            if has_custom_fingerprint {
                job = job.compared_by(Some(Fingerprint::custom(0, message.to_string().as_bytes())));
            }
            let jobs = jobs.clone();
            Box::pin(async move { jobs.enqueue(job).await.is_ok() })
        })
    }
}

fn kafka_record(offset: usize, message: &Value) -> Delivery {
    let (payload, key) = (Some(message.to_string().into()), Some(key_of(message).into()));
    let offset = offset.try_into().unwrap();
    kafka::delivery_of(&OwnedMessage::new(
        payload,
        key,
        "shop".into(),
        Timestamp::NotAvailable,
        0,
        offset,
        None,
    ))
}

fn amqp_message(tag: usize, message: &Value) -> Delivery {
    let (tag, body) = (tag.try_into().unwrap(), message.to_string().into());
    amqp::delivery_of("shop", &mut lapin::message::Delivery::mock(tag, "".into(), "shop".into(), false, body))
}

/// Posts to the mounted routes without a socket, which a paused clock would not wait for.
pub(super) fn post_to(routes: Router) -> Offer {
    Arc::new(move |_, message| {
        let request = http::Request::post("/orders")
            .header("content-type", "application/json")
            .header("x-signature", "1")
            .header("idempotency-key", message["id"].as_str().unwrap_or_default());
        let response = routes.clone().oneshot(request.body(Body::from(message.to_string())).unwrap());
        Box::pin(async { response.await.unwrap().status().is_success() })
    })
}

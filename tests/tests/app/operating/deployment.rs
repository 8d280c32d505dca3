//! One service with one source of any kind, on a clock that speeds up while a test waits.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::format::JsonArray;
use einmal::jobs::JobLetters;
use einmal::operator::{
    Actor, DeadLetterInfo, Decided, Decision, Filter, Operator, RedriveOptions, Selection,
};
use einmal::{
    Context, DedupKey, DedupStore, Delivery, Failure, Fingerprint, FingerprintPolicy, MemoryConfig,
    MemoryStore, MessageId, Position, Scope,
};
use einmal_app::webhook::{Provider, Verified, WebhookReceiver};
use einmal_app::{Consumer, DurableRetries, Job, Jobs, Mqtt, Plain, Service};
use einmal_services::mosquitto::{Server, program_or_skip};
use einmal_services::wait::until_yielding;
use einmal_testkit::{ManualClock, MemoryDeadLetters, SourceController, manual_source};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::common::{Running, TIMEOUT, get, listener, response, until};

pub(super) const SECOND: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Source {
    Broker,
    Mqtt,
    Jobs,
    Webhook,
}

/// What the handler does.
#[derive(Clone, Copy)]
pub(super) enum Handling {
    Succeed,
    Reject,
    Fail,
    Postpone,
}

enum Producer {
    Broker(SourceController),
    Mqtt,
    Jobs(Jobs),
    Webhook(SocketAddr),
}

/// A changed setting takes effect at the next [`deploy`](Self::deploy).
pub(super) struct Deployment {
    source: Source,
    pub(super) name: &'static str,
    pub(super) id_at: &'static str,
    pub(super) has_custom_fingerprint: bool,
    pub(super) splits_arrays: bool,
    pub(super) external_dlq: Option<MemoryDeadLetters>,
    pub(super) operator: Operator,
    clock: ManualClock,
    store: Arc<dyn DedupStore>,
    handling: Arc<Mutex<Handling>>,
    effects: Arc<Mutex<Vec<String>>>,
    mosquitto: Option<Server>,
    running: Option<(Running, Producer, SocketAddr)>,
    sent: usize,
}

pub(super) fn ada() -> Actor {
    Actor::new("ada", "")
}

impl Deployment {
    pub(super) fn new(source: Source) -> Option<Self> {
        let mosquitto = match source {
            Source::Mqtt => Some(Server::start(&program_or_skip()?, "log_type all").unwrap()),
            _ => None,
        };
        let clock = ManualClock::new();
        let (store, ticking) = (MemoryStore::new(MemoryConfig::default(), clock.shared()), clock.clone());
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(TICK).await;
                ticking.advance(TICK);
            }
        });
        Some(Self {
            source,
            name: "orders",
            id_at: "/id",
            has_custom_fingerprint: false,
            splits_arrays: false,
            external_dlq: None,
            operator: Operator::new(store.clone()).with_clock(clock.shared()),
            clock,
            store: Arc::new(store),
            handling: Arc::new(Mutex::new(Handling::Succeed)),
            effects: Arc::default(),
            mosquitto,
            running: None,
            sent: 0,
        })
    }

    pub(super) fn set_store(&mut self, store: impl DedupStore + Clone) {
        self.operator = Operator::new(store.clone());
        self.store = Arc::new(store);
    }

    fn fingerprint(&self) -> FingerprintPolicy {
        match self.has_custom_fingerprint {
            true => FingerprintPolicy::custom(0, |delivery| Some(delivery.payload()?.to_ascii_uppercase())),
            false => FingerprintPolicy::Message,
        }
    }

    fn configure<K: einmal_app::Source>(&self, consumer: Consumer<K>) -> Consumer<K> {
        let consumer = consumer.id_at(self.id_at).fingerprint(self.fingerprint());
        if self.splits_arrays { consumer.format(JsonArray::at("/events")) } else { consumer }
    }

    pub(super) async fn stop(&mut self) {
        if let Some((running, _producer, _)) = self.running.take() {
            running.stop().await.unwrap();
        }
    }

    pub(super) async fn deploy(&mut self) {
        self.stop().await;
        let (handling, effects) = (Arc::clone(&self.handling), Arc::clone(&self.effects));
        let handler = Plain(move |context: Context| {
            std::future::ready(match *handling.lock().unwrap() {
                Handling::Reject => Err(Failure::reject("no rate")),
                Handling::Fail => Err(Failure::retry("no rate")),
                Handling::Postpone => Err(Failure::retry_after(200 * SECOND)),
                Handling::Succeed => {
                    let message: Value = context.json().unwrap();
                    effects.lock().unwrap().push(message["item"].as_str().unwrap().to_owned());
                    Ok(())
                }
            })
        });
        let ((ops, ops_address), id_at) = (listener(), self.id_at);
        let service = Service::builder(self.store.clone()).clock(self.clock.shared()).serve_ops(ops);
        let dlq = self.external_dlq.clone().map_or(JobLetters::Store, |dlq| JobLetters::To(Arc::new(dlq)));
        let (service, producer) = match self.source {
            Source::Broker => {
                let (broker, source) = manual_source();
                let consumer = self.configure(Consumer::from_source(source, self.name));
                // This is the default on a durable store.
                let consumer = consumer.durable_retries(DurableRetries::default());
                (service.consume(consumer, handler), Producer::Broker(broker))
            }
            Source::Mqtt => {
                let mqtt = Mqtt::new(self.mosquitto.as_ref().unwrap().address());
                let consumer = self.configure(mqtt.subscribe("shop/#", self.name));
                let consumer = consumer.configure(|builder| builder.dead_letters(Some(dlq)));
                (service.consume(consumer, handler), Producer::Mqtt)
            }
            Source::Jobs => {
                let jobs = Jobs::builder(self.store.clone(), self.name).clock(self.clock.shared());
                let jobs = jobs.build().unwrap();
                let consumer = Consumer::jobs(&jobs).configure(|builder| builder.dead_letters(Some(dlq)));
                (service.consume(consumer, handler), Producer::Jobs(jobs))
            }
            Source::Webhook => {
                let provider = Provider::custom("shop", move |webhook| {
                    webhook.header("x-signature")?;
                    Ok(Verified::Event(webhook.id_at(id_at)))
                });
                let mut receiver = WebhookReceiver::builder(provider, self.name)
                    .clock(self.clock.shared())
                    .fingerprint(self.fingerprint());
                if self.splits_arrays {
                    receiver = receiver.format(JsonArray::at("/events"));
                }
                if let Some(dlq) = self.external_dlq.clone() {
                    receiver = receiver.dead_letters(dlq);
                }
                let (server, address) = listener();
                let service = service.accept_webhook("/hook", receiver, handler);
                (service.serve(server, axum::Router::new()), Producer::Webhook(address))
            }
        };
        self.running = Some((Running::start(service), producer, ops_address));
        if let Some(mosquitto) = &self.mosquitto {
            let line = format!("Sending SUBACK to {}", self.name);
            until("the subscription", || mosquitto.log().contains(&line)).await;
        }
    }

    pub(super) fn set(&self, handling: Handling) {
        *self.handling.lock().unwrap() = handling;
    }

    /// Returns when the source has acknowledged `message`, and the worker has had time to run it.
    pub(super) async fn send_json(&mut self, message: Value) {
        let body = message.to_string();
        self.sent += 1;
        match &mut self.running.as_mut().unwrap().1 {
            Producer::Broker(broker) => {
                let position = Position::in_log("shop", 0, self.sent.try_into().unwrap());
                broker.push(Delivery::new(position, Some(body.into())));
            }
            Producer::Mqtt => {
                let mosquitto = self.mosquitto.as_ref().unwrap();
                mosquitto
                    .publish(&format!("shop/{}", message["item"].as_str().unwrap()), [body], &[])
                    .unwrap();
                until("the ack", || mosquitto.log().matches("Received PUBACK").count() >= self.sent).await;
            }
            Producer::Jobs(jobs) => {
                let mut job = Job::json(message["id"].as_str().unwrap(), &message).unwrap();
                if self.has_custom_fingerprint {
                    job = job.compared_by(Some(Fingerprint::custom(0, body.as_bytes())));
                }
                jobs.enqueue(job).await.unwrap();
            }
            Producer::Webhook(address) => {
                let mut stream = TcpStream::connect(*address).await.unwrap();
                let head = "POST /hook HTTP/1.1\r\nHost: shop\r\nX-Signature: 1\r\nConnection: close";
                let request = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
                stream.write_all(request.as_bytes()).await.unwrap();
                assert_eq!(response(stream).await.0, 200);
            }
        }
        self.pass(3).await;
    }

    pub(super) async fn send(&mut self, handling: Handling, id: &str, item: &str) {
        self.set(handling);
        self.send_json(json!({"id": id, "item": item, "shop": "north"})).await;
    }

    /// Lets simulated time pass. The service runs on the test's thread, and its store is in memory.
    pub(super) async fn pass(&self, seconds: u32) {
        for _ in 0..seconds * 10 {
            self.clock.advance(SECOND / 10);
            for _ in 0..20 {
                tokio::task::yield_now().await;
            }
        }
    }

    pub(super) fn scope(&self) -> Scope {
        let prefix = match self.source {
            Source::Broker | Source::Mqtt => "",
            Source::Jobs => "jobs:",
            Source::Webhook => "webhook:shop/",
        };
        Scope::stored(&format!("{prefix}{}", self.name)).unwrap()
    }

    pub(super) fn key(&self, id: &str) -> DedupKey {
        DedupKey::new(self.scope(), MessageId::new(id).unwrap())
    }

    /// Finds the queue by its scope, as the command does.
    pub(super) async fn queue(&self) -> String {
        let mut queues = self.operator.overview().await.unwrap().queues.into_iter();
        queues.find(|queue| queue.belongs_to(&self.scope())).unwrap().name
    }

    pub(super) fn jobs(&self) -> &Jobs {
        let Some((_, Producer::Jobs(jobs), _)) = &self.running else { panic!("this is no job queue") };
        jobs
    }

    pub(super) async fn decide(&self, id: &str, decision: Decision) {
        assert_eq!(self.operator.decide(&self.key(id), decision, &ada()).await.unwrap(), Decided::Done);
    }

    /// Removes the record even if its message waits, as `einmal forget` did up to version 0.1.4.
    pub(super) async fn remove_record(&self, id: &str) {
        let _ = self.store.forget(&self.key(id)).await.unwrap();
    }

    pub(super) fn effects(&self) -> Vec<String> {
        let mut effects = self.effects.lock().unwrap().clone();
        effects.sort();
        effects
    }

    pub(super) async fn health(&self) -> String {
        get(self.running.as_ref().unwrap().2, "/ready").await.1
    }

    pub(super) async fn dead_letters(&self) -> Vec<DeadLetterInfo> {
        self.operator.dead_letters(&Filter::default(), 100).await.unwrap()
    }

    pub(super) async fn select(&self, archived: bool) -> Selection {
        self.operator.select(&Filter { archived, ..Filter::default() }).await.unwrap()
    }

    /// Redrives all dead letters to a fixed handler. Returns how many ran, were removed without a run, and stayed.
    pub(super) async fn redrive(&self, as_id: Option<&str>) -> [u32; 3] {
        self.set(Handling::Succeed);
        let as_id = as_id.map(|id| MessageId::new(id).unwrap());
        let options = RedriveOptions { as_id, ..RedriveOptions::default() };
        self.operator.redrive(&self.select(false).await, &options, &ada()).await.unwrap();
        let latest = async || self.operator.redrives().await.unwrap().remove(0);
        until_yielding("the redrive", TIMEOUT, async || {
            self.pass(1).await;
            latest().await.state.has_ended()
        })
        .await;
        let counts = latest().await.counts;
        [counts.done, counts.answered, counts.refused]
    }
}

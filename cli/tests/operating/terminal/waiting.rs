//! Tests the commands on every kind of message that waits in the store. This module has a service that receives or
//! sends each kind, and the submodules have the tests.

mod destinations;
mod lookup;
mod parked;
mod verbs;

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Output;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::jobs::{Job, Jobs};
use einmal::operator::{Filter, Operator, QueueEntry};
use einmal::outbox::{Message, Outbox, Producer, Sender};
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Undelivered};
use einmal::worker::DurableRetries;
use einmal::{
    Backoff, Context, DedupKey, DedupStore, Delivery, Failure, Idempotent, MessageId, Position, Scope,
    Settings,
};
use einmal_app::axum::{self, Router, routing};
use einmal_app::webhook::{
    AddressGuard, Endpoint, Endpoints, EndpointsError, Provider, Verified, WebhookDestination,
    WebhookReceiver,
};
use einmal_app::{Consumer, Mqtt, Plain, RunningService, Service, Source};
use einmal_services::{mosquitto, wait};
use einmal_test_support::logs::Logs;
use einmal_test_support::service::TIMEOUT;
use einmal_testkit::{Settlement, SourceController, manual_source};
use http::StatusCode;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;

use super::retries::open_store;
use super::{printed, run};
use crate::harness::{Deployment, StoreKind};

/// Every backoff is about this long, so that only an operator ends it.
const HOUR: Duration = Duration::from_secs(3600);
/// Every payload contains this word, and no ID or error does.
const PRIVATE: &str = "private";
/// The socket of an embedded store has a connection limit, which more concurrent commands can reach.
const MAX_COMMANDS: usize = 3;

type Store = Arc<dyn DedupStore>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Broker,
    Job,
    JobFromOutbox,
    Webhook,
    Mqtt,
    Outbox,
    Endpoint,
}

impl Kind {
    const fn queue(self) -> &'static str {
        match self {
            Self::Broker => "consumer:mail",
            Self::Job => "jobs:reports",
            Self::JobFromOutbox => "jobs:invoices",
            Self::Webhook => "webhook:shop/orders",
            Self::Mqtt => "mqtt:sensors",
            Self::Outbox => "warehouse",
            Self::Endpoint => "customers",
        }
    }

    const fn scope(self) -> &'static str {
        match self {
            Self::Broker => "mail",
            Self::Mqtt => "sensors",
            _ => self.queue(),
        }
    }

    /// Returns a part of the error of a failed attempt.
    const fn error(self) -> &'static str {
        if matches!(self, Self::Endpoint) { "500" } else { "out of stock" }
    }
}

/// Stands for the handlers and the receivers. It knows a message by the name in its payload.
///
/// A name that ends with `-0` fails until it is fixed, one with `rejected` fails permanently, and one with `once` has
/// a step that must not repeat.
#[derive(Clone, Default)]
struct Receiver(Arc<Mutex<Received>>);

#[derive(Default)]
struct Received {
    fixed: BTreeSet<String>,
    attempts: Vec<String>,
    effects: Vec<String>,
}

fn payload(name: &str, key: &str) -> String {
    json!({ "id": name, "key": key, "note": format!("{PRIVATE}-{name}") }).to_string()
}

fn name_in(payload: &[u8]) -> String {
    serde_json::from_slice::<Value>(payload).unwrap()["id"].as_str().unwrap().to_owned()
}

impl Receiver {
    /// Records an attempt, and returns whether it succeeds.
    fn accepts(&self, name: &str) -> bool {
        let mut received = self.0.lock().unwrap();
        received.attempts.push(name.to_owned());
        let is_accepted = !name.ends_with("-0") || received.fixed.contains(name);
        if is_accepted {
            received.effects.push(name.to_owned());
        }
        is_accepted
    }

    async fn handle(self, context: Context) -> Result<(), Failure> {
        let name = name_in(context.delivery().payload().unwrap());
        if name.contains("rejected") {
            Err(Failure::reject("no such article"))
        } else if name.contains("once") {
            let result = || self.accepts(&name).then_some(()).ok_or(Failure::retry("the provider hung up"));
            Ok(context.steps().run_at_most_once("send", async |_| result()).await?)
        } else if self.accepts(&name) {
            Ok(())
        } else {
            Err(Failure::retry_after(HOUR).because("out of stock"))
        }
    }

    fn handler(&self) -> Plain<impl einmal::Handler + use<>> {
        let receiver = self.clone();
        Plain(move |context: Context| receiver.clone().handle(context))
    }

    fn fix(&self, name: &str) {
        self.0.lock().unwrap().fixed.insert(name.to_owned());
    }

    fn attempts(&self, name: &str) -> usize {
        self.0.lock().unwrap().attempts.iter().filter(|attempted| *attempted == name).count()
    }

    /// Returns the names that start with `prefix` and have succeeded, in that order.
    fn effects(&self, prefix: &str) -> Vec<String> {
        self.0.lock().unwrap().effects.iter().filter(|name| name.starts_with(prefix)).cloned().collect()
    }
}

fn delivery_policy() -> DeliveryPolicy {
    DeliveryPolicy { backoff: Backoff::doubling(HOUR, HOUR), ..DeliveryPolicy::default() }
}

#[async_trait]
impl Destination for Receiver {
    fn policy(&self) -> DeliveryPolicy {
        delivery_policy()
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let name = name_in(message.payload().unwrap());
        if name.contains("rejected") {
            return Err(Undelivered::rejected("no such article"));
        }
        if self.accepts(&name) { Ok(()) } else { Err(Undelivered::failed("out of stock")) }
    }
}

/// Gives every customer the same loopback server.
struct Customers(SocketAddr);

#[async_trait]
impl Endpoints for Customers {
    async fn find(&self, _: &str) -> Result<Option<Endpoint>, EndpointsError> {
        Ok(Some(Endpoint::new(format!("http://{}/", self.0), ["whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"])?))
    }

    async fn gone(&self, _: &str) -> Result<(), EndpointsError> {
        Ok(())
    }
}

/// Serves `routes` on a loopback address until the runtime ends.
async fn serve(routes: Router) -> SocketAddr {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, routes).into_future());
    address
}

async fn customers(receiver: Receiver) -> WebhookDestination {
    let respond = async move |body: Bytes| match receiver.accepts(&name_in(&body)) {
        true => StatusCode::OK,
        false => StatusCode::INTERNAL_SERVER_ERROR,
    };
    let address = serve(Router::new().route("/", routing::post(respond))).await;
    let builder = WebhookDestination::to_endpoints(Customers(address));
    builder
        .guard(AddressGuard::default().allow("127.0.0.1").unwrap())
        .policy(delivery_policy())
        .build()
        .unwrap()
}

/// Lets the messages of a consumer wait in every store, however many of them fail.
fn with_retries<K: Source>(consumer: Consumer<K>) -> Consumer<K> {
    consumer.durable_retries(DurableRetries::default()).circuit_breaker(None)
}

fn jobs(store: &Store, kind: Kind) -> Jobs {
    Jobs::builder(Arc::clone(store), kind.queue().strip_prefix("jobs:").unwrap()).build().unwrap()
}

#[track_caller]
fn until(description: &str, condition: impl FnMut() -> bool) {
    wait::until_blocking(description, TIMEOUT, condition);
}

/// A running service, with its store and its brokers.
struct Site {
    _service: RunningService,
    runtime: Runtime,
    receiver: Receiver,
    logs: Logs,
    store: Store,
    operator: Operator,
    /// The source of [`Kind::Broker`], and its last offset.
    broker: Mutex<(SourceController, i64)>,
    webhooks: SocketAddr,
    commands: Semaphore,
    mosquitto: Option<mosquitto::Server>,
    deployment: Deployment,
}

impl Site {
    fn on_sled(kinds: &[Kind]) -> Self {
        Self::start(StoreKind::Sled, kinds).unwrap()
    }

    /// Starts a service that handles `kinds`. Returns `None`, which skips the test, if a server is not installed.
    fn start(store: StoreKind, kinds: &[Kind]) -> Option<Self> {
        let deployment = Deployment::new(store)?;
        let mut mosquitto = None;
        if kinds.contains(&Kind::Mqtt) {
            mosquitto = Some(mosquitto::Server::start(&mosquitto::program_or_skip()?, "").unwrap());
        }
        let logs = Logs::default();
        let subscriber = logs.subscriber(tracing::Level::WARN);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .on_thread_start(move || std::mem::forget(tracing::dispatcher::set_default(&subscriber)))
            .enable_all()
            .build()
            .unwrap();
        let _entered = runtime.enter();
        let store = runtime.block_on(open_store(&deployment));
        let receiver = Receiver::default();
        let (controller, source) = manual_source();
        let mut service = Service::builder(Arc::clone(&store));
        if kinds.contains(&Kind::Broker) {
            let consumer = Consumer::from_source(source, Kind::Broker.scope()).id_at("/id").order_by_key();
            service = service.consume(with_retries(consumer), receiver.handler());
        }
        for kind in kinds {
            service = match kind {
                Kind::Broker => service,
                Kind::Job | Kind::JobFromOutbox => {
                    service.consume(with_retries(Consumer::jobs(&jobs(&store, *kind))), receiver.handler())
                }
                Kind::Webhook => {
                    let provider = Provider::custom("shop", |webhook| {
                        webhook.header("x-signature")?;
                        Ok(Verified::Event(webhook.id_at("/id")))
                    });
                    let builder = WebhookReceiver::builder(provider, "orders").ordering_key_at("/key");
                    let builder = builder.durable_retries(DurableRetries::default());
                    service.accept_webhook("/orders", builder, receiver.handler())
                }
                Kind::Mqtt => {
                    let broker = Mqtt::new(mosquitto.as_ref().unwrap().address());
                    let consumer = broker.subscribe("sensors/#", kind.scope()).id_at("/id");
                    service.consume(with_retries(consumer), receiver.handler())
                }
                Kind::Outbox => service.destination(kind.queue(), receiver.clone()),
                Kind::Endpoint => {
                    service.destination(kind.queue(), runtime.block_on(customers(receiver.clone())))
                }
            };
        }
        let (handle, service) = runtime.block_on(service.start()).unwrap();
        until("the service to be ready", || handle.health().ready);
        let webhooks = runtime.block_on(serve(handle.routes()));
        let operator = Operator::new(Arc::clone(&store));
        let broker = Mutex::new((controller, 0));
        Some(Self {
            _service: service,
            runtime,
            receiver,
            logs,
            store,
            operator,
            broker,
            webhooks,
            commands: Semaphore::new(MAX_COMMANDS),
            mosquitto,
            deployment,
        })
    }

    /// Sends the message `name` with an ordering key, and returns the ID by which an operator knows it.
    fn send(&self, kind: Kind, name: &str, key: &str) -> String {
        let payload = payload(name, key);
        match kind {
            Kind::Broker => {
                let (controller, offset) = &mut *self.broker.lock().unwrap();
                *offset += 1;
                let delivery = Delivery::new(Position::in_log("mail", 0, *offset), Some(payload.into()));
                let handle = controller.push(delivery.with_key(Some(key.to_owned().into())));
                assert_eq!(self.runtime.block_on(handle.wait()), Settlement::Settled);
            }
            Kind::Job => {
                let job = Job::new(name, payload).ordering_key(key);
                let _ = self.runtime.block_on(jobs(&self.store, kind).enqueue(job)).unwrap();
            }
            Kind::JobFromOutbox => self.send_job(name, Job::new(name, payload).ordering_key(key)),
            Kind::Webhook => self.post_webhook(&payload),
            Kind::Mqtt => {
                self.mosquitto.as_ref().unwrap().publish(&format!("sensors/{key}"), [payload], &[]).unwrap();
            }
            Kind::Outbox | Kind::Endpoint => {
                let message = Message::to(kind.queue()).address(key).in_order_of(key).payload(payload);
                return self.send_to_outbox(name, vec![message]).remove(0);
            }
        }
        name.to_owned()
    }

    fn send_job(&self, name: &str, job: Job) {
        let jobs = jobs(&self.store, Kind::JobFromOutbox);
        self.runtime.block_on(async {
            let producer = Producer::new(Arc::clone(&self.store), [jobs.name()]).unwrap();
            let _ = producer.send(format!("send-{name}"), jobs.message(job).unwrap()).await.unwrap();
        });
    }

    /// Sends `messages` in one operation, and returns their IDs.
    fn send_to_outbox(&self, operation: &str, messages: Vec<Message>) -> Vec<String> {
        let scope = Scope::new("senders").unwrap();
        let key = DedupKey::new(scope.clone(), MessageId::new(format!("send-{operation}")).unwrap());
        let outbox = Outbox::new([Kind::Outbox.queue(), Kind::Endpoint.queue()]);
        let mut ids = Vec::new();
        let work = async |sender: Sender| {
            messages
                .into_iter()
                .try_for_each(|message| sender.send(message).map(|id| ids.push(id.to_string())))
        };
        self.runtime.block_on(async {
            let settings = Settings::new(scope).outbox(outbox);
            let idempotent = Idempotent::without_handler(Arc::clone(&self.store), settings).unwrap();
            let _ = idempotent.run_sending(&key, None, work).await.unwrap();
        });
        ids
    }

    fn post_webhook(&self, payload: &str) {
        let mut stream = TcpStream::connect(self.webhooks).unwrap();
        let head = "POST /orders HTTP/1.1\r\nHost: shop\r\nX-Signature: 1\r\nConnection: close";
        write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n{payload}", payload.len()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 20"), "{response}");
    }

    /// Sends a message that fails, and waits until its failure is stored.
    fn send_failing(&self, kind: Kind, name: &str, key: &str) -> String {
        let id = self.send(kind, name, key);
        self.until_failed(kind, &id, 1);
        id
    }

    fn until_failed(&self, kind: Kind, id: &str, attempts: u32) {
        until(&format!("attempt {attempts} of {id} to fail"), || {
            self.entry(kind, id)
                .is_some_and(|entry| entry.failed_attempts == attempts && self.is_due_later(&entry))
        });
    }

    fn is_due_later(&self, entry: &QueueEntry) -> bool {
        entry.due_at > Some(self.operator.now().after(HOUR / 4))
    }

    fn entry(&self, kind: Kind, id: &str) -> Option<QueueEntry> {
        self.runtime.block_on(self.operator.entry(kind.queue(), id)).unwrap()
    }

    /// Returns the sorted IDs of the dead letters.
    fn dead_letters(&self, kind: Kind) -> Vec<String> {
        let mut all = self.runtime.block_on(self.operator.dead_letters(&Filter::default(), 1_000)).unwrap();
        all.retain(|dead_letter| dead_letter.scope == kind.scope());
        let id = |dead_letter: einmal::operator::DeadLetterInfo| match dead_letter.key {
            Some(key) => key.id().as_str().to_owned(),
            None => dead_letter.id,
        };
        let mut ids: Vec<_> = all.into_iter().map(id).collect();
        ids.sort();
        ids
    }

    /// Runs a command, asserts its exit code, and returns its output.
    #[track_caller]
    fn run(&self, code: i32, line: &str) -> Output {
        let _permit = self.runtime.block_on(self.commands.acquire()).unwrap();
        run(code, &mut self.deployment.einmal(&Vec::from_iter(line.split_whitespace())))
    }

    /// Runs a command, and asserts its exit code and that it shows no payload.
    #[track_caller]
    fn expect_exit(&self, code: i32, line: &str) -> String {
        let printed = printed(&self.run(code, line));
        assert!(!printed.contains(PRIVATE), "`{line}` shows a payload:\n{printed}");
        printed
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        let output = self.run(0, &format!("{line} --json"));
        assert!(!printed(&output).contains(PRIVATE), "`{line} --json` shows a payload: {output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    }
}

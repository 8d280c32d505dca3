//! One interface to a topic, queue or stream, and a handler that records the order of its effects.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::DedupStore;
use einmal::worker::Limits;
use einmal_amqp::Queues;
use einmal_app::{Consumer, Failure, Json, Kafka, Nats, Policy, RabbitMq, Service, Source, State, handler};
use einmal_tests::amqp::Queue;
use einmal_tests::kafka::{CustomRecord, Topic};
use lapin::BasicProperties;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::common::until;
use crate::pull::servers::{Broker as _, NatsServer};

pub(super) type Store = Arc<dyn DedupStore>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Kafka,
    RabbitMq,
    Nats,
}

pub(super) enum Broker {
    Kafka(Topic, u32),
    RabbitMq(Queue),
    Nats(NatsServer, String),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Order {
    #[default]
    ByField,
    /// No message has a record key, a routing key or a subject of its own.
    ByKey,
    Strict,
    /// The broker's default.
    Unasked,
}

/// The settings of a consumer. Each is Einmal's default unless a test sets it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Setup {
    pub(super) order: Order,
    pub(super) policy: Policy,
    /// Whether the handler takes batches, and continues after a failure.
    pub(super) takes_batches: bool,
    pub(super) deliveries: Option<usize>,
    /// How long the broker waits for a silent consumer.
    pub(super) silence: Option<Duration>,
}

impl Broker {
    /// Returns `None` if the test is skipped. Only Kafka has `partitions`.
    pub(super) async fn start(kind: Kind, partitions: u32) -> Option<Self> {
        Some(match kind {
            Kind::Kafka => {
                Self::Kafka(Topic::for_test("order", partitions as usize, &[]).await.unwrap()?, partitions)
            }
            Kind::RabbitMq => Self::RabbitMq(Queue::for_test("order", Queues::quorum()).await.unwrap()?),
            Kind::Nats => {
                let nats = NatsServer::start().await?;
                let stream = nats.queue_with("", std::iter::empty()).await;
                Self::Nats(nats, stream)
            }
        })
    }

    /// Publishes messages whose field `key` is their number modulo `keys`.
    pub(super) async fn publish(&self, numbers: Range<u32>, keys: u32) {
        let bodies = numbers.clone().map(|number| json!({ "id": number, "key": number % keys }).to_string());
        let bodies = Vec::from_iter(bodies);
        match self {
            Self::Kafka(topic, partitions) => {
                let records = numbers.zip(&bodies).map(|(number, body)| CustomRecord {
                    partition: (number % keys % partitions).cast_signed(),
                    payload: Some(body.as_bytes()),
                    ..CustomRecord::default()
                });
                topic.send(&Vec::from_iter(records)).unwrap();
            }
            Self::RabbitMq(queue) => {
                for body in bodies {
                    queue.send(body.into(), BasicProperties::default().with_delivery_mode(2)).await.unwrap();
                }
            }
            Self::Nats(nats, stream) => nats.publish(stream, bodies).await,
        }
    }

    /// Returns a function that builds a service, on any thread.
    pub(super) fn service(
        &self,
        ledger: &Arc<Ledger>,
        setup: Setup,
    ) -> Box<dyn FnOnce(Store) -> Service<Store> + Send> {
        let ledger = Arc::clone(ledger);
        match self {
            Self::Kafka(topic, _) => {
                let (brokers, name) = (topic.brokers.clone(), topic.name.clone());
                Box::new(move |store| {
                    consume(store, Kafka::new(brokers).subscribe(&name, &name), ledger, setup)
                })
            }
            Self::RabbitMq(queue) => {
                let query = setup.silence.map(|time| format!("?heartbeat={}", time.as_secs().div_ceil(2)));
                let (address, name) =
                    (queue.address.clone() + &query.unwrap_or_default(), queue.name.clone());
                Box::new(move |store| consume(store, RabbitMq::new(address).queue(name), ledger, setup))
            }
            Self::Nats(nats, stream) => {
                let ((_, address), stream) = (nats.variables().remove(0), stream.clone());
                Box::new(move |store| {
                    let consumer = Nats::new(address).subscribe(stream, "ledger");
                    let consumer = consumer.configure_client(|config| {
                        setup.silence.into_iter().fold(config, |config, time| config.ack_wait(time))
                    });
                    consume(store, consumer, ledger, setup)
                })
            }
        }
    }
}

fn consume<K: Source>(
    store: Store,
    consumer: Consumer<K>,
    ledger: Arc<Ledger>,
    setup: Setup,
) -> Service<Store> {
    let consumer = match setup.order {
        Order::ByField => consumer.order_by_field("/key"),
        Order::ByKey => consumer.order_by_key(),
        Order::Strict => consumer.strict_partition_order(),
        Order::Unasked => consumer,
    };
    let limits =
        Limits { deliveries: setup.deliveries.unwrap_or(Limits::default().deliveries), ..Limits::default() };
    let consumer = consumer.configure(move |builder| builder.limits(limits));
    let consumer = consumer.id_at("/id").policy(setup.policy);
    if setup.takes_batches {
        Service::builder(store).consume(consumer, handler(book_each).with_state(ledger))
    } else {
        Service::builder(store).consume(consumer, handler(book).with_state(ledger))
    }
}

/// What the handler does with one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Fails,
    FailsOnce,
    IsRejected,
    Hangs,
}

#[derive(Default)]
pub(super) struct Ledger {
    pub(super) faults: watch::Sender<HashMap<u32, Fault>>,
    /// The number of each message that has started.
    pub(super) runs: Mutex<Vec<u32>>,
    pub(super) batch_sizes: Mutex<Vec<usize>>,
    /// The number of each message, at its first effect.
    done: Mutex<Vec<u32>>,
}

impl Ledger {
    pub(super) fn with(faults: impl IntoIterator<Item = (u32, Fault)>) -> Arc<Self> {
        Arc::new(Self { faults: watch::Sender::new(HashMap::from_iter(faults)), ..Self::default() })
    }

    pub(super) fn repair(&self) {
        self.faults.send_modify(HashMap::clear);
    }

    pub(super) fn done(&self) -> Vec<u32> {
        self.done.lock().unwrap().clone()
    }

    pub(super) async fn until_done(&self, count: u32) {
        until(&format!("{count} effects"), || self.done().len() >= count as usize).await;
    }

    pub(super) async fn until_runs(&self, number: u32, count: usize) {
        let runs = || self.runs.lock().unwrap().iter().filter(|run| **run == number).count();
        until(&format!("run {count} of message {number}"), || runs() >= count).await;
    }

    /// Asserts that the first `count` messages have taken effect, in the order of each of the `keys`.
    pub(super) fn assert_in_order(&self, count: u32, keys: u32) {
        let by_key = |mut numbers: Vec<u32>| {
            numbers.sort_by_key(|number| number % keys);
            numbers
        };
        assert_eq!(HashSet::<u32>::from_iter(self.done()), HashSet::from_iter(0..count));
        assert_eq!(by_key(self.done()), by_key(Vec::from_iter(0..count)));
    }
}

async fn book_each(
    batch: Vec<Json<Value>>,
    State(ledger): State<Arc<Ledger>>,
) -> Result<Vec<Result<(), Failure>>, Failure> {
    ledger.batch_sizes.lock().unwrap().push(batch.len());
    let mut results = Vec::new();
    for message in batch {
        results.push(book(message, State(Arc::clone(&ledger))).await);
    }
    Ok(results)
}

pub(super) async fn book(
    Json(message): Json<Value>,
    State(ledger): State<Arc<Ledger>>,
) -> Result<(), Failure> {
    let number = u32::try_from(message["id"].as_u64().unwrap()).unwrap();
    ledger.runs.lock().unwrap().push(number);
    let mut faults = ledger.faults.subscribe();
    let fault =
        faults.wait_for(|all| all.get(&number) != Some(&Fault::Hangs)).await.unwrap().get(&number).copied();
    match fault {
        Some(Fault::Fails) => return Err(Failure::retry("connection refused")),
        Some(Fault::IsRejected) => return Err(Failure::reject("no tax rate")),
        Some(Fault::FailsOnce) => {
            ledger.faults.send_modify(|all| _ = all.remove(&number));
            return Err(Failure::retry("connection reset"));
        }
        Some(Fault::Hangs) | None => {}
    }
    // Uneven work lets a second reader overtake the first.
    tokio::time::sleep(Duration::from_millis((number % 7 * 3).into())).await;
    let mut done = ledger.done.lock().unwrap();
    if !done.contains(&number) {
        done.push(number);
    }
    Ok(())
}

//! A service in a process of its own, so that a test sees everything that it logs.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use einmal::store::queue::{ListKind, QueueName};
use einmal_amqp::Queues;
use einmal_app::{
    Consumer, DedupStore, Kafka, MemoryStore, MessageId, Mqtt, Nats, Policy, RabbitMq, Service, Source, Sqs,
    handler, store,
};
use einmal_test_support::clock::SkippingClock;
use einmal_test_support::example::Worker;
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};

const VARIABLE: &str = "REPLICA_SETUP";
/// The lines of these modules show that a check has run, even if it has found nothing.
const FILTER: &str =
    "info,lapin=off,async_nats=off,einmal::worker::deployment=trace,einmal::process_state=debug";

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum Broker {
    Kafka,
    RabbitMq,
    Nats,
    Sqs,
    Mqtt,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum Store {
    Memory,
    Sled,
    Fjall,
    Postgres,
    Redis,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum Choice {
    IdHeader,
    OrderByKey,
    OrderAll,
    ClassicQueue,
    SingleActiveConsumer,
    /// Leaves the store without the tables that are newer than 0.1.5.
    Released,
    /// Leaves the store as 0.1.10 does when no message has arrived during the retention.
    ReleasedAndIdle,
    Rebuilds,
    ShortRetention,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Setup {
    pub(super) broker: (Broker, String),
    pub(super) store: (Store, String),
    /// The name of the topic or queue, and of the scope.
    pub(super) name: String,
    pub(super) choices: Vec<Choice>,
    /// The names of the groups or consumers.
    pub(super) consumers: Vec<String>,
    pub(super) scope: Option<String>,
    /// The NATS subject of a destination.
    pub(super) target: Option<String>,
    /// The value of `EINMAL_ACCEPT`.
    pub(super) accept: String,
}

type AnyStore = Arc<dyn DedupStore>;

impl Setup {
    fn has(&self, choice: Choice) -> bool {
        self.choices.contains(&choice)
    }

    pub(super) async fn open_store(&self) -> anyhow::Result<AnyStore> {
        Ok(match &self.store {
            (Store::Memory, _) => Arc::new(MemoryStore::default()),
            (Store::Sled, path) => Arc::new(store::sled(path).await?),
            (Store::Fjall, path) => Arc::new(store::fjall(path).await?),
            (Store::Postgres, url) => Arc::new(Box::pin(store::postgres(url)).await?),
            (Store::Redis, url) => Arc::new(Box::pin(store::redis(url)).await?),
        })
    }

    fn service(&self, store: AnyStore) -> Service<AnyStore> {
        let destination = |subject| Nats::new(&*self.broker.1).destination(subject).unwrap();
        let service = self.target.iter().fold(Service::builder(store), |service, subject| {
            service.destination("events", destination(subject))
        });
        self.consumers.iter().fold(service, |service, consumer| self.add_consumer(service, consumer))
    }

    fn add_consumer(&self, service: Service<AnyStore>, consumer: &str) -> Service<AnyStore> {
        let (name, (broker, address)) = (self.name.as_str(), &self.broker);
        let queues = if self.has(Choice::ClassicQueue) { Queues::classic() } else { Queues::quorum() };
        let queues =
            if self.has(Choice::SingleActiveConsumer) { queues.single_active_consumer() } else { queues };
        match broker {
            Broker::Kafka => self.consume(
                service,
                Kafka::new(address).set("heartbeat.interval.ms", "500").subscribe(name, consumer),
            ),
            Broker::RabbitMq => {
                self.consume(service, RabbitMq::new(address).subscribe(name, consumer).declare_as(queues))
            }
            Broker::Nats => {
                self.consume(service, Nats::new(&**address).subscribe(name, consumer).declare_stream([name]))
            }
            Broker::Sqs => self
                .consume(service, Sqs::new(einmal_services::sqs::client(address)).subscribe(name, consumer)),
            Broker::Mqtt => self.consume(service, Mqtt::new(&**address).subscribe(name, consumer)),
        }
    }

    fn consume(&self, service: Service<AnyStore>, consumer: Consumer<impl Source>) -> Service<AnyStore> {
        async fn print(id: MessageId) {
            eprintln!("handled {id}.");
        }
        let consumer =
            if self.has(Choice::IdHeader) { consumer.id_header("id") } else { consumer.id_at("/id") };
        let consumer = if self.has(Choice::OrderByKey) { consumer.order_by_key() } else { consumer };
        let consumer = if self.has(Choice::OrderAll) { consumer.strict_partition_order() } else { consumer };
        let consumer = self.scope.iter().fold(consumer, Consumer::scope);
        let consumer = if self.has(Choice::Rebuilds) { consumer.rebuilds(&*self.name) } else { consumer };
        let short = Policy::builder().lease(Duration::from_secs(3)).retention(Duration::from_secs(3));
        let consumer =
            if self.has(Choice::ShortRetention) { consumer.policy(short.build().unwrap()) } else { consumer };
        service.consume(consumer, handler(print))
    }
}

fn fail(error: &anyhow::Error) -> ! {
    panic!("the service failed: {error:#}")
}

#[tokio::test]
#[ignore = "the body of a child process"]
async fn child() {
    let Ok(setup) = std::env::var(VARIABLE) else { return };
    let (setup, clock): (Setup, _) = (serde_json::from_str(&setup).unwrap(), SkippingClock::default());
    let [mut stop, mut skip] =
        [SignalKind::terminate(), SignalKind::user_defined1()].map(|kind| signal(kind).unwrap());
    let store = setup.open_store().await.unwrap();
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).with_env_filter(FILTER).init();
    let started = setup.service(store.clone()).clock(clock.shared()).start().await;
    let (service, running) = started.unwrap_or_else(|error| fail(&error));
    let report_health = async {
        let mut last = None;
        loop {
            let health = service.health();
            if last.replace(health.clone()).as_ref() != Some(&health) {
                let (ready, issues) = (health.ready, health.reasons.len());
                let needs_confirmation = health.reasons.concat().contains("EINMAL_ACCEPT");
                eprintln!("health: ready={ready} issues={issues} needs_confirmation={needs_confirmation}");
            }
            tokio::select! {
                _ = stop.recv() => break,
                _ = skip.recv() => clock.skip(Duration::from_secs(120)).await,
                () = tokio::time::sleep(Duration::from_millis(20)) => {}
            }
        }
    };
    running.run_until(report_health).await.unwrap_or_else(|error| fail(&error));
    let mut tables = Vec::new();
    if setup.has(Choice::Released) {
        tables.extend(["einmal:id-rules", "einmal:database", "einmal:consumers", "einmal:positions"]);
    }
    if setup.has(Choice::ReleasedAndIdle) {
        tables.extend(["einmal:id-rules", "einmal:origins", "einmal:consumers", "einmal:positions"]);
    }
    for table in tables {
        let (queues, table) = (store.queue().unwrap(), QueueName::new(table).unwrap());
        let rows = queues.list(&table, ListKind::Dead, None, 100).await.unwrap().entries;
        queues.discard(&table, rows.iter().map(|row| row.number).collect()).await.unwrap();
    }
    store.close_store().await.unwrap();
}

pub(super) struct Replica(Worker);

impl Replica {
    pub(super) fn spawn(setup: &Setup) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "mistakes::replica::child", "--ignored", "--nocapture"]);
        command.env_clear().env(VARIABLE, serde_json::to_string(setup).unwrap());
        Self(Worker::spawn(command.env("EINMAL_ACCEPT", &setup.accept)))
    }

    /// Spawns a replica, and waits until it is ready.
    pub(super) fn start(setup: &Setup) -> Self {
        let mut replica = Self::spawn(setup);
        replica.until("health: ready=true");
        replica
    }

    pub(super) fn terminate(&self) {
        self.0.signal(Signal::TERM);
    }

    /// Waits until the service has returned an error, and returns the log.
    pub(super) fn until_failed(self) -> String {
        let log = Arc::clone(&self.0.log);
        self.0.wait_for_exit();
        let log = log.lock().unwrap().clone();
        assert!(log.contains("the service failed"), "{log}");
        log
    }

    pub(super) fn log(&self) -> String {
        self.0.log.lock().unwrap().clone()
    }

    pub(super) fn until(&mut self, text: &str) {
        self.0.until(text, |worker| worker.has_logged(text));
    }

    pub(super) fn until_issues(&mut self, count: usize) {
        self.until_health(&format!("ready=true issues={count}"));
    }

    /// Waits until the latest health contains `expected`.
    pub(super) fn until_health(&mut self, expected: &str) {
        self.0.until(expected, |worker| {
            let log = worker.log.lock().unwrap();
            log.lines().rfind(|line| line.starts_with("health: ")).is_some_and(|line| line.contains(expected))
        });
    }

    pub(super) fn until_alone(&mut self) {
        let earlier = self.log().len();
        self.0.until("no other consumer", |worker| {
            worker.log.lock().unwrap()[earlier..].contains("has_others=false")
        });
    }

    /// Waits until the replica has seen another consumer, and then lets more time pass than a rollout takes.
    pub(super) fn outlast_rollout(&mut self) {
        self.until("has_others=true");
        loop {
            let earlier = self.log().len();
            self.0.signal(Signal::USR1);
            // The skip times out a store call that is in flight. The replica then subscribes again, and starts over.
            self.0.until("lasting or new consumers", |worker| {
                let log = worker.log.lock().unwrap();
                let restarted = log[earlier..].split_once("has_others=false");
                log.contains("is_lasting=true")
                    || restarted.is_some_and(|(_, since)| since.contains("has_others=true"))
            });
            if self.log().contains("is_lasting=true") {
                return;
            }
        }
    }

    /// Shuts down, and returns the warnings and errors.
    pub(super) fn stop(self) -> Vec<String> {
        let log = Arc::clone(&self.0.log);
        self.terminate();
        let (code, log) = (self.0.wait_for_exit().0, log.lock().unwrap());
        assert_eq!(code, Some(0), "{log}");
        let is_warning =
            |line: &&str| [" WARN ", " ERROR ", "warning: "].iter().any(|level| line.contains(level));
        // The tests' folder can be in memory, which is rightly reported.
        log.lines()
            .filter(is_warning)
            .filter(|line| !line.contains("file system") && !line.contains("the store is not durable"))
            .map(str::to_owned)
            .collect()
    }

    /// Shuts down, and checks that there was exactly one warning for each of `expected`, and no other.
    #[track_caller]
    pub(super) fn stop_with(self, expected: &[&str]) {
        let warnings = self.stop();
        let is_logged = |text: &&str| warnings.iter().any(|line| line.contains(text));
        assert!(
            warnings.len() == expected.len() && expected.iter().all(is_logged),
            "{expected:?}: {warnings:#?}"
        );
    }
}

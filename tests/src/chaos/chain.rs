//! A chaos run on a pipeline of three workers, which are connected by outboxes and span two brokers and two stores.
//! The program `outbox-worker` describes the stages.
//!
//! The inputs are numbers. They are sent in slices, and one fault is injected while each slice is in flight. At the
//! end, each stage must have processed each number exactly once, and in order within each ordering key.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use einmal::{DedupStore, FjallConfig, FjallStore, SledConfig, SledStore, StoreError, StoreErrorKind};
use einmal_amqp::Queues;
use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
use einmal_services::postgres::Cluster;
use futures_util::future::try_join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rustix::process::Signal;
use serde::Serialize;
use tokio::time::sleep;

use super::inbox::{Worker, number, query};
use crate::amqp::Queue;
use crate::kafka::Topic;
use crate::running::{POLL_INTERVAL, Progress, WAIT_TIMEOUT};
use crate::{amqp_broker, kafka_broker};
use einmal_services::proxy::{Direction, Flow, Proxy};

const STAGES: [&str; 3] = ["first", "second", "third"];
/// The number of inputs per fault. A short run uses smaller slices, so that each kind of fault still occurs once.
const SLICE_SIZE: i64 = 2000;

/// Returns the ordering key of a number. There are so few keys that each has several messages in flight.
#[must_use]
pub fn key_of(number: i64) -> String {
    (number % 50).to_string()
}

/// Opens or creates the store at `sled:FOLDER`, `fjall:FOLDER` or, for PostgreSQL, `ADDRESS#SCHEMA`.
///
/// # Errors
/// If the store can't be opened.
pub async fn open(store: &str) -> Result<Arc<dyn DedupStore>> {
    // The previous owner may still be closing the store.
    let is_locked = |error: &anyhow::Error| {
        error.downcast_ref::<StoreError>().is_some_and(|error| error.kind() == StoreErrorKind::Locked)
    };
    let mut progress = Progress::new("the store's lock", 1);
    loop {
        match try_open(store).await {
            Err(error) if is_locked(&error) => progress.has_reached_target(0)?,
            opened => return opened,
        };
    }
}

async fn try_open(store: &str) -> Result<Arc<dyn DedupStore>> {
    Ok(match store.split_once(':') {
        Some(("sled", folder)) => Arc::new(SledStore::open(SledConfig::new(folder)?).await?),
        Some(("fjall", folder)) => Arc::new(FjallStore::open(FjallConfig::new(folder)?).await?),
        _ => {
            let (address, schema) = store.rsplit_once('#').context("the store's address has no schema")?;
            let config = PostgresConfig::builder(address).schema(schema).store_connections(2).build()?;
            migrate(&config).await?;
            Arc::new(PostgresStore::connect(config).await?)
        }
    })
}

/// A fault that is injected into the pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Fault {
    KillFirst,
    KillSecond,
    KillThird,
    /// For this and the next two faults, the server's responses are discarded for a while, and then the connections
    /// are reset.
    CutKafka,
    CutRabbitMq,
    CutPostgres,
    KillKafka,
    KillRabbitMq,
    KillPostgres,
}

/// The order in which the faults are injected.
const FAULTS: [Fault; 9] = [
    Fault::KillFirst,
    Fault::CutRabbitMq,
    Fault::KillSecond,
    Fault::CutKafka,
    Fault::KillPostgres,
    Fault::KillThird,
    Fault::KillRabbitMq,
    Fault::CutPostgres,
    Fault::KillKafka,
];

/// The result of a run.
#[derive(Debug, Serialize)]
pub struct Report {
    /// Whether no effect was lost, duplicated or out of order.
    pub ok: bool,
    seed: u64,
    inputs: i64,
    faults: BTreeMap<Fault, usize>,
    /// The anomalies of each stage.
    links: BTreeMap<&'static str, Effects>,
    /// The number of duplicate records in the last topic.
    delivered_again: i64,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct Effects {
    lost: i64,
    doubled: usize,
    out_of_order: usize,
}

impl Effects {
    /// Counts the anomalies in `numbers`, which are in the order in which their effects happened.
    fn count(numbers: &[i64], inputs: i64) -> Result<Self> {
        let (distinct, mut last) = (numbers.iter().collect::<HashSet<_>>().len(), HashMap::new());
        let is_late =
            |number: &&i64| last.insert(key_of(**number), **number).is_some_and(|last| last > **number);
        let out_of_order = numbers.iter().filter(is_late).count();
        Ok(Self { lost: inputs - i64::try_from(distinct)?, doubled: numbers.len() - distinct, out_of_order })
    }
}

/// Produces the input messages. Every tenth one is sent twice.
async fn feed(producer: &FutureProducer, topic: &str, numbers: Range<i64>) -> Result<()> {
    let mut sent = Vec::new();
    for number in numbers.clone().chain(numbers.step_by(10)) {
        let (text, key) = (number.to_string(), key_of(number));
        let headers = OwnedHeaders::new().insert(Header { key: "message-id", value: Some(&text) });
        sent.push(
            producer
                .send_result(FutureRecord::to(topic).key(&key).payload(&text).headers(headers))
                .map_err(|(error, _)| error)?,
        );
    }
    let results = tokio::time::timeout(WAIT_TIMEOUT, try_join_all(sent))
        .await
        .context("timed out while producing the inputs")??;
    ensure!(results.iter().all(Result::is_ok), "the broker rejected an input");
    Ok(())
}

async fn cut(proxy: &Proxy, duration: Duration) {
    proxy.set(Direction::ToClient, Flow::Swallow);
    sleep(duration).await;
    proxy.cut();
    proxy.resume();
}

/// Sends `inputs` messages through the pipeline. Returns `None` if one of the servers is not installed.
///
/// # Errors
/// If something fails that the injected faults don't explain.
pub async fn run(program: PathBuf, inputs: i64, seed: u64) -> Result<Option<Report>> {
    let (folder, fjall) = (einmal_services::server_folder()?, tempfile::tempdir()?);
    let Some(server) = Cluster::make(folder.path())? else { return Ok(None) };
    let (Some(mut kafka), Some(mut rabbitmq)) =
        tokio::try_join!(kafka_broker::DedicatedBroker::start(), amqp_broker::DedicatedBroker::start())?
    else {
        return Ok(None);
    };
    server.start(&[])?;
    migrate(&PostgresConfig::new(server.address())?).await?;
    for table in ["first", "third"] {
        query(&server, &format!("CREATE TABLE public.{table} (at bigserial PRIMARY KEY, number int8)"))
            .await?;
    }
    let proxy = Proxy::start(format!("127.0.0.1:{}", server.port())).await?;
    let topic = |name| Topic::create(kafka.proxy.address().to_string(), name, 3, &[]);
    let (from, to) = (topic("inputs").await?, topic("outputs").await?);
    let queue = Queue::on(rabbitmq.direct(), "chain", Queues::classic().single_active_consumer()).await?.name;
    let amqp = rabbitmq.address();
    let spawn = |stage: &str| {
        let mut worker = Command::new(&program);
        worker.args([stage, &format!("postgres://einmal@{}/postgres", proxy.address())]).arg(fjall.path());
        worker.args([&from.brokers, &from.name, &to.name, &amqp, &queue]);
        anyhow::Ok(Worker(worker.stdin(Stdio::piped()).spawn()?))
    };
    let [first, second, third] = STAGES.map(spawn);
    let mut workers = [first?, second?, third?];
    let producer: FutureProducer =
        from.client().set("enable.idempotence", "true").set("message.timeout.ms", "0").create()?;

    let wait_for_rows = async |table: &str, count: i64| {
        let (sql, mut progress) =
            (format!("SELECT count(*) FROM public.{table}"), Progress::new(table, usize::try_from(count)?));
        while !progress.has_reached_target(number(&server, &sql).await?.min(count).try_into()?)? {
            sleep(3 * POLL_INTERVAL).await;
        }
        anyhow::Ok(())
    };
    let (mut random, mut faults) = (StdRng::seed_from_u64(seed), BTreeMap::new());
    let slices = (inputs / SLICE_SIZE).max(FAULTS.len().try_into()?);
    for (slice, fault) in (0..slices).zip(FAULTS.into_iter().cycle()) {
        let numbers = inputs * slice / slices..inputs * (slice + 1) / slices;
        // Without this wait, the first stage would finish all inputs while the last stage has hardly begun.
        wait_for_rows("third", numbers.start).await.with_context(|| format!("after {faults:?}"))?;
        feed(&producer, &from.name, numbers.clone()).await?;
        let is_early = matches!(
            fault,
            Fault::KillFirst | Fault::CutRabbitMq | Fault::KillPostgres | Fault::KillRabbitMq
        );
        wait_for_rows(if is_early { "first" } else { "third" }, numbers.start + 1).await?;
        let duration = Duration::from_millis(random.random_range(200..2000));
        let [first, second, third] = &mut workers;
        match fault {
            Fault::KillFirst => first.replace(|| spawn("first"))?,
            Fault::KillSecond => second.replace(|| spawn("second"))?,
            Fault::KillThird => third.replace(|| spawn("third"))?,
            Fault::CutKafka => cut(&kafka.proxy, duration).await,
            Fault::CutRabbitMq => cut(&rabbitmq.proxy, duration).await,
            Fault::CutPostgres => cut(&proxy, duration).await,
            Fault::KillPostgres => server.kill().and_then(|()| server.start(&[]))?,
            Fault::KillKafka => {
                kafka.signal(Signal::KILL).and_then(|()| kafka.wait())?;
                kafka.run().await?;
            }
            Fault::KillRabbitMq => {
                rabbitmq.signal(Signal::KILL).and_then(|()| rabbitmq.wait())?;
                rabbitmq.run().await?;
            }
        }
        *faults.entry(fault).or_default() += 1;
    }
    wait_for_rows("third", inputs).await.with_context(|| format!("after {faults:?}"))?;

    // Wait for the remaining duplicates, because they could still duplicate an effect.
    let records = || (0..3).map(|partition| Ok(to.bounds(partition)?.1)).sum::<Result<usize>>();
    let mut progress = Progress::new("the committed offsets of the last stage", 1);
    while !progress.has_reached_target(
        (to.committed().map(|all| all.iter().sum::<usize>()).ok() == Some(records()?)).into(),
    )? {
        sleep(10 * POLL_INTERVAL).await;
    }
    for worker in &mut workers {
        ensure!(worker.0.try_wait()?.is_none(), "a worker exited unexpectedly");
    }
    drop(workers);
    let mut links = BTreeMap::from([(
        "second",
        Effects::count(&second_stage_effects(fjall.path().to_owned()).await?, inputs)?,
    )]);
    for table in ["first", "third"] {
        let rows = query(&server, &format!("SELECT number FROM public.{table} ORDER BY at")).await?;
        links.insert(table, Effects::count(&rows.iter().map(|row| row.get(0)).collect::<Vec<_>>(), inputs)?);
    }
    let (ok, delivered_again) =
        (links.values().all(|stage| *stage == Effects::default()), i64::try_from(records()?)? - inputs);
    Ok(Some(Report { ok, seed, inputs, faults, links, delivered_again }))
}

/// Reads the effects of the second stage from its fjall store.
async fn second_stage_effects(folder: PathBuf) -> Result<Vec<i64>> {
    let store = FjallStore::open(FjallConfig::new(folder)?).await?;
    let (view, mut numbers, mut after) = (store.view("second")?, Vec::new(), None);
    while let page = view.scan(after.as_deref(), 10_000)?
        && let Some((last, _)) = page.last()
    {
        after = Some(last.clone());
        for (_, number) in &page {
            numbers.push(std::str::from_utf8(number)?.parse()?);
        }
    }
    store.close().await?;
    Ok(numbers)
}

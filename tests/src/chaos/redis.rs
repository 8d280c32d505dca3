//! A chaos run on the Redis store. Two workers share a Redis that has a replica and a Sentinel. The primary is
//! killed, failed over and paused, and the workers' tasks are aborted.
//!
//! A handler may run again if a fault prevented its outcome from being stored. No handler may start after a delivery
//! with the same message ID has been settled.

use std::collections::{BTreeMap, HashSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use einmal::worker::{Lanes, Worker, WorkerConfig};
use einmal::{Clock, Context, Failure, Idempotent, Policy, Scope, SystemClock};
use einmal_amqp::{AmqpConfig, AmqpConsumer, Queues};
use einmal_kafka::KafkaConsumer;
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::redis::Server;
use rand::rngs::StdRng;
use rand::seq::{IndexedMutRandom, IndexedRandom};
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::kafka::{PARTITIONS, produce};
use super::producer::Producer;
use super::run::Settings;
use crate::amqp::Queue;
use crate::kafka::Topic;
use crate::kill_points::Killer;
use crate::log_broker::{ObservedSource, id_of};
use crate::running::{POLL_INTERVAL, Progress, WAIT_TIMEOUT, until};
use crate::worker_files::{Lines, Tail, WorkerDir};

/// The workers' lease. It is long, because a store call may take only a third of it, and has to wait for two servers'
/// fsyncs on a busy machine.
const LEASE: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Fault {
    KillPrimary,
    FailOver,
    /// The primary is paused with SIGSTOP, sometimes for longer than the store's timeout.
    StopPrimary,
    DropWorker,
}

/// These faults are injected once in this order, and then chosen at random.
const FAULTS: [Fault; 4] = [Fault::KillPrimary, Fault::FailOver, Fault::StopPrimary, Fault::DropWorker];

/// The result of a run.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// Whether no message was lost, and no handler started for a settled message ID.
    pub ok: bool,
    seed: u64,
    produced: usize,
    distinct: usize,
    /// The number of message IDs that were settled before any handler had finished.
    lost: usize,
    started_after_settled: usize,
    /// The number of repeated complete runs for message IDs that were not settled yet.
    doubled_before_settled: usize,
    faults: BTreeMap<Fault, usize>,
}

/// Evaluates the log file in which handler starts, handler ends and settled deliveries appear in chronological order.
#[derive(Default)]
struct EventLog {
    report: Report,
    ended: HashSet<String>,
    settled_ids: HashSet<String>,
    settled: HashSet<usize>,
}

impl EventLog {
    fn read(&mut self, log: &mut Tail) -> Result<()> {
        for line in log.read_new()? {
            match line.split_once(' ').context("a log line has only one field")? {
                ("start", id) => {
                    self.report.started_after_settled += usize::from(self.settled_ids.contains(id))
                }
                ("end", id) if self.settled_ids.contains(id) => {}
                ("end", id) => {
                    self.report.doubled_before_settled += usize::from(!self.ended.insert(id.into()))
                }
                (number, _) => {
                    let id = id_of(number.parse()?);
                    self.report.lost += usize::from(!self.ended.contains(&id) & self.settled_ids.insert(id));
                    self.settled.insert(number.parse()?);
                }
            }
        }
        Ok(())
    }
}

/// The topic or queue that the workers consume.
enum Feed {
    Kafka(Topic),
    Amqp(Box<Queue>),
}

async fn work(feed: Arc<Feed>, config: RedisConfig, dir: WorkerDir) -> Result<()> {
    let store = loop {
        match RedisStore::connect(config.clone()).await {
            Err(error) if error.is_retryable() => sleep(5 * POLL_INTERVAL).await,
            other => break other?,
        }
    };
    let log = Arc::new(Lines::append_to(&dir.settled())?);
    let handler = move |context: Context| {
        let log = Arc::clone(&log);
        async move {
            log.push(&format!("start {}", context.key().id().as_str()))?;
            // This is long enough for each fault to interrupt some handlers.
            sleep(Duration::from_millis(100)).await;
            log.push(&format!("end {}", context.key().id().as_str())).map_err(Failure::from)
        }
    };
    // The limits are so high that injected faults never dead-letter a message.
    let policy = Policy::builder().lease(LEASE).max_attempts(1000).max_crashes(1000).build()?;
    let settings = einmal::Settings::new(Scope::new("chaos")?).policy(policy);
    let idempotent = Idempotent::new(store, handler, settings)?;
    let worker = Worker::new(&idempotent, WorkerConfig { lanes: Lanes::None, ..WorkerConfig::default() })?;
    let (health, no_killer, never) =
        (worker.health().clone(), Arc::new(Killer::new(None, 0)), CancellationToken::new());
    match &*feed {
        Feed::Kafka(topic) => {
            let (source, _member) = KafkaConsumer::start(&topic.config(topic.member()).build()?, health)?;
            worker.run(ObservedSource::new(source, &dir, no_killer)?, never).await?
        }
        Feed::Amqp(queue) => {
            let config = AmqpConfig::builder(&queue.address, &queue.name).build()?;
            let (source, _member) = AmqpConsumer::start(&config, health);
            worker.run(ObservedSource::new(source, &dir, no_killer)?, never).await?
        }
    };
    bail!("the worker's source has ended")
}

fn send_command(server: &Server, command: &str) -> Result<String> {
    let (mut stream, mut reply) = (TcpStream::connect(("127.0.0.1", server.port))?, String::new());
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    stream.write_all(format!("{command}\r\n").as_bytes())?;
    stream.shutdown(std::net::Shutdown::Write)?;
    stream.read_to_string(&mut reply)?;
    Ok(reply)
}

/// Injects faults for the configured time, redelivers every message, and counts the anomalies. `program` is the Redis
/// server binary. `broker` is the address of Kafka or, if it starts with `amqp`, of RabbitMQ.
///
/// # Errors
/// If something fails that the injected faults don't explain, or a message is never settled.
pub async fn run(settings: Settings, program: &Path, broker: String) -> Result<Report> {
    let folder = einmal_services::server_folder()?;
    let start = |name: &str, lines: &str| {
        let mut server = Server::new(program, &folder.path().join(name), &[lines])?;
        server.start().map(|()| server)
    };
    let follow = |primary: &Server| format!("replicaof 127.0.0.1 {}", primary.port);
    let mut primary = start("one", "")?;
    let mut replica = start("two", &follow(&primary))?;
    // A single Sentinel can't reach the quorum of 2, so it fails over only on command, however busy the machine is.
    let watch = format!(
        "sentinel monitor chaos 127.0.0.1 {} 2\nsentinel known-replica chaos 127.0.0.1 {}",
        primary.port, replica.port
    );
    let sentinel = start("sentinel", &watch)?;
    let config = RedisConfig::builder(format!("{}?master=chaos", sentinel.address()));
    let config = config.wait_for_replicas(1).timeout(LEASE / 3).build()?;

    let feed = Arc::new(if broker.starts_with("amqp") {
        Feed::Amqp(Box::new(Queue::on(broker, "chaos", Queues::quorum()).await?))
    } else {
        Feed::Kafka(Topic::create(broker, "chaos", PARTITIONS, &[]).await?)
    });
    let (producer_feed, runtime) = (Arc::clone(&feed), tokio::runtime::Handle::current());
    let producer = match &*feed {
        Feed::Kafka(topic) => produce(topic, settings.rate)?,
        Feed::Amqp(_) => Producer::start(move |pace| {
            while let (Feed::Amqp(queue), Some(numbers)) =
                (&*producer_feed, pace.next(settings.rate, POLL_INTERVAL))
            {
                runtime.block_on(queue.publish(numbers))?;
            }
            Ok(())
        }),
    };
    let dir = WorkerDir(folder.path().into());
    let spawn = || AbortOnDropHandle::new(tokio::spawn(work(Arc::clone(&feed), config.clone(), dir.clone())));
    let (mut workers, mut events, mut log) =
        ([spawn(), spawn()], EventLog::default(), Tail::new(dir.settled()));
    let mut wait = async |events: &mut EventLog,
                          workers: &mut [AbortOnDropHandle<Result<()>>],
                          condition: &dyn Fn(&EventLog) -> bool| {
        let mut progress = Progress::new("settled messages", usize::MAX);
        while !condition(events) {
            if let Some(worker) = workers.iter_mut().find(|worker| worker.is_finished()) {
                return worker.await?.context("a worker exited unexpectedly");
            }
            sleep(POLL_INTERVAL).await;
            events.read(&mut log)?;
            progress
                .has_reached_target(events.settled.len())
                .with_context(|| format!("{:?}", events.report))?;
        }
        Ok(())
    };

    let mut random = StdRng::seed_from_u64(settings.seed);
    let (end, mut initial_faults) = (SystemClock.monotonic() + settings.time, FAULTS.iter());
    while let Some(&fault) =
        initial_faults.next().or_else(|| FAULTS.choose(&mut random).filter(|_| SystemClock.monotonic() < end))
    {
        // An outcome for a new ID also proves that the replica has caught up.
        let sent = producer.sent();
        let is_new = |number| id_of(number) == format!("m{number}");
        let has_new_outcome = |events: &EventLog| {
            (sent..producer.sent()).any(|number| events.settled.contains(&number) && is_new(number))
        };
        wait(&mut events, &mut workers, &has_new_outcome).await?;
        sleep(Duration::from_millis(random.random_range(0..1_000))).await;
        *events.report.faults.entry(fault).or_default() += 1;
        match fault {
            // `start` first kills the running server.
            Fault::KillPrimary => primary.start()?,
            Fault::FailOver => {
                primary.kill();
                until("the failover", || {
                    // Sentinel refuses this command while a failover is in progress, and when no replica is left.
                    send_command(&sentinel, "SENTINEL FAILOVER chaos")?;
                    let reply = send_command(&sentinel, "SENTINEL MASTER chaos")?;
                    Ok(reply.lines().skip_while(|line| *line != "port").nth(2)
                        == Some(&replica.port.to_string()))
                })
                .await?;
                std::mem::swap(&mut primary, &mut replica);
                replica.start()?;
                // Sentinel would send the same command, but only ten seconds later.
                ensure!(
                    send_command(&replica, &follow(&primary))?.starts_with("+OK"),
                    "the old primary refused to become a replica"
                );
            }
            Fault::StopPrimary => {
                let pid =
                    primary.pid().and_then(|pid| Pid::from_raw(pid.cast_signed())).context("no primary")?;
                kill_process(pid, Signal::STOP)?;
                sleep(Duration::from_millis(random.random_range(200..4_000))).await;
                kill_process(pid, Signal::CONT)?;
            }
            Fault::DropWorker => {
                let worker = workers.choose_mut(&mut random).context("no worker")?;
                ensure!(!worker.is_finished(), "a worker exited unexpectedly");
                *worker = spawn();
            }
        }
    }

    let produced = tokio::task::spawn_blocking(move || producer.finish()).await??;
    let has_reached_target = |events: &EventLog| events.settled.len() == produced;
    wait(&mut events, &mut workers, &has_reached_target).await?;
    // Send every message again, to new workers. If Redis has lost an outcome, its handler runs again.
    workers = [spawn(), spawn()];
    events.settled.clear();
    match &*feed {
        Feed::Kafka(topic) => topic.produce(0..produced)?,
        Feed::Amqp(queue) => queue.publish(0..produced).await?,
    }
    wait(&mut events, &mut workers, &has_reached_target).await?;
    let ok = events.report.lost == 0 && events.report.started_after_settled == 0;
    Ok(Report { ok, seed: settings.seed, produced, distinct: events.settled_ids.len(), ..events.report })
}

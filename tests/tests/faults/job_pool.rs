//! Tests of job workers that share a real PostgreSQL or Redis store.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use einmal::jobs::{Job, Jobs, Status};
use einmal::{Context, DedupStore, Failure, Policy};
use einmal_postgres::{PostgresConfig, PostgresStore};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::postgres::drop_schema_sql;
use einmal_services::redis::{Flavour, Server};
use einmal_services::wait::{until, until_async};
use einmal_services::{Service, address_or_skip};
use einmal_tests::running::WAIT_TIMEOUT;
use einmal_tests::shared_store::LEASE;
use tokio::sync::RwLock;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// The number of handlers of each worker.
const SLOTS: usize = 2;
/// The environment variable that passes the store's name and address to a child process.
const CHILD_ENV: &str = "EINMAL_KILLED_JOB_WORKER";
/// What a child process prints when one of its handlers hangs.
const HANGS: &str = "a handler hangs";

type Store = Arc<dyn DedupStore>;

/// Turns each function into two tests, one on each server.
macro_rules! on_postgres_and_redis {
    ($($name:ident),+ $(,)?) => {$(
        mod $name {
            #[tokio::test(flavor = "multi_thread")]
            async fn postgres() {
                super::on_postgres(super::$name).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn redis() {
                super::on_redis(super::$name).await;
            }
        }
    )+};
}

on_postgres_and_redis!(jobs_are_shared_evenly_among_3_7_and_40_workers, killed_workers_lose_no_job,);

pub(crate) async fn on_postgres(test: impl AsyncFnOnce(&Fixture)) {
    let Some(address) = address_or_skip(Service::Postgres, std::thread::current().name().unwrap()) else {
        return;
    };
    let fixture = run(address, test).await;
    let (client, connection) =
        tokio_postgres::connect(&fixture.address, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute(&drop_schema_sql(&fixture.name)).await.unwrap();
}

pub(crate) async fn on_redis(test: impl AsyncFnOnce(&Fixture)) {
    let Some(program) = Flavour::Redis.program_or_skip() else { return };
    let folder = einmal_services::server_folder().unwrap();
    let mut server = Server::new(&program, folder.path(), &[]).unwrap();
    server.start().unwrap();
    run(server.address(), test).await;
}

async fn run(address: String, test: impl AsyncFnOnce(&Fixture)) -> Fixture {
    let name = format!("pool_{:08x}", rand::random::<u32>());
    let (store, (runs, gate, enqueued)) = (open(&name, &address).await, Default::default());
    let fixture = Fixture { name, address, store, runs, gate, enqueued };
    test(&fixture).await;
    fixture
}

pub(crate) async fn open(name: &str, address: &str) -> Store {
    if address.starts_with("redis") {
        let config = RedisConfig::builder(address).prefix(name).build().unwrap();
        return Arc::new(RedisStore::connect(config).await.unwrap());
    }
    let config = PostgresConfig::builder(address).schema(name).build().unwrap();
    Arc::new(PostgresStore::migrate_and_connect(config).await.unwrap())
}

fn jobs(store: &Store) -> Jobs {
    Jobs::builder(Arc::clone(store), "work").build().unwrap()
}

/// A store on a shared server, and a record of what its workers ran.
pub(crate) struct Fixture {
    pub(crate) name: String,
    pub(crate) address: String,
    store: Store,
    /// The number of the worker for each run of a handler.
    runs: Arc<Mutex<Vec<usize>>>,
    /// Handlers can't finish while this is locked for writing.
    gate: Arc<RwLock<()>>,
    enqueued: AtomicUsize,
}

struct RunningWorker(CancellationToken, JoinHandle<()>);

async fn stop(workers: Vec<RunningWorker>) {
    workers.iter().for_each(|worker| worker.0.cancel());
    for worker in workers {
        worker.1.await.unwrap();
    }
}

impl Fixture {
    async fn connect(&self) -> Store {
        open(&self.name, &self.address).await
    }

    fn start(&self, number: usize, store: &Store) -> RunningWorker {
        let (runs, gate) = (Arc::clone(&self.runs), Arc::clone(&self.gate));
        let handler = move |_: Context| {
            runs.lock().unwrap().push(number);
            let gate = Arc::clone(&gate);
            async move {
                drop(gate.read().await);
                Ok::<_, Failure>(())
            }
        };
        let policy = Policy::builder().max_crashes(100).build().unwrap();
        let worker =
            jobs(store).worker().policy(policy).concurrency(SLOTS).build(Arc::clone(store), handler).unwrap();
        let shutdown = CancellationToken::new();
        RunningWorker(
            shutdown.clone(),
            tokio::spawn(async move { worker.run(shutdown).await.map(drop).unwrap() }),
        )
    }

    fn runs(&self) -> Vec<usize> {
        self.runs.lock().unwrap().clone()
    }

    async fn enqueue(&self, count: usize) {
        let first = self.enqueued.fetch_add(count, Ordering::Relaxed);
        jobs(&self.store)
            .enqueue_all((first..first + count).map(|id| Job::new(id.to_string(), "")))
            .await
            .unwrap();
    }

    async fn until_empty(&self) {
        let queue = self.store.queue().unwrap();
        until_async("an empty queue", WAIT_TIMEOUT, async || queue.look().await.unwrap().is_empty()).await;
    }

    /// Enqueues one job for each slot, and checks that all of them run at the same time.
    async fn assert_all_slots_are_used(&self, workers: usize) {
        let (closed, before) = (self.gate.write().await, self.runs().len());
        self.enqueue(workers * SLOTS).await;
        until("a job in every slot", WAIT_TIMEOUT, || self.runs().len() >= before + workers * SLOTS).await;
        drop(closed);
        self.until_empty().await;
        let mut shares = vec![0; workers];
        self.runs()[before..].iter().for_each(|worker| shares[*worker] += 1);
        assert_eq!(shares, vec![SLOTS; workers]);
    }
}

async fn jobs_are_shared_evenly_among_3_7_and_40_workers(fixture: &Fixture) {
    // The workers share seven connection pools, because other tests need the server's connections too.
    let stores = futures_util::future::join_all((0..7).map(|_| fixture.connect())).await;
    let mut workers = Vec::new();
    for count in [3, 7, 40] {
        workers.extend((workers.len()..count).map(|number| fixture.start(number, &stores[number % 7])));
        for _ in 0..3 {
            fixture.assert_all_slots_are_used(count).await;
        }
    }
    stop(workers).await;
}

/// The body of a child process, whose handlers hang after twenty jobs.
#[tokio::test]
#[ignore = "not a test: other tests start it as a child process"]
async fn child_worker() {
    let Ok(target) = std::env::var(CHILD_ENV) else { return };
    let (name, address) = target.split_once(' ').unwrap();
    let (store, runs) = (open(name, address).await, AtomicUsize::new(0));
    let handler = move |_: Context| {
        let hangs = runs.fetch_add(1, Ordering::Relaxed) >= 20;
        async move {
            if hangs {
                println!("{HANGS}");
                std::future::pending::<()>().await;
            }
            Ok::<_, Failure>(())
        }
    };
    let policy = Policy::builder().lease(LEASE).max_crashes(100).build().unwrap();
    let worker = jobs(&store).worker().policy(policy).concurrency(SLOTS).build(store, handler).unwrap();
    // The timeout ends a process whose test has failed.
    let _ = tokio::time::timeout(WAIT_TIMEOUT, worker.run(CancellationToken::new())).await;
}

fn spawn_child(fixture: &Fixture) -> Child {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--ignored", "--exact", "job_pool::child_worker", "--nocapture"]);
    command
        .env(CHILD_ENV, format!("{} {}", fixture.name, fixture.address))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap()
}

async fn killed_workers_lose_no_job(fixture: &Fixture) {
    const JOBS: usize = 400;
    fixture.enqueue(JOBS).await;
    for _ in 0..3 {
        for mut child in [(); 3].map(|()| spawn_child(fixture)) {
            let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
            assert!(lines.any(|line| line.unwrap().contains(HANGS)));
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }
    let survivor = fixture.start(0, &fixture.store);
    fixture.until_empty().await;
    stop(vec![survivor]).await;

    let (jobs, mut interruptions) = (jobs(&fixture.store), 0);
    for id in 0..JOBS {
        let status = jobs.status(&id.to_string()).await.unwrap();
        let Some(Status::Done(outcome)) = status else { panic!("{id}: {status:?}") };
        interruptions += outcome.attempt - 1;
    }
    assert!(
        interruptions >= 9,
        "each kill interrupts a handler, but there were {interruptions} interruptions"
    );
}

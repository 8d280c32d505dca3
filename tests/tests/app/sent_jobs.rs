//! Cancelling and rescheduling the jobs that a handler has sent, on every store.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::jobs::Status;
use einmal::outbox::{Outbox, Sender};
use einmal::{
    Context, DedupKey, DedupStore, Failure, FjallConfig, FjallStore, Idempotent, MemoryStore, MessageId,
    Scope, Settings, SledConfig, SledStore,
};
use einmal_app::{Job, Jobs, Plain, Service};
use einmal_postgres::{PostgresConfig, PostgresStore};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::address_or_skip;
use einmal_services::redis::{Flavour, Server};
use einmal_services::wait::until_async;

use crate::common::{Running, TIMEOUT, until};

const MONTH: Duration = Duration::from_secs(30 * 24 * 3600);

async fn send(store: &(impl DedupStore + Clone), jobs: &Jobs, all: Vec<Job>) {
    let scope = Scope::new("orders").unwrap();
    let settings = Settings::new(scope.clone()).outbox(Outbox::new([jobs.name()]));
    let work = async |out: Sender| {
        all.into_iter().try_for_each(|job| out.send(jobs.message(job).unwrap()).map(drop))
    };
    let key = DedupKey::new(scope, MessageId::new("order").unwrap());
    let _ = Idempotent::without_handler(store.clone(), settings)
        .unwrap()
        .run_sending(&key, None, work)
        .await
        .unwrap();
}

async fn assert_sent_jobs_can_be_amended(store: impl DedupStore + Clone) {
    let jobs = Jobs::builder(store.clone(), "timers").build().unwrap();
    let job = |id: &str| Job::new(id, id.to_owned());
    let all = vec![
        job("ready"),
        job("delayed").after(MONTH),
        job("twice").after(MONTH),
        job("twice"),
        job("due").after(Duration::from_millis(1)),
        job("later"),
        job("sooner").ordering_key("other").after(MONTH),
        job("fails").ordering_key("key"),
        job("held").ordering_key("key"),
        job("retried"),
        job("last").ordering_key("key"),
    ];
    send(&store, &jobs, all).await;
    let cancel = async |id| assert_eq!(jobs.cancel(id).await.unwrap(), Some(Status::Cancelled), "{id}");
    for id in ["ready", "delayed", "twice", "due"] {
        cancel(id).await;
    }
    assert_eq!(jobs.cancel("unknown").await.unwrap(), None);
    for (id, delay, is_known) in
        [("later", MONTH, true), ("sooner", Duration::ZERO, true), ("unknown", MONTH, false)]
    {
        assert_eq!(jobs.reschedule(id, delay).await.unwrap(), is_known, "{id}");
    }

    let runs = Arc::new(Mutex::new(BTreeMap::<String, u32>::new()));
    let counted = Arc::clone(&runs);
    let handler = move |context: Context| {
        let id = String::from_utf8_lossy(context.payload()).into_owned();
        let snoozes = id == "fails" || id == "retried" && !counted.lock().unwrap().contains_key(&id);
        let result = if snoozes { Err(Failure::snooze(Duration::from_secs(3600))) } else { Ok(()) };
        *counted.lock().unwrap().entry(id).or_default() += 1;
        std::future::ready(result)
    };
    let running = Running::start(Service::builder(store.clone()).consume(&jobs, Plain(handler)));
    until("the first attempts", || {
        ["fails", "retried"].iter().all(|id| runs.lock().unwrap().contains_key(*id))
    })
    .await;
    until_async("the new time", TIMEOUT, async || jobs.reschedule("retried", Duration::ZERO).await.unwrap())
        .await;
    cancel("held").await;
    until_async("the cancellation", TIMEOUT, async || {
        jobs.cancel("fails").await.unwrap() == Some(Status::Cancelled)
    })
    .await;
    let waiting = async || {
        store.queue().unwrap().look().await.unwrap().iter().map(|counts| counts.waiting).sum::<u64>()
    };
    until_async("all but the postponed job", TIMEOUT, async || waiting().await == 1).await;
    assert!(jobs.status("later").await.unwrap().unwrap().is_open());
    running.stop().await.unwrap();
    assert_eq!(
        *runs.lock().unwrap(),
        [("fails", 1), ("last", 1), ("retried", 2), ("sooner", 1)]
            .map(|(id, runs)| (id.to_owned(), runs))
            .into()
    );
}

#[tokio::test]
async fn sent_jobs_can_be_amended_in_memory_and_on_embedded_stores() {
    let folder = tempfile::tempdir().unwrap();
    assert_sent_jobs_can_be_amended(MemoryStore::default()).await;
    let sled = SledConfig::new(folder.path().join("sled")).unwrap();
    assert_sent_jobs_can_be_amended(SledStore::open(sled).await.unwrap()).await;
    let fjall = FjallConfig::new(folder.path().join("fjall")).unwrap();
    assert_sent_jobs_can_be_amended(FjallStore::open(fjall).await.unwrap()).await;
}

#[tokio::test]
async fn sent_jobs_can_be_amended_on_postgres() {
    let test = "sent_jobs_can_be_amended_on_postgres";
    let Some(address) = address_or_skip(einmal_services::Service::Postgres, test) else { return };
    let schema = format!("sent_{:08x}", rand::random::<u32>());
    let config = PostgresConfig::builder(&address).schema(schema).build().unwrap();
    assert_sent_jobs_can_be_amended(PostgresStore::migrate_and_connect(config).await.unwrap()).await;
}

#[tokio::test]
async fn sent_jobs_can_be_amended_on_redis() {
    let Some(program) = Flavour::Redis.program_or_skip() else { return };
    let folder = tempfile::tempdir().unwrap();
    let mut redis = Server::new(&program, folder.path(), &[]).unwrap();
    redis.start().unwrap();
    let config = RedisConfig::new(redis.address()).unwrap();
    assert_sent_jobs_can_be_amended(RedisStore::connect(config).await.unwrap()).await;
}

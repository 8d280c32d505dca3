//! Tests for jobs that are enqueued in a transaction, and for their retention after the outcome, with every client.

use std::time::Duration;

use einmal::claim::{Phase, Token};
use einmal::jobs::{Enqueued, Job, JobWorker, Jobs};
use einmal::operator::{Filter, Operator, RedriveOptions};
use einmal::{
    Context, DedupKey, DedupStore, DedupStoreExt, Failure, MessageId, Policy, Scope, TransactionalStore,
};
use einmal_postgres::PostgresStore;
use tokio_util::sync::CancellationToken;

use crate::common::drivers::{Driver, test_every_driver};
use crate::common::ledger::{Ledger, Sql};
use crate::common::proxy::recording;
use crate::common::{Schema, WAIT_TIMEOUT, claim, request, until_row};

const RETENTION: Duration = Duration::from_secs(36 * 3600);

/// Runs the worker until the queue is empty.
pub(crate) async fn run_until_empty(store: &impl DedupStore, worker: JobWorker) {
    let stop = CancellationToken::new();
    let empty = async {
        while !store.queue().unwrap().look().await.unwrap().is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        stop.cancel();
    };
    let both = Box::pin(async { tokio::join!(worker.run(stop.clone()), empty).0 });
    tokio::time::timeout(Duration::from_secs(120), both).await.unwrap().unwrap();
}

async fn assert_only_committed_jobs_run<S: TransactionalStore<Tx: Sql> + Clone>(ledger: &Ledger, store: &S) {
    let (jobs, held) = (Jobs::builder(store.clone(), "own").build().unwrap(), claim(store, "own").await);
    let begin = async |id: &str| {
        let mut tx = store.begin(&held).await.unwrap();
        store.attach(&mut tx, vec![jobs.entry(Job::new(id, "")).unwrap()].into()).await.unwrap();
        tx
    };
    drop(begin("dropped").await);
    let mut failed = begin("failed").await;
    failed.run("SELECT 1 / 0".to_owned()).await.unwrap_err();
    store.commit_alone(failed).await.unwrap_err();
    // The job is enqueued twice before it runs, and once more afterwards.
    for times in [2, 1] {
        for _ in 0..times {
            assert!(store.commit_alone(begin("committed").await).await.unwrap());
        }
        run_until_empty(store, jobs.worker().build_in_tx(store.clone(), ledger.clone()).unwrap()).await;
        assert_eq!(ledger.commits().await, ["committed"]);
    }
    assert_eq!(["dropped", "failed", "committed"].map(|id| ledger.runs(id)), [0, 0, 1]);
    assert_eq!(jobs.status("dropped").await.unwrap(), None);
}

/// A waiting job's key never expires, so every way of committing an outcome must start its retention. Returns whether
/// any jobs shared a commit.
async fn assert_retention_starts_at_the_outcome<S: TransactionalStore<Tx: Sql> + Clone>(
    ledger: &Ledger,
    store: &S,
    kind: &str,
) -> bool {
    ledger.schema.run("DELETE FROM @.ledger").await;
    let jobs = Jobs::builder(store.clone(), kind).build().unwrap();
    let ids = Vec::from_iter((0..20).map(|number| format!("{kind}-{number}")));
    let enqueue = async || jobs.enqueue_all(ids.iter().map(|id| Job::new(id, ""))).await.unwrap();
    assert!(enqueue().await.iter().all(|response| matches!(response, Ok(Enqueued::New))));
    ledger.schema.advance(10 * RETENTION).await;

    let policy = Policy::builder().retention(RETENTION).batch(100, Duration::ZERO);
    let worker =
        jobs.worker().policy(policy.shared_tx(if kind == "shared" { 32 } else { 1 }).build().unwrap());
    let worker = match kind {
        "batch" => worker.build_batch_in_tx(store.clone(), ledger.clone()),
        _ => worker.build_in_tx(store.clone(), ledger.clone()),
    };
    run_until_empty(store, worker.unwrap()).await;
    let commits = ledger.commits().await;
    assert_eq!(commits.join(" ").split(' ').count(), ids.len(), "{kind}");
    for id in &ids {
        let key = DedupKey::new(Scope::new(jobs.name()).unwrap(), MessageId::new(id).unwrap());
        let record = store.get(&key).await.unwrap().unwrap();
        let Phase::Completed(outcome) = &record.phase else { panic!("{record:?}") };
        let retained = record.expires_at.since(outcome.at);
        assert!(retained.abs_diff(RETENTION) < Duration::from_secs(60), "{id} is retained for {retained:?}");
    }
    assert!(
        enqueue()
            .await
            .iter()
            .all(|response| matches!(response, Ok(Enqueued::Known(status)) if !status.is_open()))
    );

    // The purge finds records by a separate column, `look_at`, which must have been updated too.
    ledger.schema.advance(RETENTION).await;
    store.purge_expired(1000).await.unwrap();
    let left = ledger.schema.sql("SELECT FROM @.records");
    assert_eq!(ledger.schema.client().await.query(&left, &[]).await.unwrap().len(), 0, "{kind}");
    commits.len() < ids.len()
}

async fn assert_job_guarantees<S: TransactionalStore<Tx: Sql> + Clone>(ledger: &Ledger, store: S) {
    assert_only_committed_jobs_run(ledger, &store).await;
    assert!(!assert_retention_starts_at_the_outcome(ledger, &store, "single").await);
    for kind in ["shared", "batch"] {
        // On a busy machine, the time limit of a shared transaction can expire after one job.
        let mut tries = 0..20;
        while !assert_retention_starts_at_the_outcome(ledger, &store, kind).await {
            assert!(tries.next().is_some(), "{kind}: no jobs ever shared a commit");
        }
    }
}

#[tokio::test]
async fn job_runs_only_if_committed_and_its_retention_starts_at_its_outcome() {
    let Some(ledger) = Ledger::create().await else { return };
    assert_job_guarantees(&ledger, ledger.schema.store().await).await;
}

#[tokio::test]
async fn job_in_a_user_transaction_runs_only_if_that_commits() {
    let Some(ledger) = Ledger::create().await else { return };
    let (store, mut client) = (ledger.schema.store().await, ledger.schema.client().await);
    let jobs = Jobs::builder(store.clone(), "own").build().unwrap();
    for id in ["undone", "committed"] {
        let own = client.transaction().await.unwrap();
        store.push_in(&own, vec![jobs.entry(Job::new(id, "")).unwrap()]).await.unwrap();
        if id == "undone" { own.rollback().await } else { own.commit().await }.unwrap();
    }
    // Use another store, as another process would.
    let other = ledger.schema.store().await;
    let worker = Jobs::builder(other.clone(), "own").build().unwrap().worker();
    run_until_empty(&store, worker.build_in_tx(other, ledger.clone()).unwrap()).await;
    assert_eq!(["undone", "committed"].map(|id| ledger.runs(id)), [0, 1]);
    assert_eq!(ledger.commits().await, ["committed"]);
}

#[cfg(feature = "sqlx-0_9")]
#[tokio::test]
async fn job_guarantees_hold_with_sqlx() {
    let Some(ledger) = Ledger::create().await else { return };
    let pool = sqlx_0_9::PgPool::connect(ledger.schema.address()).await.unwrap();
    let inbox = einmal_postgres::Inbox::new(ledger.schema.store().await, pool.clone()).await.unwrap();
    assert_job_guarantees(&ledger, inbox).await;
    pool.close().await;
}

#[cfg(feature = "diesel-async")]
#[tokio::test]
async fn job_guarantees_hold_with_diesel() {
    use diesel_async::AsyncPgConnection;
    use diesel_async::pooled_connection::{AsyncDieselConnectionManager, deadpool::Pool};
    use einmal_postgres::{DieselPool, Inbox};

    let Some(ledger) = Ledger::create().await else { return };
    let manager = AsyncDieselConnectionManager::<AsyncPgConnection>::new(ledger.schema.address());
    let pool = DieselPool::new(Pool::builder(manager).build().unwrap(), async |pool| pool.get().await);
    assert_job_guarantees(&ledger, Inbox::new(ledger.schema.store().await, pool).await.unwrap()).await;
}

/// Another session locks the shards in ascending order, as `queue_pool_finish` does, and is in the middle of that when
/// the batch commits.
async fn batch_from_the_queue_does_not_deadlock_on_its_shards<D: Driver>() {
    let Some(ledger) = Ledger::create().await else { return };
    let (schema, other) = (&ledger.schema, ledger.schema.client().await);
    let store = D::wrap(schema.store().await, schema.address()).await;
    let jobs = Jobs::builder(store.clone(), "batch").build().unwrap();
    let ids = Vec::from_iter((0..20).map(|number| number.to_string()));
    jobs.enqueue_all(ids.iter().map(|id| Job::new(id, ""))).await.unwrap();
    let lock = |shards: &str| {
        schema.sql(&format!(
            "SELECT pg_advisory_xact_lock(@.queue_key(queue), shard)
            FROM (SELECT DISTINCT queue, shard FROM @.queue_ready ORDER BY shard {shards}) s"
        ))
    };
    other.batch_execute(&format!("BEGIN; {}", lock("LIMIT 1"))).await.unwrap();

    let policy = Policy::builder().batch(ids.len(), Duration::from_secs(60)).build().unwrap();
    let worker = jobs.worker().policy(policy).build_batch_in_tx(store.clone(), ledger.clone()).unwrap();
    tokio::join!(run_until_empty(&store, worker), async {
        let waiter =
            "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
        until_row(&other, waiter).await;
        other.batch_execute(&format!("{}; COMMIT", lock(""))).await.unwrap();
    });
    assert_eq!((ledger.commits().await.len(), ledger.runs("0")), (1, 1));
}

test_every_driver!(batch_from_the_queue_does_not_deadlock_on_its_shards);

#[tokio::test]
async fn job_that_is_overdue_by_a_minute_has_an_age_unless_its_queue_is_held() {
    let Some(schema) = Schema::create().await else { return };
    let (store, minute) = (schema.store().await, Duration::from_secs(60));
    let (queue, jobs) = (store.queue().unwrap(), Jobs::builder(store.clone(), "old").build().unwrap());
    let entry = |minutes: u32| jobs.entry(Job::new(minutes.to_string(), "").after(minutes * minute)).unwrap();
    queue.push([60, 10, 90].map(entry).into()).await.unwrap();
    let minutes_overdue = async || queue.look().await.unwrap()[0].oldest.map(|age| age.as_secs() / 60);
    assert_eq!(minutes_overdue().await, None);
    schema.advance(10 * minute).await;
    assert_eq!(minutes_overdue().await, None);
    schema.advance(minute).await;
    assert_eq!(minutes_overdue().await, Some(1));
    queue.join_pool(Token::random(), &entry(0).queue, minute).await.unwrap();
    assert_eq!(minutes_overdue().await, None);
}

#[tokio::test]
async fn records_that_are_read_together_match_single_reads() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    let expired = claim(&store, "expired").await;
    store.complete(&expired, None).await.unwrap();
    schema.advance(2 * expired.rules.retention).await;
    store.complete(&claim(&store, "done").await, Some("result".into())).await.unwrap();
    claim(&store, "running").await;

    let keys = ["running", "absent", "done", "expired", "running"].map(|id| request(id).key);
    let mut expected = Vec::new();
    for key in &keys {
        expected.push(store.get(key).await.unwrap());
    }
    assert_eq!(Vec::from_iter(expected.iter().map(Option::is_some)), [true, false, true, false, true]);
    assert_eq!(
        store.queue().unwrap().__private_read_records(&keys.each_ref()).await.unwrap(),
        Some(expected)
    );
}

#[tokio::test]
async fn redrive_reads_the_records_of_its_dead_letters_together() {
    let Some(schema) = Schema::create().await else { return };
    let (proxy, sent) = recording(schema.address()).await;
    let recorded = PostgresStore::connect(schema.config_at(&proxy.address).build().unwrap()).await.unwrap();
    let operator = Operator::new(recorded);
    let jobs = Jobs::builder(schema.store().await, "rejected").build().unwrap();
    jobs.enqueue_all(["a", "b"].map(|id| Job::new(id, ""))).await.unwrap();
    let reject = async |_: Context| Err::<(), _>(Failure::reject("no"));
    let worker = jobs.worker().build(schema.store().await, reject).unwrap();
    let stop = CancellationToken::new();
    let select = async {
        while operator.select(&Filter::default()).await.unwrap().len() < 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        stop.cancel();
    };
    let both = Box::pin(async { tokio::join!(worker.run(stop.clone()), select).0 });
    tokio::time::timeout(WAIT_TIMEOUT, both).await.unwrap().unwrap();
    let selection = operator.select(&Filter::default()).await.unwrap();
    sent.lock().unwrap().clear();
    operator.preview(&selection, &RedriveOptions::default()).await.unwrap();

    // In an array parameter, only a length is between two keys.
    let key =
        |id: &str| DedupKey::new(Scope::new(jobs.name()).unwrap(), MessageId::new(id).unwrap()).encode();
    let len = u32::try_from(key("a").len()).unwrap().to_be_bytes().to_vec();
    let arrays =
        [("a", "b"), ("b", "a")].map(|(first, second)| [key(first), len.clone(), key(second)].concat());
    let sent = sent.lock().unwrap();
    assert!(arrays.iter().any(|array| sent.windows(array.len()).any(|window| window == array.as_slice())));
}

//! Tests of jobs on sled and fjall, covering restarts, transactions and large payloads.

use std::time::Duration;

use async_trait::async_trait;
use einmal::jobs::{Job, Jobs, Status};
use einmal::{
    Answers, BatchTxHandler, Context, DedupKey, DedupStore, Failure, FjallConfig, FjallStore, FjallTx,
    MessageId, Reply, Scope, SledConfig, SledStore, SledTx, TransactionalStore, TxHandler,
};

use crate::common::{policy, with_timeout};
use crate::jobs::RunningJobWorker;

async fn wait_until_done(jobs: &Jobs, id: &str) {
    // A job that was enqueued in a transaction has no status until it runs.
    with_timeout(async {
        while !matches!(jobs.wait(id, Duration::MAX).await.unwrap(), Some(Status::Done(_))) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

async fn assert_ended(store: &impl DedupStore, id: &str) {
    let key = DedupKey::new(Scope::new("jobs:q").unwrap(), MessageId::new(id).unwrap());
    assert!(
        !store.get(&key).await.unwrap().unwrap().is_accepted(),
        "the record must have the policy's retention"
    );
    assert!(store.queue().unwrap().look().await.unwrap().is_empty());
}

/// Appends each job to a table. The job "first" also enqueues a job named after its attempt number, and fails once.
struct LedgerHandler(SledStore, Jobs);

#[async_trait]
impl TxHandler<SledStore> for LedgerHandler {
    async fn handle(&self, context: Context, tx: &mut SledTx) -> Result<Reply, Failure> {
        tx.append("books", format!("{} {}", context.key().id(), context.payload().len()))?;
        if context.payload() == b"first" {
            let next = self.1.entry(Job::new(format!("next-{}", context.attempt()), ""))?;
            self.0.attach(tx, vec![next].into()).await?;
            if context.attempt() == 1 {
                return Err(Failure::retry("not yet"));
            }
        }
        Ok(Reply::none())
    }
}

#[tokio::test]
async fn jobs_survive_a_restart_and_are_enqueued_in_a_transaction() {
    let directory = tempfile::tempdir().unwrap();
    let open = async || {
        let store = SledStore::open(SledConfig::new(directory.path()).unwrap()).await.unwrap();
        (Jobs::builder(store.clone(), "q").build().unwrap(), store)
    };
    let (jobs, store) = open().await;
    jobs.enqueue_all([Job::new("first", "first"), Job::new("large", vec![7; 25 << 20])]).await.unwrap();
    store.close().await.unwrap();

    let (jobs, store) = open().await;
    let worker = jobs.worker().policy(policy().build().unwrap());
    let job_worker = RunningJobWorker::spawn(
        worker.build_in_tx(store.clone(), LedgerHandler(store.clone(), jobs.clone())).unwrap(),
    );
    for id in ["first", "large", "next-2"] {
        wait_until_done(&jobs, id).await;
    }
    job_worker.stop().await;
    assert_eq!(store.view("books").unwrap().len().unwrap(), 3);
    assert_ended(&store, "first").await;
}

struct BatchLedgerHandler;

#[async_trait]
impl BatchTxHandler<FjallStore> for BatchLedgerHandler {
    async fn handle(&self, batch: Vec<Context>, tx: &mut FjallTx) -> Result<Answers, Failure> {
        tx.append("batches", batch.len().to_string())?;
        Ok(batch.iter().map(|_| Ok(Reply::none())).collect())
    }
}

#[tokio::test]
async fn batch_of_jobs_is_removed_from_the_queue_in_its_transaction() {
    let directory = tempfile::tempdir().unwrap();
    let store = FjallStore::open(FjallConfig::new(directory.path()).unwrap()).await.unwrap();
    let jobs = Jobs::builder(store.clone(), "q").build().unwrap();
    jobs.enqueue_all((0..50).map(|number| Job::new(number.to_string(), ""))).await.unwrap();
    let worker = jobs.worker().policy(policy().batch(50, Duration::from_secs(60)).build().unwrap());
    let job_worker =
        RunningJobWorker::spawn(worker.build_batch_in_tx(store.clone(), BatchLedgerHandler).unwrap());
    wait_until_done(&jobs, "49").await;
    assert_ended(&store, "49").await;
    let worker = std::sync::Arc::clone(&job_worker.worker);
    job_worker.stop().await;
    assert_eq!((store.view("batches").unwrap().len().unwrap(), worker.summary().received), (1, 50));
}

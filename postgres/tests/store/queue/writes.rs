//! Tests for queue entries that are added in a handler's transaction or in the user's own.

use std::time::Duration;

use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Refusal, Rules, SettleAnswer, SettleRequest, Transition,
};
use einmal::store::queue::{AcceptRequest, History, QueueChanges, QueueStore, UNTIL_OUTCOME, Verdict};
use einmal::{DedupStore, DedupStoreExt, TransactionalStore, TxAnswer};
use einmal_postgres::PostgresStore;
use futures_util::future::join_all;
use tokio_postgres::IsolationLevel;

use super::{drain, entry, name, take};
use crate::common::ledger::Sql;
use crate::common::{Schema, claim, request};

fn complete(claim: &Claim) -> SettleRequest {
    SettleRequest { claim: claim.clone(), verb: Transition::Complete { result: None }, group: None }
}

/// Checks this with one entry and with two, which use different statements. `clients.rs` calls it for each client.
pub(crate) async fn assert_entries_are_stored_only_on_commit<S: TransactionalStore<Tx: Sql>>(
    schema: &Schema,
    inbox: &S,
) {
    let store = schema.store().await;
    assert_eq!(inbox.queue().unwrap().look().await.unwrap(), []);
    for bodies in [&["a"][..], &["a", "\0\\\""]] {
        let send = async |claim: &Claim| {
            let mut tx = inbox.begin(claim).await.unwrap();
            inbox
                .attach(&mut tx, Vec::from_iter(bodies.iter().map(|body| entry(7, body))).into())
                .await
                .unwrap();
            tx
        };
        let id = format!("sends {}", bodies.len());
        let lost = claim(inbox, &id).await;
        drop(send(&lost).await);
        let mut failed = send(&lost).await;
        failed.run("SELECT 1 / 0".to_owned()).await.unwrap_err();
        inbox.commit_alone(failed).await.unwrap_err();
        let late = send(&lost).await;
        inbox.release(&lost, Duration::ZERO).await.unwrap();
        let held = claim(inbox, &id).await;
        let refused = TxAnswer::Settled(SettleAnswer::Refused(Refusal::TakenOver));
        assert_eq!(inbox.commit(late, &lost, None).await.unwrap(), refused);
        assert_eq!((store.look().await.unwrap(), drain(&store).await), (vec![], vec![]));

        let mut tx = send(&held).await;
        inbox.savepoint(&mut tx, 1).await.unwrap();
        inbox.attach(&mut tx, vec![entry(7, "undone")].into()).await.unwrap();
        assert!(inbox.roll_back_to_savepoint(&mut tx, 1).await);
        inbox.commit(tx, &held, None).await.unwrap();
        // The outcome is already stored, so this commit must not add the entries again.
        inbox.commit(send(&held).await, &held, None).await.unwrap();
        assert_eq!(drain(&store).await, bodies);

        assert!(inbox.commit_alone(send(&held).await).await.unwrap());
        let mut tx = inbox.begin(&held).await.unwrap();
        for taken in take(&store).await {
            inbox
                .attach(
                    &mut tx,
                    QueueChanges { done: Some((name(), taken.place)), ..QueueChanges::default() },
                )
                .await
                .unwrap();
        }
        assert_eq!(store.look().await.unwrap()[0].waiting, bodies.len() as u64);
        assert!(inbox.commit_alone(tx).await.unwrap());
        assert_eq!(store.look().await.unwrap(), []);
    }
}

#[tokio::test]
async fn outcome_is_not_stored_if_its_entries_are_refused() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    schema.run("ALTER TABLE @.queue_ready ADD CHECK (false)").await;
    let held = claim(&store, "m").await;
    let mut tx = store.begin(&held).await.unwrap();
    store.attach(&mut tx, vec![entry(1, "secret")].into()).await.unwrap();
    let in_tx = store.commit(tx, &held, None).await.unwrap_err();
    let plain = store.settle_with(vec![(complete(&held), vec![entry(1, "secret")].into())]).await.remove(0);
    for error in [in_tx, plain.unwrap_err()].map(|error| format!("{error:?}")) {
        assert!(error.contains("23514") && !error.contains("secret") && !error.contains("736563"), "{error}");
    }
    assert_ne!(store.get(&held.key).await.unwrap().unwrap().phase_name(), "completed");
}

#[tokio::test]
async fn entry_that_commits_late_is_taken_and_blocks_no_other_writer() {
    let Some(schema) = Schema::create().await else { return };
    let (store, mut slow, mut other) = (schema.store().await, schema.client().await, schema.client().await);
    let slow = slow.build_transaction().isolation_level(IsolationLevel::Serializable).start().await.unwrap();
    slow.batch_execute("SET LOCAL synchronous_commit = off").await.unwrap();
    store.push_in(&slow, vec![entry(1, "first")]).await.unwrap();
    assert_eq!(slow.query_one("SHOW synchronous_commit", &[]).await.unwrap().get::<_, &str>(0), "on");

    other.batch_execute("SET lock_timeout = '10s'").await.unwrap();
    let undone = other.transaction().await.unwrap();
    store.push_in(&undone, vec![entry(1, "undone")]).await.unwrap();
    undone.rollback().await.unwrap();
    store.push(vec![entry(1, "second")]).await.unwrap();
    assert_eq!(drain(&store).await, ["second"]);
    slow.commit().await.unwrap();
    assert_eq!(drain(&store).await, ["first"]);
    assert_eq!(store.look().await.unwrap(), []);
}

/// The store sorts a batch by key, and splits it if it is large or contains a key twice.
#[tokio::test]
async fn entries_are_stored_in_the_order_of_their_requests() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    // 1,100 requests are more than the 1,000 that fit into one call.
    let ids: Vec<_> = (1000..2100).rev().map(|id| id.to_string()).collect();
    let mut requests = Vec::new();
    for (id, response) in ids.iter().zip(store.claim_many(ids.iter().map(|id| request(id)).collect()).await) {
        let Ok(ClaimAnswer::Acquired(claim)) = response else { panic!() };
        if id == "1010" {
            requests.push((
                SettleRequest { verb: Transition::Renew, ..complete(&claim) },
                QueueChanges::default(),
            ));
        }
        requests.push((complete(&claim), vec![entry(1, id)].into()));
    }
    assert!(store.settle_with(requests).await.iter().all(Result::is_ok));
    assert_eq!(drain(&store).await, ids);
}

#[tokio::test]
async fn queue_counts_of_closed_connections_are_merged() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    for _ in 0..40 {
        let mut client = schema.client().await;
        let tx = client.transaction().await.unwrap();
        store.push_in(&tx, vec![entry(1, "abc")]).await.unwrap();
        tx.commit().await.unwrap();
    }
    schema.advance(Duration::from_secs(11)).await;
    let counts = async || store.look().await.unwrap().pop().map(|counts| (counts.waiting, counts.bytes));
    assert_eq!([counts().await, counts().await], [Some((40, 120)); 2]);
    assert_eq!(schema.client().await.execute(&schema.sql("TABLE @.queue_counts"), &[]).await.unwrap(), 1);
    schema.run("DELETE FROM @.queue_ready WHERE number > (SELECT min(number) FROM @.queue_ready)").await;
    schema.run("SELECT @.queue_recount()").await;
    assert_eq!(counts().await, Some((1, 3)));
}

/// Accepts a key, and returns the claim with which a job worker would store its outcome.
async fn accepted(store: &PostgresStore, id: &str) -> Claim {
    let original = request(id);
    let accept =
        AcceptRequest { key: original.key.clone(), fingerprint: None, failed_in: None, entry: entry(1, id) };
    store.accept(vec![accept]).await.unwrap();
    let rules = original.rules;
    let mut unexpiring: Rules = rules;
    unexpiring.retention = UNTIL_OUTCOME;
    let response = store.claim(ClaimRequest { rules: unexpiring, ..original }).await.unwrap();
    let ClaimAnswer::Acquired(claim) = response else { panic!() };
    Claim { rules, ..claim }
}

#[tokio::test]
async fn accepted_keys_are_purged_whichever_statement_stored_their_outcome() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    let (single, in_tx) = (accepted(&store, "single").await, accepted(&store, "in tx").await);
    store.complete(&single, None).await.unwrap();
    store.commit(store.begin(&in_tx).await.unwrap(), &in_tx, None).await.unwrap();
    schema.advance(2 * single.rules.retention).await;
    assert_eq!(store.purge_expired(10).await.unwrap().removed, 2);
}

#[tokio::test]
async fn ordering_key_is_unblocked_after_concurrent_outcomes_remove_its_entries() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    store.push((0..8).map(|_| entry(1, "")).collect()).await.unwrap();
    let wait = Verdict::Wait { delay: Duration::ZERO, history: History::default() };
    store.finish(&name(), vec![(take(&store).await[0].place, wait)]).await.unwrap();
    let mut open = Vec::new();
    for taken in take(&store).await {
        let held = claim(&store, &taken.id.to_string()).await;
        let mut tx = store.begin(&held).await.unwrap();
        store
            .attach(&mut tx, QueueChanges { done: Some((name(), taken.place)), ..QueueChanges::default() })
            .await
            .unwrap();
        open.push(tx);
    }
    let committed = join_all(open.into_iter().map(|tx| store.commit_alone(tx))).await;
    assert_eq!(committed.into_iter().flatten().collect::<Vec<_>>(), [true; 8]);
    assert_eq!(schema.client().await.execute(&schema.sql("TABLE @.queue_waits"), &[]).await.unwrap(), 0);
}

#[cfg(feature = "sqlx-0_8")]
#[tokio::test]
async fn sqlx_entries_attach_to_a_user_transaction_but_not_to_an_ended_one() {
    let Some(schema) = Schema::create().await else { return };
    let (store, pool) = (schema.store().await, sqlx::PgPool::connect(schema.address()).await.unwrap());
    let inbox = einmal_postgres::Inbox::new(store.clone(), pool.clone()).await.unwrap();
    let mut ended = inbox.begin(&claim(&inbox, "m").await).await.unwrap();
    ended.run("SELECT 1 / 0".to_owned()).await.unwrap_err();
    sqlx::Acquire::begin(&mut ended).await.unwrap_err();
    inbox.attach(&mut ended, vec![entry(1, "ended")].into()).await.unwrap_err();
    drop(ended);

    let mut own = pool.begin().await.unwrap();
    inbox.attach(&mut own, vec![entry(1, "own")].into()).await.unwrap();
    assert_eq!(store.look().await.unwrap(), []);
    own.commit().await.unwrap();
    pool.close().await;
    assert_eq!(drain(&store).await, ["own"]);
}

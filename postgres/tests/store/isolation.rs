//! Tests for handlers' transactions above `READ COMMITTED`, with every client and in every inbox mode.

use std::time::Duration;

use einmal::claim::{SettleAnswer, SettleRequest, Standing, Transition};
use einmal::jobs::{Job, Jobs};
use einmal::store::queue::{QueueChanges, QueueStore};
use einmal::worker::Lanes;
use einmal::{DedupStore, DedupStoreExt, Policy, TransactionalStore};
use einmal_postgres::{Isolation, PostgresStore};
use futures_util::future::join_all;

use crate::common::drivers::{Driver, POOL_SIZE, test_every_driver};
use crate::common::ledger::{Ledger, MODES, Sql, Style};
use crate::common::{claim, request};
use crate::jobs::run_until_empty;
use crate::queue::{drain, entry, name, take};

test_every_driver!(
    serializable_retries_write_skew_without_counting_an_attempt,
    repeatable_read_retries_a_lost_update_without_counting_an_attempt,
    serializable_books_each_message_once_despite_faults,
    renewals_do_not_conflict_with_the_commit,
    handler_that_outlives_its_lease_commits_once,
    jobs_commit_once,
    finished_entries_are_removed_only_by_a_commit,
);

const LEVELS: [Isolation; 2] = [Isolation::RepeatableRead, Isolation::Serializable];

async fn open<D: Driver>(isolation: Isolation) -> Option<(Ledger, D::Store)> {
    let ledger = Ledger::create().await?;
    let config = ledger.schema.config().isolation(isolation).tx_connections(POOL_SIZE).build().unwrap();
    let store = D::wrap(PostgresStore::connect(config).await.unwrap(), ledger.schema.address()).await;
    Some((ledger, store))
}

async fn assert_completed_without_attempts(store: &impl DedupStore, ids: &str) {
    for id in ids.split(' ') {
        let record = store.get(&request(id).key).await.unwrap().unwrap();
        assert_eq!((record.phase_name(), record.counters.attempts()), ("completed", 0), "{id}");
    }
}

/// Checks that the message `id` commits only a run that saw its changed input, and that its neighbours are unharmed.
async fn assert_conflict_is_retried<D: Driver>(isolation: Isolation, id: &str) {
    let Some((ledger, store)) = open::<D>(isolation).await else { return };
    let (ids, mut sent) = (format!("a sends {id} z a"), 0);
    for mode in MODES {
        // Concurrent handlers could make the test's own transaction the one that fails.
        for (style, lanes) in Style::with_lanes().filter(|case| *case != (Style::Single, Lanes::None)) {
            ledger.clear().await;
            ledger.schema.run("UPDATE @.inputs SET value = ''").await;
            ledger.run(&store, (style, lanes), style.settings(mode), &ids).await;
            assert_eq!(
                ledger.booked(lanes).await,
                format!("a sends {id}+ z"),
                "{mode:?} {style:?} {lanes:?}"
            );
            assert_completed_without_attempts(&store, &ids).await;
            sent += 1;
            assert_eq!(store.queue().unwrap().look().await.unwrap()[0].waiting, sent);
        }
    }
}

async fn serializable_retries_write_skew_without_counting_an_attempt<D: Driver>() {
    assert_conflict_is_retried::<D>(Isolation::Serializable, "skewed").await;
}

async fn repeatable_read_retries_a_lost_update_without_counting_an_attempt<D: Driver>() {
    assert_conflict_is_retried::<D>(Isolation::RepeatableRead, "stale").await;
}

async fn serializable_books_each_message_once_despite_faults<D: Driver>() {
    join_all(MODES.map(async |mode| {
        let Some((ledger, store)) = open::<D>(Isolation::Serializable).await else { return };
        ledger.assert_each_message_is_booked_once(store, mode).await;
    }))
    .await;
}

async fn renewals_do_not_conflict_with_the_commit<D: Driver>() {
    for isolation in LEVELS {
        let Some((ledger, store)) = open::<D>(isolation).await else { return };
        let (first, second) = (claim(&store, "first").await, claim(&store, "second").await);
        let mut tx = store.begin_for_many(&first, &[&second], Duration::MAX).await.unwrap();
        tx.run(ledger.schema.sql("INSERT INTO @.ledger VALUES ('second')")).await.unwrap();
        for held in [&first, &second, &first, &second] {
            ledger.schema.advance(held.rules.lease / 3).await;
            assert_eq!(store.renew(held).await.unwrap(), SettleAnswer::Applied(Standing::Held));
        }
        let complete =
            |claim| SettleRequest { claim, verb: Transition::Complete { result: None }, group: None };
        assert!(store.commit_many(tx, [first, second].map(complete).into()).await.unwrap());
    }
}

async fn handler_that_outlives_its_lease_commits_once<D: Driver>() {
    let cases = LEVELS.into_iter().flat_map(|isolation| MODES.map(|mode| (isolation, mode)));
    join_all(cases.map(async |(isolation, mode)| {
        let Some((ledger, store)) = open::<D>(isolation).await else { return };
        // The handler takes 5 s, and the next message's claim is renewed meanwhile too.
        let policy = Policy::builder().lease(Duration::from_secs(4)).build().unwrap();
        let settings = Style::Single.settings(mode).policy(policy);
        ledger.run(&store, (Style::Single, Lanes::Partition), settings, "a long z").await;
        assert_eq!(ledger.commits().await, ["a", "long", "z"], "{isolation:?} {mode:?}");
        assert_eq!(ledger.runs("long"), 1, "{isolation:?} {mode:?}");
        assert_completed_without_attempts(&store, "a long z").await;
    }))
    .await;
}

async fn jobs_commit_once<D: Driver>() {
    for isolation in LEVELS {
        let Some((ledger, store)) = open::<D>(isolation).await else { return };
        let jobs = Jobs::builder(store.clone(), "jobs").build().unwrap();
        for (shared_tx, ids) in [(1, "a b c d e f"), (32, "g h i j k l"), (1, "stale")] {
            ledger.clear().await;
            jobs.enqueue_all(ids.split(' ').map(|id| Job::new(id, ""))).await.unwrap();
            let worker = jobs.worker().policy(Policy::builder().shared_tx(shared_tx).build().unwrap());
            run_until_empty(&store, worker.build_in_tx(store.clone(), ledger.clone()).unwrap()).await;
            assert_eq!(ledger.booked(Lanes::None).await, ids.replace("stale", "stale+"), "{isolation:?}");
            assert_eq!(ledger.schema.select_text("SELECT max(attempts)::text FROM @.records").await, "1");
        }
    }
}

async fn finished_entries_are_removed_only_by_a_commit<D: Driver>() {
    let Some((ledger, store)) = open::<D>(Isolation::Serializable).await else { return };
    let queue = ledger.schema.store().await;
    queue.push(vec![entry(1, "dropped"), entry(2, "committed"), entry(u64::MAX, "committed")]).await.unwrap();
    let taken = take(&queue).await;
    for id in ["dropped", "committed"] {
        let held = claim(&store, id).await;
        let mut tx = store.begin(&held).await.unwrap();
        for finished in taken.iter().filter(|taken| taken.body == id) {
            let changes = QueueChanges { entries: [].into(), done: Some((name(), finished.place)) };
            store.attach(&mut tx, changes).await.unwrap();
        }
        if id == "committed" {
            store.commit(tx, &held, None).await.unwrap();
        }
    }
    assert_eq!(drain(&queue).await, ["dropped"]);
}

#[cfg(feature = "sqlx-0_8")]
#[tokio::test]
async fn inbox_from_a_pool_adopts_its_default_isolation() {
    let Some(database) = crate::common::database::Database::create().await else { return };
    for level in ["read committed", "repeatable read", "serializable"] {
        let set = format!("SET default_transaction_isolation = '{level}'");
        let options = sqlx::postgres::PgPoolOptions::new().after_connect(move |connection, _| {
            let set = set.clone();
            Box::pin(async move { sqlx::query(&set).execute(connection).await.map(drop) })
        });
        let inbox = einmal_postgres::inbox(options.connect(&database.address).await.unwrap()).await.unwrap();
        let held = claim(&inbox, level).await;
        let mut tx = inbox.begin(&held).await.unwrap();
        let seen: String =
            sqlx::query_scalar("SHOW transaction_isolation").fetch_one(&mut *tx).await.unwrap();
        assert_eq!(seen, level);
        inbox.renew(&held).await.unwrap();
        let response = inbox.commit(tx, &held, None).await.unwrap();
        assert_eq!(response, einmal::TxAnswer::Settled(SettleAnswer::Applied(Standing::Completed)));
    }
}

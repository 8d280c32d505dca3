//! Tests for pools, cancellation and rescheduling beside the SQL functions for shards.

use std::cell::Cell;
use std::time::Duration;

use einmal::claim::Token;
use einmal::store::queue::{
    AcceptRequest, AmendRequest, Amendment, Entry, EntryLocation, InOrderQueue, QueueStore, Take, Taken,
    Verdict,
};
use einmal_postgres::PostgresStore;
use futures_util::future::join_all;

use super::{HOLDER, LEASE, drain, entry, name, take};
use crate::common::{Schema, request};

async fn take_in_order(store: &PostgresStore, worker: Token) -> Vec<Taken> {
    let take = Take { queue: name(), shards: Vec::new(), skip: Vec::new(), limit: 8, bytes: usize::MAX };
    store.take_in_order(worker, take).await.unwrap().entries
}

/// Accepts an entry that is due in a moment, and returns the request that cancels it.
async fn accept(store: &PostgresStore, order: u64) -> AmendRequest {
    let entry = Entry { delay: Duration::from_micros(1), ..entry(order, "job") };
    let (key, id) = (request(&entry.id.to_string()).key, entry.id);
    store
        .accept(vec![AcceptRequest { key: key.clone(), fingerprint: None, failed_in: None, entry }])
        .await
        .unwrap();
    AmendRequest { key, queue: name(), id, order, amendment: Amendment::Cancel { retention: LEASE } }
}

/// Takes an entry in a pool, and cancels that entry.
pub(crate) async fn take_in_pool_and_cancel(store: &PostgresStore) {
    let cancel = accept(store, 1).await;
    store.join_pool(HOLDER, &name(), LEASE).await.unwrap();
    assert_eq!(take_in_order(store, HOLDER).await.len(), 1);
    assert!(store.amend(cancel).await.unwrap());
    assert_eq!(drain(store).await, [""; 0]);
}

fn retry_now(taken: Vec<Taken>) -> Vec<(EntryLocation, Verdict)> {
    let wait = |Taken { place, history, .. }| (place, Verdict::Wait { delay: Duration::ZERO, history });
    taken.into_iter().map(wait).collect()
}

#[tokio::test]
async fn pooled_and_sharded_calls_on_the_same_entries_neither_deadlock_nor_leave_rows() {
    let Some(schema) = Schema::create().await else { return };
    let (old, new, producer) = (schema.store().await, schema.store().await, schema.store().await);
    let is_done = Cell::new(false);
    let sharded = async {
        while !is_done.get() {
            old.finish(&name(), retry_now(take(&old).await)).await.unwrap();
        }
    };
    let pooled = async |worker| {
        new.join_pool(worker, &name(), LEASE).await.unwrap();
        while !is_done.get() {
            new.finish_pooled(&name(), retry_now(take_in_order(&new, worker).await)).await.unwrap();
        }
        new.join_pool(worker, &name(), Duration::ZERO).await.unwrap();
    };
    let amend = async |first: u64| {
        for order in first..first + 10 {
            let cancel = accept(&producer, order).await;
            for delay in [0, 1, 1, 0, 1].map(Duration::from_micros) {
                let request = AmendRequest { amendment: Amendment::Reschedule { delay }, ..cancel.clone() };
                assert!(producer.amend(request).await.unwrap());
            }
            if order % 2 == 0 {
                assert!(producer.amend(cancel).await.unwrap());
            }
        }
    };
    tokio::join!(sharded, pooled(Token::random()), pooled(Token::random()), async {
        join_all([0, 10, 20].map(&amend)).await;
        is_done.set(true);
    });

    assert_eq!(old.look().await.unwrap()[0].waiting, 15);
    assert_eq!(drain(&old).await.len(), 15);
    old.release(HOLDER, &name(), None).await.unwrap();
    let client = schema.client().await;
    for table in ["ready", "delayed", "aside", "waits", "notes", "holders", "reserved"] {
        let rows = client.query(&schema.sql(&format!("TABLE @.queue_{table}")), &[]).await.unwrap();
        assert_eq!(rows.len(), 0, "{table}");
    }
}

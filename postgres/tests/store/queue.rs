//! Queue tests that are specific to PostgreSQL: user transactions, privileges, query plans and concurrent relays.

mod conformance;
mod entry_claims;
pub(crate) mod in_order;
mod listing;
mod plans;
pub(crate) mod pools;
mod relays;
mod schema;
mod shared_accepts;
pub(crate) mod writes;

use std::time::Duration;

use einmal::claim::Token;
use einmal::store::queue::{
    Entry, EntryId, QueueName, QueueStore, Shard, ShardAssignment, Take, Taken, Verdict,
};
use einmal_postgres::PostgresStore;

const LEASE: Duration = Duration::from_secs(3600);
pub(crate) const HOLDER: Token = Token::from_bytes([1; 16]);

/// Returns a queue name with every character that an array literal must escape.
pub(crate) fn name() -> QueueName {
    QueueName::new(r#"q "1", {\ä}"#).unwrap()
}

pub(crate) fn entry(order: u64, body: &str) -> Entry {
    let id = EntryId::from_bytes(rand::random());
    Entry { queue: name(), id, order, delay: Duration::ZERO, body: body.to_owned().into() }
}

async fn hold(store: &PostgresStore, holder: Token) -> ShardAssignment {
    store.hold(holder, vec![(name(), LEASE)]).await.unwrap().remove(0)
}

fn shards(assignment: &ShardAssignment) -> Vec<Shard> {
    assignment.leases.iter().map(|lease| lease.shard).collect()
}

pub(crate) async fn take(store: &PostgresStore) -> Vec<Taken> {
    let shards = shards(&hold(store, HOLDER).await);
    store
        .take(Take { queue: name(), shards, skip: Vec::new(), limit: 5000, bytes: usize::MAX })
        .await
        .unwrap()
        .entries
}

/// Takes and removes all ready entries, and returns their bodies.
pub(crate) async fn drain(store: &PostgresStore) -> Vec<String> {
    let taken = take(store).await;
    store.finish(&name(), taken.iter().map(|taken| (taken.place, Verdict::Done)).collect()).await.unwrap();
    taken.iter().map(|taken| String::from_utf8_lossy(&taken.body).into_owned()).collect()
}

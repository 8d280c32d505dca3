//! Tests for handovers and ordered takes beside open transactions.

use std::time::Duration;

use einmal::claim::Token;
use einmal::store::queue::HandoverKind::{Follower, Retry};
use einmal::store::queue::HandoverResponse::{Behind, Busy, Stored};
use einmal::store::queue::{
    AcceptRequest, Handover, HandoverKind, History, InOrderQueue, QueueStore, Take, Taken, Verdict,
};
use einmal_postgres::PostgresStore;

use super::{HOLDER, LEASE, entry, name};
use crate::common::{Schema, request, until_row};

pub(crate) fn handover(kind: HandoverKind, order: u64, id: &str) -> Handover {
    let request =
        AcceptRequest { key: request(id).key, fingerprint: None, failed_in: None, entry: entry(order, id) };
    let delay = if kind == Retry { Duration::ZERO } else { LEASE };
    Handover { request, kind, delay, history: History::default() }
}

async fn take(store: &PostgresStore, worker: Token) -> Vec<Taken> {
    store.join_pool(worker, &name(), LEASE).await.unwrap();
    let take = Take { queue: name(), shards: Vec::new(), skip: Vec::new(), limit: 2, bytes: usize::MAX };
    store.take_in_order(worker, take).await.unwrap().entries
}

#[tokio::test]
async fn uncommitted_record_stops_only_the_handovers_of_its_ordering_key() {
    let Some(schema) = Schema::create().await else { return };
    let (store, mut client) = (schema.store().await, schema.client().await);
    let handler = client.transaction().await.unwrap();
    let insert =
        schema.sql("INSERT INTO @.records VALUES (1, 1, 0, 0, 0, 0, NULL, 0, 0, 0, 0, 4, 0, NULL, $1)");
    for id in ["b", "d"] {
        handler.execute(&insert, &[&request(id).key.encode()]).await.unwrap();
    }
    let requests =
        [(Retry, 1, "a"), (Follower, 1, "b"), (Follower, 1, "c"), (Retry, 2, "d"), (Retry, 3, "e")];
    let responses = store.hand_over(requests.map(|(kind, order, id)| handover(kind, order, id)).into()).await;
    assert_eq!(responses.unwrap(), [Stored, Busy, Behind, Busy, Stored]);
    assert_eq!(store.look().await.unwrap()[0].waiting, 2);
}

#[tokio::test]
async fn follower_is_due_if_its_key_is_unblocked_during_the_handover() {
    let Some(schema) = Schema::create().await else { return };
    let (store, client) = (schema.store().await, schema.client().await);
    store.hand_over(vec![handover(Retry, 1, "a")]).await.unwrap();
    let remove = "BEGIN; SELECT @.queue_attach('{}', '{}', '{}', '{}', '{}', '{}',
        ARRAY[queue], ARRAY[ordering], ARRAY[number], '{1}', '{t}') FROM @.queue_aside";
    client.batch_execute(&schema.sql(remove)).await.unwrap();
    let (responses, ()) = tokio::join!(store.hand_over(vec![handover(Follower, 1, "b")]), async {
        until_row(
            &client,
            "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))",
        )
        .await;
        client.batch_execute("COMMIT").await.unwrap();
    });
    assert_eq!(responses.unwrap(), [Stored]);
    assert_eq!(take(&store, HOLDER).await[0].body, "b");
}

#[tokio::test]
async fn entries_that_commit_late_wait_for_the_running_entry_of_their_key() {
    let Some(schema) = Schema::create().await else { return };
    let (store, mut client, other) = (schema.store().await, schema.client().await, Token::random());
    let late = client.transaction().await.unwrap();
    store.push_in(&late, (1..50).map(|order| entry(order, "late")).collect()).await.unwrap();
    store.push(vec![entry(1, "running")]).await.unwrap();
    let running = take(&store, HOLDER).await.remove(0);
    late.commit().await.unwrap();
    let keys = async || take(&store, other).await.iter().map(|taken| taken.place.order).collect::<Vec<_>>();
    assert_eq!(keys().await, [2, 3]);
    store.finish_pooled(&name(), vec![(running.place, Verdict::Done)]).await.unwrap();
    assert_eq!(keys().await, [1, 2]);
}

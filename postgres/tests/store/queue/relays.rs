//! Tests for shard leases, and for relays that share a queue.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::claim::Token;
use einmal::outbox::{Message, Outbox};
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Relay, Undelivered};
use einmal::store::queue::{QueueStore, Verdict};
use einmal::{Context, Failure, Idempotent, Scope, Settings};
use einmal_postgres::PostgresStore;
use einmal_services::wait::until_async;
use tokio_util::sync::CancellationToken;

use super::{HOLDER, LEASE, drain, entry, hold, name, shards, take};
use crate::common::{Schema, WAIT_TIMEOUT, proxy, request};

/// An ordering key, and the message's sequence number within that key.
type Payload = (u64, u64);

/// A destination that records each payload, with the number of the relay that delivered it.
#[derive(Clone, Default)]
struct Recorder(usize, Arc<Mutex<Vec<(usize, Payload)>>>);

#[async_trait]
impl Destination for Recorder {
    /// With this time limit, the relay maintains its leases three times a second.
    fn policy(&self) -> DeliveryPolicy {
        DeliveryPolicy { time_limit: Duration::from_secs(1), ..DeliveryPolicy::default() }
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let (key, count) = std::str::from_utf8(message.payload().unwrap()).unwrap().split_once(' ').unwrap();
        self.1.lock().unwrap().push((self.0, (key.parse().unwrap(), count.parse().unwrap())));
        Ok(())
    }
}

/// Starts a relay. Awaiting the returned future stops it.
fn relay(store: PostgresStore, recorder: Recorder) -> impl Future<Output = ()> {
    let (relay, stop) =
        (Relay::builder(store).destination("out", recorder).build().unwrap(), CancellationToken::new());
    let stopped = stop.clone();
    let task = tokio::spawn(async move { relay.run(stopped).await.unwrap() });
    async move {
        stop.cancel();
        task.await.unwrap();
    }
}

#[tokio::test]
async fn relays_share_and_hand_over_shards_without_duplicates_or_reordering() {
    let Some(schema) = Schema::create().await else { return };
    let (store, recorder) = (schema.store().await, Recorder::default());
    // Freeze the clock, so that no lease expires on a slow machine.
    schema
        .run("CREATE OR REPLACE FUNCTION @.now() RETURNS bigint LANGUAGE sql AS 'SELECT 1::bigint << 50'")
        .await;
    let settings = Settings::new(Scope::new("scope").unwrap()).outbox(Outbox::new(["out"]));
    let idempotent =
        Idempotent::new(store.clone(), |_: Context| async { Ok::<_, Failure>(()) }, settings).unwrap();
    let mut rounds = 0;
    let mut send_until_delivered_by = async |relay: usize| {
        until_async("a delivery by the relay", WAIT_TIMEOUT, async || {
            let sender = idempotent.sender_of(request(&rounds.to_string()).key).await.unwrap();
            for key in 0..64_u64 {
                sender
                    .send(Message::to("out").in_order_of(key.to_string()).payload(format!("{key} {rounds}")))
                    .unwrap();
            }
            store.push(sender.close()).await.unwrap();
            rounds += 1;
            recorder.1.lock().unwrap().iter().any(|(by, _)| *by == relay)
        })
        .await;
    };
    let start = async |number| relay(schema.store().await, Recorder(number, Arc::clone(&recorder.1)));
    let first = start(1).await;
    send_until_delivered_by(1).await;
    let second = start(2).await;
    send_until_delivered_by(2).await;
    let (client, halves) =
        (schema.client().await, "SELECT FROM @.queue_shards GROUP BY holder HAVING count(holder) = 8");
    until_async("each relay to hold half of the shards", WAIT_TIMEOUT, async || {
        client.execute(&schema.sql(halves), &[]).await.unwrap() == 2
    })
    .await;
    first.await;
    let third = start(3).await;
    send_until_delivered_by(3).await;
    second.await;
    until_async("the queue to drain", WAIT_TIMEOUT, async || store.look().await.unwrap().is_empty()).await;
    third.await;

    let mut next = HashMap::new();
    for (_, (key, count)) in recorder.1.lock().unwrap().iter() {
        assert_eq!(next.insert(*key, count + 1).unwrap_or(0), *count, "ordering key {key}");
    }
    assert_eq!(next.into_values().collect::<Vec<_>>(), [rounds; 64]);
    let held = "SELECT FROM @.queue_holders UNION ALL SELECT FROM @.queue_shards WHERE holder IS NOT NULL";
    assert_eq!(client.execute(&schema.sql(held), &[]).await.unwrap(), 0);
}

#[tokio::test]
async fn idle_relay_makes_one_query_per_poll_for_all_its_queues() {
    let Some(schema) = Schema::create().await else { return };
    let (proxy, sent) = proxy::recording(schema.address()).await;
    // Use pooler mode, so that the text of each query is sent.
    let store =
        PostgresStore::connect(schema.config_at(&proxy.address).pooler(true).build().unwrap()).await.unwrap();
    let relay =
        Relay::builder(store).destination("a", Recorder::default()).destination("b", Recorder::default());
    let relay = relay.build().unwrap();
    sent.lock().unwrap().clear();
    let count = |expected| String::from_utf8_lossy(&sent.lock().unwrap()).matches(expected).count();
    tokio::select! {
        ended = relay.run(CancellationToken::new()) => panic!("{ended:?}"),
        () = until_async("four polls", WAIT_TIMEOUT, async || count("queue_hold") >= 4) => {}
    }
    // Each query ends with a Sync message. Behind a pooler, the store also checks periodically which server it reaches.
    assert_eq!(count("S\0\0\0\x04"), count("queue_hold") + count("default_transaction_isolation"));
}

#[tokio::test]
async fn shard_leases_are_renewed_only_after_a_quarter_of_their_duration() {
    let Some(schema) = Schema::create().await else { return };
    let (store, client) = (schema.store().await, schema.client().await);
    let sql = "SELECT string_agg(v, ' ') FROM (SELECT concat(xmin, ' ', xmax) v FROM @.queue_shards
        UNION ALL SELECT concat(xmin, ' ', xmax) FROM @.queue_holders) t";
    let versions = async || client.query_one(&schema.sql(sql), &[]).await.unwrap().get::<_, String>(0);
    hold(&store, HOLDER).await;
    let first = versions().await;
    schema.advance(LEASE / 5).await;
    store.push(vec![entry(1, "a")]).await.unwrap();
    assert_eq!((drain(&store).await.len(), versions().await), (1, first.clone()));
    schema.advance(LEASE / 10).await;
    hold(&store, HOLDER).await;
    assert_ne!(versions().await, first);
}

#[tokio::test]
async fn finish_and_shard_takeover_exclude_each_other() {
    let Some(schema) = Schema::create().await else { return };
    let (store, client, successor) = (schema.store().await, schema.client().await, Token::random());
    let (queue, run) = (name(), async |sql: &str| client.batch_execute(&schema.sql(sql)).await.unwrap());
    store.push(vec![entry(3, "a")]).await.unwrap();
    let fence = take(&store).await[0].place.shard.fence.get();
    schema.advance(2 * LEASE).await;

    let nothing = "'{NULL}', '{NULL}', '{NULL}', '{NULL}', '{NULL}'";
    run(&format!(
        "BEGIN; SELECT @.queue_finish('{queue}', '{{3}}', '{{{fence}}}', '{{3}}', '{{0}}', {nothing})"
    ))
    .await;
    assert_eq!(shards(&hold(&store, successor).await).len(), 15);
    run("COMMIT").await;
    assert_eq!(shards(&hold(&store, successor).await).len(), 16);

    store.release(successor, &queue, None).await.unwrap();
    let location = take(&store).await[0].place;
    schema.advance(2 * LEASE).await;
    run(&format!("BEGIN; SELECT FROM @.queue_hold(1, 'heir', ARRAY['{queue}'], '{{3600000000}}')")).await;
    let finish = async {
        loop {
            match store.finish(&queue, vec![(location, Verdict::Done)]).await {
                Ok(applied) => return applied,
                Err(error) => assert!(error.is_retryable(), "{error}"),
            }
        }
    };
    let take_over = async {
        let waits =
            "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
        until_async("the finish to wait for the lock", WAIT_TIMEOUT, async || {
            client.execute(waits, &[]).await.unwrap() > 0
        })
        .await;
        run("COMMIT").await;
    };
    assert_eq!(tokio::join!(finish, take_over).0, [false]);
    assert_eq!(store.look().await.unwrap()[0].waiting, 1);
}

//! Tests for a failover to a standby that lacks the queue's latest entries, under a process that remembers them.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use einmal::jobs::{Job, Jobs};
use einmal::outbox::{Message, Outbox};
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Relay, Undelivered};
use einmal::store::queue::QueueStore;
use einmal::{Context, DedupStore, Failure, Idempotent, Scope, Settings};
use einmal_postgres::{PostgresConfig, PostgresStore};
use einmal_services::Service;
use einmal_services::postgres::Cluster;
use einmal_services::proxy::Proxy;
use einmal_services::wait::{until, until_async};
use tempfile::TempDir;
use tokio_postgres::Client;
use tokio_util::sync::CancellationToken;

use crate::common::{WAIT_TIMEOUT, connect, dedicated, request, until_row};

/// This exceeds the 32 numbers that PostgreSQL logs in advance, and that a standby therefore skips.
const COUNT: usize = 64;

/// A store whose server is behind an address that a failover moves.
struct Site {
    store: PostgresStore,
    address: Proxy,
    primary: Cluster,
    _dir: TempDir,
}

impl Site {
    async fn start() -> Option<Self> {
        let (_dir, primary) = dedicated::cluster("lagging_standby")?;
        primary.start(&[]).unwrap();
        let address = Proxy::start(format!("127.0.0.1:{}", primary.port())).await.unwrap();
        let config = PostgresConfig::new(Service::Postgres.address_at("127.0.0.1", address.address().port()));
        let store = PostgresStore::migrate_and_connect(config.unwrap()).await.unwrap();
        Some(Self { store, address, primary, _dir })
    }

    /// Kills the primary and promotes `standby`, which the store can't reach yet. Returns a client of the standby.
    async fn promote(&self, standby: &Cluster) -> Client {
        self.address.down();
        self.primary.kill().unwrap();
        standby.start(&[]).unwrap();
        standby.promote().unwrap();
        self.address.set_upstream(format!("127.0.0.1:{}", standby.port()));
        connect(&standby.address()).await
    }

    async fn reconnect(&self) {
        self.address.resume();
        until_async("the new server", WAIT_TIMEOUT, async || self.store.store_time().await.is_ok()).await;
    }
}

/// A destination that confirms nothing until it has recovered.
#[derive(Clone, Default)]
struct Faulty {
    is_slow: bool,
    called: CancellationToken,
    recovered: CancellationToken,
    delivered: Arc<Mutex<BTreeSet<String>>>,
}

#[async_trait]
impl Destination for Faulty {
    fn policy(&self) -> DeliveryPolicy {
        DeliveryPolicy { time_limit: WAIT_TIMEOUT, ..DeliveryPolicy::default() }
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        self.called.cancel();
        if !self.is_slow && !self.recovered.is_cancelled() {
            return Err(Undelivered::down("unreachable"));
        }
        self.recovered.cancelled().await;
        self.delivered
            .lock()
            .unwrap()
            .insert(String::from_utf8(message.payload().unwrap().to_vec()).unwrap());
        Ok(())
    }
}

async fn assert_relay_delivers_the_new_servers_messages(is_slow: bool, draws_first: bool) {
    let Some(site) = Site::start().await else { return };
    let settings = Settings::new(Scope::new("scope").unwrap()).outbox(Outbox::new(["out"]));
    let handler = |_: Context| async { Ok::<_, Failure>(()) };
    let idempotent = Idempotent::new(site.store.clone(), handler, settings).unwrap();
    let payloads = |name| BTreeSet::from_iter((0..COUNT).map(|number| format!("{name} {number}")));
    let entries = async |name| {
        let sender = idempotent.sender_of(request(name).key).await.unwrap();
        for payload in payloads(name) {
            sender.send(Message::to("out").in_order_of("key").payload(payload)).unwrap();
        }
        sender.close()
    };
    let (lost, committed) = (entries("lost").await, entries("committed").await);
    let (destination, stop) = (Faulty { is_slow, ..Faulty::default() }, CancellationToken::new());
    let relay = Relay::builder(site.store.clone()).destination("out", destination.clone()).build().unwrap();
    let stopped = stop.clone();
    let relay = tokio::spawn(async move { relay.run(stopped).await.unwrap() });
    // The standby gets the relay's leases, so their fencing tokens stay valid.
    let has_leases = "SELECT FROM einmal.queue_shards HAVING count(holder) = 16";
    until_row(&connect(&site.primary.address()).await, has_leases).await;
    let (_dir, standby) = dedicated::standby(&site.primary);
    site.store.push(lost).await.unwrap();
    until("a delivery", WAIT_TIMEOUT, || destination.called.is_cancelled()).await;

    let mut client = site.promote(&standby).await;
    if !draws_first {
        site.reconnect().await;
    }
    let transaction = client.transaction().await.unwrap();
    site.store.push_in(&transaction, committed).await.unwrap();
    transaction.commit().await.unwrap();
    site.reconnect().await;
    destination.recovered.cancel();
    let is_empty = async || site.store.look().await.is_ok_and(|queues| queues.is_empty());
    until_async("the outbox to drain", WAIT_TIMEOUT, is_empty).await;
    stop.cancel();
    relay.await.unwrap();
    let missing = &payloads("committed") - &destination.delivered.lock().unwrap();
    assert!(missing.is_empty(), "{} were never delivered: {missing:?}", missing.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relay_with_a_slow_destination_delivers_the_new_servers_messages() {
    assert_relay_delivers_the_new_servers_messages(true, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relay_with_an_unreachable_destination_delivers_the_new_servers_messages() {
    assert_relay_delivers_the_new_servers_messages(false, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relay_delivers_messages_that_drew_their_numbers_before_the_store_reached_the_new_server() {
    assert_relay_delivers_the_new_servers_messages(true, true).await;
}

/// Enqueues a job for each key that becomes a dead letter, and one that must wait behind it. Returns when the worker
/// has checked for each key whether its dead letter still exists.
async fn hold_keys(jobs: &Jobs, client: &Client, name: &str) {
    let job = |kind, key| Job::new(format!("{kind} {name} {key}"), "").ordering_key(format!("{name} {key}"));
    let all = ["rejected", "follower"].into_iter().flat_map(|kind| (0..COUNT).map(move |key| job(kind, key)));
    assert!(jobs.enqueue_all(all).await.unwrap().iter().all(Result::is_ok));
    until_row(
        client,
        &format!("SELECT FROM einmal.queue_dead WHERE queue = 'jobs:q' HAVING count(*) = {COUNT}"),
    )
    .await;
    let next_checks = "einmal.queue_waits WHERE queue = 'jobs:q'";
    let last = client.query_one(&format!("SELECT coalesce(max(until), 0) FROM {next_checks}"), &[]).await;
    let last: i64 = last.unwrap().get(0);
    until_row(client, &format!("SELECT WHERE NOT EXISTS (SELECT FROM {next_checks} AND until <= {last})"))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_on_the_new_server_hold_their_keys() {
    let Some(site) = Site::start().await else { return };
    let jobs = Jobs::builder(site.store.clone(), "q").build().unwrap();
    let overtakers = Arc::<Mutex<Vec<String>>>::default();
    let ran = Arc::clone(&overtakers);
    let handler = move |context: Context| {
        let id = context.key().id().as_str().to_owned();
        if id.starts_with("rejected") {
            return std::future::ready(Err(Failure::reject("a bug")));
        }
        ran.lock().unwrap().push(id);
        std::future::ready(Ok(()))
    };
    let (worker, stop) = (jobs.worker().handle(handler).unwrap(), CancellationToken::new());
    let stopped = stop.clone();
    let worker = tokio::spawn(async move { worker.run(stopped).await.unwrap() });
    let (_dir, standby) = dedicated::standby(&site.primary);
    hold_keys(&jobs, &connect(&site.primary.address()).await, "lost").await;

    let client = site.promote(&standby).await;
    site.reconnect().await;
    hold_keys(&jobs, &client, "new").await;
    let held = client.execute("SELECT FROM einmal.queue_waits WHERE queue = 'jobs:q'", &[]).await.unwrap();
    stop.cancel();
    worker.await.unwrap();
    assert_eq!((held, &*overtakers.lock().unwrap()), (COUNT as u64, &Vec::new()));
}

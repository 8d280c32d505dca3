//! Tests of a relay process that delivers to a real Kafka broker. The relay is killed at each step of a delivery, or
//! suspended until its lease has expired.

use std::collections::{BTreeMap, HashMap};
use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use einmal::outbox::{Message, Outbox, Sender};
use einmal::relay::{Destination, Outgoing, Relay, Undelivered};
use einmal::{DedupKey, DedupStore, Idempotent, MessageId, Scope, Settings};
use einmal_kafka::KafkaDestination;
use einmal_services::postgres::drop_schema_sql;
use einmal_services::{Service, address_or_skip};
use einmal_tests::chaos::chain::{key_of, open};
use einmal_tests::kafka::Topic;
use einmal_tests::running::{POLL_INTERVAL, Progress, WAIT_TIMEOUT, until};
use futures_util::future::join_all;
use rdkafka::Message as _;
use rdkafka::message::Headers;
use rustix::process::{Pid, Signal, kill_process};
use tokio_util::sync::CancellationToken;

const MESSAGES: i64 = 500;

async fn fill_outbox(store: Arc<dyn DedupStore>) {
    let scope = Scope::new("relay").unwrap();
    let idempotent =
        Idempotent::without_handler(store, Settings::new(scope.clone()).outbox(Outbox::new(["next"])))
            .unwrap();
    let send = async |sender: Sender| {
        (0..MESSAGES).try_for_each(|number| {
            sender.send(Message::to("next").in_order_of(key_of(number)).json(&number)?).map(drop)
        })
    };
    let _ = idempotent
        .run_sending(&DedupKey::new(scope, MessageId::new("all").unwrap()), None, send)
        .await
        .unwrap();
}

/// Starts a relay process that kills itself at `step`. With the step "stops", it suspends itself instead.
fn spawn_relay(store: &str, topic: &Topic, step: &str) -> Child {
    let mut relay = Command::new(env!("CARGO_BIN_EXE_outbox-worker"));
    relay.args(["relay", store, &topic.brokers, &topic.name, step]).env("RUST_LOG", "einmal=warn");
    relay
        .stdin(Stdio::piped())
        .stderr(if step == "stops" { Stdio::piped() } else { Stdio::inherit() })
        .spawn()
        .unwrap()
}

async fn queue_length(store: &dyn DedupStore) -> usize {
    store
        .queue()
        .unwrap()
        .look()
        .await
        .unwrap()
        .iter()
        .map(|counts| usize::try_from(counts.waiting).unwrap())
        .sum()
}

/// Runs a relay in this process until `work` completes.
async fn with_relay<T>(
    store: &Arc<dyn DedupStore>,
    destination: impl Destination,
    work: impl Future<Output = T>,
) -> T {
    let (relay, stop) = (
        Relay::builder(Arc::clone(store)).destination("next", destination).build().unwrap(),
        CancellationToken::new(),
    );
    let work = async {
        let _stops = stop.drop_guard_ref();
        work.await
    };
    let (ended, value) = tokio::join!(relay.run(stop.clone()), work);
    ended.unwrap();
    value
}

/// Delivers the remaining messages, and returns the number of duplicates in the topic.
///
/// Each message must have arrived under a single ID, and the first deliveries of each ordering key must be in order.
async fn deliver_remaining(store: &Arc<dyn DedupStore>, topic: &Topic) -> usize {
    let empty = async {
        let mut progress = Progress::new("queued messages", 0);
        while !progress.has_reached_target(queue_length(&**store).await).unwrap() {
            tokio::time::sleep(5 * POLL_INTERVAL).await;
        }
    };
    with_relay(store, KafkaDestination::new(topic.client(), &topic.name).unwrap(), empty).await;
    let (records, mut ids, mut keys) =
        (topic.read(&topic.name).unwrap(), HashMap::new(), BTreeMap::<_, Vec<_>>::new());
    for record in &records {
        let number: i64 = serde_json::from_slice(record.payload().unwrap()).unwrap();
        let id = record
            .headers()
            .unwrap()
            .iter()
            .find(|header| header.key == "message-id")
            .unwrap()
            .value
            .unwrap();
        match ids.insert(number, id) {
            Some(first) => assert_eq!(first, id, "{number} arrived under two IDs"),
            None => keys.entry(key_of(number)).or_default().push(number),
        }
    }
    assert!(
        ids.len() == usize::try_from(MESSAGES).unwrap() && keys.values().all(|numbers| numbers.is_sorted()),
        "{keys:?}"
    );
    records.len() - ids.len()
}

fn new_schema_location(address: &str) -> String {
    format!("{address}#relay_{:08x}", rand::random::<u32>())
}

async fn drop_schema(store: &str) {
    let Some((address, schema)) = store.rsplit_once('#') else { return };
    let (client, connection) = tokio_postgres::connect(address, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute(&drop_schema_sql(schema)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_killed_at_any_step_loses_nothing_and_duplicates_keep_their_id() {
    let test = "relay_killed_at_any_step_loses_nothing_and_duplicates_keep_their_id";
    let Some(address) = address_or_skip(Service::Postgres, test) else { return };
    let kill_test = async |kind: &str, step: &str| {
        let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
        let folder = tempfile::tempdir().unwrap();
        let location = if kind == "postgres" {
            new_schema_location(&address)
        } else {
            format!("{kind}:{}", folder.path().display())
        };
        fill_outbox(open(&location).await.unwrap()).await;
        let mut relay = spawn_relay(&location, &topic, step);
        until("the relay to be killed", || Ok(relay.try_wait()?.is_some())).await.unwrap();
        assert_eq!(relay.wait().unwrap().signal(), Some(9), "{kind}, {step}");
        let store = open(&location).await.unwrap();
        let left = queue_length(&*store).await;
        assert!(left > 0 && (step != "removed" || left < 500), "{kind}, {step}: {left} are left");
        let duplicates = deliver_remaining(&store, &topic).await;
        assert!(
            step != "confirmed" || duplicates > 0,
            "{kind}: a confirmed entry that was not removed must be sent again"
        );
        drop_schema(&location).await;
    };
    for kind in ["sled", "fjall", "postgres"] {
        // The cases run concurrently, because on a shared store each waits for a lease to expire.
        join_all(["taken", "published", "confirmed", "removed"].map(|step| kill_test(kind, step))).await;
    }
}

/// A destination that is always down, and that counts its delivery attempts.
struct UnavailableDestination(Arc<AtomicUsize>);

#[async_trait]
impl Destination for UnavailableDestination {
    async fn deliver(&self, _: &Outgoing) -> Result<(), Undelivered> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Err(Undelivered::down("so that every entry stays"))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn suspended_relay_cannot_remove_entries_after_a_takeover() {
    let test = "suspended_relay_cannot_remove_entries_after_a_takeover";
    let Some(address) = address_or_skip(Service::Postgres, test) else { return };
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let (location, attempts) = (new_schema_location(&address), Arc::new(AtomicUsize::new(0)));
    let store = open(&location).await.unwrap();
    fill_outbox(Arc::clone(&store)).await;
    let mut old_relay = spawn_relay(&location, &topic, "stops");
    let is_suspended =
        || Ok(std::fs::read_to_string(format!("/proc/{}/stat", old_relay.id()))?.contains(") T "));
    until("the relay to be suspended", is_suspended).await.unwrap();

    let resume_old_relay = async {
        // The messages have 50 ordering keys, and the new relay attempts one message per key.
        until("the take-over of every key", || Ok(attempts.load(Ordering::Relaxed) >= 50)).await.unwrap();
        let (before, log) = (queue_length(&*store).await, BufReader::new(old_relay.stderr.take().unwrap()));
        kill_process(Pid::from_child(&old_relay), Signal::CONT).unwrap();
        let logs_takeover =
            move || log.lines().any(|line| line.unwrap().contains("another relay has taken over"));
        assert!(
            tokio::time::timeout(WAIT_TIMEOUT, tokio::task::spawn_blocking(logs_takeover))
                .await
                .unwrap()
                .unwrap()
        );
        assert_eq!(queue_length(&*store).await, before);
    };
    with_relay(&store, UnavailableDestination(Arc::clone(&attempts)), resume_old_relay).await;
    old_relay.kill().unwrap();
    old_relay.wait().unwrap();
    assert!(
        deliver_remaining(&store, &topic).await > 0,
        "the entries that the old relay could not remove must be sent again"
    );
    drop_schema(&location).await;
}

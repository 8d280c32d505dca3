//! Tests of a broker's messages that wait in a server which can lose a write that it has confirmed, or can fill up.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::store::queue::Counts;
use einmal::worker::{Adapter, Chosen, Worker, WorkerBuilder, WorkerConfig};
use einmal::{Context, DedupStore, Delivery, Failure, InvalidSetting, Position, Settings};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::wait::until_async;
use einmal_testkit::{ManualClock, Settlement, SourceController, manual_source};
use tokio_util::sync::CancellationToken;

use crate::common::Node;
use crate::helpers::{WAIT_TIMEOUT, connect, retry_while_unavailable};

on_redis_and_valkey!(
    message_that_a_crash_of_the_server_loses_is_stored_again_before_its_ack,
    rejected_message_runs_again_only_if_a_crash_of_the_server_loses_its_failure,
    messages_wait_only_in_a_server_that_is_known_to_sync,
    message_that_a_cut_off_replica_lacks_is_stored_again_after_the_failover,
    ack_waits_for_a_sync_that_takes_long,
    held_key_fills_only_a_part_of_the_memory,
);

const EVERYSEC: &str = "appendfsync everysec";
const BAD_PAYLOAD: &str = "the payload that fails";
const PLACEHOLDER_MARK: &str = "a dead letter holds this key";

/// An adapter whose worker runs on a manual clock, so that no ack is due while the test restarts the server.
struct OnClock(ManualClock);

impl Adapter for OnClock {
    type Letters = ();
    type Worker = Worker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        "s"
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Worker, InvalidSetting> {
        worker(chosen.settings.clock(self.0.shared()).store_dead_letters())
    }
}

fn worker(store: &RedisStore, clock: &ManualClock) -> Worker {
    let handler = async |context: Context| match context.key().id().as_str() {
        "bad" => Err(Failure::retry_after(Duration::from_hours(1))),
        _ => Ok(()),
    };
    WorkerBuilder::new(OnClock(clock.clone()), WorkerConfig::default()).build(store.clone(), handler).unwrap()
}

fn record(offset: i64, id: &'static str, payload: &'static str) -> Delivery {
    Delivery::new(Position::in_log("topic", 0, offset), Some(payload.into()))
        .with_key(Some(id.into()))
        .with_headers(vec![("message-id".into(), Some(id.into()))])
}

async fn waiting(store: &RedisStore) -> u64 {
    let all = retry_while_unavailable(|| store.queue().unwrap().look()).await.unwrap();
    let is_consumers = |counts: &&Counts| counts.queue.as_str() == "consumer:s";
    all.iter().filter(is_consumers).map(|counts| counts.waiting).sum()
}

fn log_path(node: &Node) -> PathBuf {
    node.folder.path().join("appendonlydir/appendonly.aof.1.incr.aof")
}

fn find(log: &[u8], text: &str) -> Option<usize> {
    log.windows(text.len()).position(|bytes| bytes == text.as_bytes())
}

/// Cuts the append-only file before the first transaction that contains `text`, as a power loss would.
fn lose_writes_from(node: &Node, text: &str) {
    let path = log_path(node);
    let log = fs::read(&path).unwrap();
    let text_at = find(&log, text).unwrap();
    let begin = b"*1\r\n$5\r\nMULTI\r\n";
    let begins_at = log[..text_at].windows(begin.len()).rposition(|bytes| bytes == begin).unwrap();
    fs::write(path, &log[..begins_at]).unwrap();
}

async fn message_that_a_crash_of_the_server_loses_is_stored_again_before_its_ack(program: &Path) {
    let mut node = Node::start(program, &[EVERYSEC]);
    let (store, clock) = (node.store().await, ManualClock::new());
    let (mut broker, source) = manual_source();
    let worker = Arc::new(worker(&store, &clock));
    let running = Arc::clone(&worker);
    tokio::spawn(async move { running.run(source, CancellationToken::new()).await });
    let bad = broker.push(record(0, "bad", BAD_PAYLOAD));
    assert_eq!(broker.push(record(1, "good", "")).wait().await, Settlement::Settled);
    assert_eq!((waiting(&store).await, broker.settled()), (1, vec![1]));

    node.server.kill();
    lose_writes_from(&node, BAD_PAYLOAD);
    node.server.start().unwrap();
    assert_eq!(waiting(&store).await, 0);
    until_async("the ack", WAIT_TIMEOUT, async || {
        // The clock must not outrun the server's syncs, or the store's calls would time out.
        tokio::time::sleep(Duration::from_millis(50)).await;
        clock.advance(Duration::from_millis(100));
        bad.fate() == Settlement::Settled
    })
    .await;
    assert_eq!(waiting(&store).await, 1);
}

async fn rejected_message_runs_again_only_if_a_crash_of_the_server_loses_its_failure(program: &Path) {
    let case = async |loses_failure: bool, expected: &[&str]| {
        let mut node = Node::start(program, &[EVERYSEC]);
        let (store, clock) = (node.store().await, ManualClock::new());
        let runs = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&runs);
        let handler = move |context: Context| {
            let id = context.key().id().as_str();
            recorded.lock().unwrap().push(id.to_owned());
            std::future::ready(if id == "bad" { Err(Failure::reject("no tax rate")) } else { Ok(()) })
        };
        let builder = WorkerBuilder::new(OnClock(clock.clone()), WorkerConfig::default()).order_by_key();
        let worker = builder.build(store.clone(), handler).unwrap();
        let (mut broker, source) = manual_source();
        tokio::spawn(async move { worker.run(source, CancellationToken::new()).await });
        assert_eq!(broker.push(record(0, "good", "")).wait().await, Settlement::Settled);
        let before_claim = fs::read(log_path(&node)).unwrap();
        let bad = broker.push(record(1, "bad", BAD_PAYLOAD));
        let follower = broker.push(record(2, "follower", "").with_key(Some("bad".into())));
        until_async("the handovers", WAIT_TIMEOUT, async || waiting(&store).await == 2).await;
        // The handovers are confirmed no later than this outcome.
        assert_eq!(broker.push(record(3, "other", "")).wait().await, Settlement::Settled);

        node.server.kill();
        if loses_failure {
            fs::write(log_path(&node), before_claim).unwrap();
        } else {
            lose_writes_from(&node, PLACEHOLDER_MARK);
        }
        node.server.start().unwrap();
        assert_eq!(waiting(&store).await, 0);
        until_async("the acks and the placeholder", WAIT_TIMEOUT, async || {
            tokio::time::sleep(Duration::from_millis(50)).await;
            clock.advance(Duration::from_millis(100));
            [bad.fate(), follower.fate()] == [Settlement::Settled; 2]
                && find(&fs::read(log_path(&node)).unwrap(), PLACEHOLDER_MARK).is_some()
        })
        .await;
        let all = store.queue().unwrap().look().await.unwrap();
        let dead_letters: u64 = all.iter().flat_map(|counts| counts.dead.values()).sum();
        assert_eq!((waiting(&store).await, dead_letters), (2, 1), "{loses_failure}");
        assert_eq!(*runs.lock().unwrap(), expected);
    };
    tokio::join!(
        Box::pin(case(true, &["good", "bad", "other", "bad"])),
        Box::pin(case(false, &["good", "bad", "other"])),
    );
}

async fn messages_wait_only_in_a_server_that_is_known_to_sync(program: &Path) {
    let cases: [(&[&str], _, _); 3] = [
        (&[EVERYSEC], true, true),
        (&[EVERYSEC], false, false),
        (&[EVERYSEC, crate::helpers::HIDDEN_CONFIG], true, false),
    ];
    for (settings, waits_for_disk, takes_messages) in cases {
        let node = Node::start(program, settings);
        let store = connect(node.config().wait_for_disk(waits_for_disk)).await.unwrap();
        let worker = worker(&store, &ManualClock::new());
        // A message that moves into the store has only its first attempt at the broker.
        let attempts_at_broker = worker.policy_at_broker().rules().max_failures;
        assert_eq!(
            (store.capabilities().durable, attempts_at_broker == 1),
            (false, takes_messages),
            "{settings:?}"
        );
    }
}

/// A running worker on a manual clock.
struct Consumer {
    worker: Arc<Worker>,
    broker: SourceController,
    clock: ManualClock,
}

impl Consumer {
    fn start(store: &RedisStore) -> Self {
        let (clock, (broker, source)) = (ManualClock::new(), manual_source());
        let worker = Arc::new(worker(store, &clock));
        let running = Arc::clone(&worker);
        tokio::spawn(async move { running.run(source, CancellationToken::new()).await });
        Self { worker, broker, clock }
    }

    fn reports(&self, text: &str) -> bool {
        self.worker.health().read().reasons.iter().any(|reason| reason.contains(text))
    }

    async fn run_until(&self, description: &str, condition: impl Fn() -> bool) {
        until_async(description, WAIT_TIMEOUT, async || {
            tokio::time::sleep(Duration::from_millis(50)).await;
            self.clock.advance(Duration::from_millis(100));
            condition()
        })
        .await;
    }
}

async fn message_that_a_cut_off_replica_lacks_is_stored_again_after_the_failover(program: &Path) {
    let (mut primary, replica) = (Node::start(program, &[]), Node::start(program, &[]));
    replica.follow(&primary).await;
    let address = format!("{},127.0.0.1:{}", replica.server.address(), primary.server.port);
    let store = connect(RedisConfig::builder(address).timeout(WAIT_TIMEOUT)).await.unwrap();
    let mut consumer = Consumer::start(&store);
    let replicated = consumer.broker.push(record(0, "bad", BAD_PAYLOAD));
    consumer.run_until("the ack of a replicated message", || replicated.fate() == Settlement::Settled).await;

    replica.query::<()>(&format!("REPLICAOF 127.0.0.1 {}", einmal_services::free_port().unwrap())).await;
    let follower = consumer.broker.push(record(1, "follower", "").with_key(Some("bad".into())));
    consumer.run_until("the health issue", || consumer.reports("no replica of Redis has their writes")).await;
    assert_eq!((follower.fate(), waiting(&store).await), (Settlement::Pending, 2));

    primary.server.kill();
    replica.query::<()>("REPLICAOF NO ONE").await;
    assert_eq!(waiting(&store).await, 1);
    consumer.run_until("the ack", || follower.fate() == Settlement::Settled).await;
    assert_eq!(waiting(&store).await, 2);
}

/// Makes each `fdatasync` wait for as long as the file `$STALL` exists.
const STALLING_SYNC: &str = "#include <stdlib.h>
#include <unistd.h>
int fdatasync(int file) {
    while (access(getenv(\"STALL\"), F_OK) == 0) usleep(10000);
    return fsync(file);
}";

async fn ack_waits_for_a_sync_that_takes_long(program: &Path) {
    if !cfg!(target_os = "linux") {
        return einmal_services::skip("ack_waits_for_a_sync_that_takes_long", "linux", "");
    }
    let mut node = Node::start(program, &[EVERYSEC]);
    let [code, library, stall] = ["stall.c", "stall.so", "stall"].map(|name| node.folder.path().join(name));
    fs::write(&code, STALLING_SYNC).unwrap();
    let mut compile = std::process::Command::new("cc");
    assert!(compile.args(["-shared", "-fPIC", "-o"]).args([&library, &code]).status().unwrap().success());
    node.server.kill();
    node.server.command().env("LD_PRELOAD", library).env("STALL", &stall);
    node.server.start().unwrap();

    let store = node.store().await;
    let mut consumer = Consumer::start(&store);
    let bad = consumer.broker.push(record(0, "bad", BAD_PAYLOAD));
    assert_eq!(consumer.broker.push(record(1, "good", "")).wait().await, Settlement::Settled);
    fs::write(&stall, "").unwrap();
    node.query::<()>("SET other write").await;
    until_async("a sync", WAIT_TIMEOUT, async || node.info("aof_pending_bio_fsync").await == "1").await;
    consumer.run_until("the health issue", || consumer.reports("has not finished syncing")).await;
    assert_eq!(bad.fate(), Settlement::Pending);
    fs::remove_file(stall).unwrap();
    consumer.run_until("the ack", || bad.fate() == Settlement::Settled).await;
}

async fn held_key_fills_only_a_part_of_the_memory(program: &Path) {
    const MAX_MEMORY: usize = 8 << 20;
    let node = Node::start(program, &[&format!("maxmemory {MAX_MEMORY}")]);
    let store = node.store().await;
    let mut consumer = Consumer::start(&store);
    let used_before: usize = node.info("used_memory").await.parse().unwrap();
    consumer.broker.push(record(0, "bad", BAD_PAYLOAD));
    for offset in 1..3000 {
        let id = vec![("message-id".into(), Some(format!("{offset:036}").into()))];
        consumer.broker.push(record(offset, "bad", "{}").with_headers(id));
    }
    consumer.run_until("the limit", || consumer.reports("has reached its limit of 2048 messages")).await;
    let used = node.info("used_memory").await.parse::<usize>().unwrap() - used_before;
    assert!(used < MAX_MEMORY / 2, "{used}");
}

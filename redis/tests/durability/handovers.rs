//! Tests of a broker's messages that wait in a server with `appendfsync everysec`.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::store::queue::Counts;
use einmal::worker::{Adapter, Chosen, Worker, WorkerBuilder, WorkerConfig};
use einmal::{Context, DedupStore, Delivery, Failure, InvalidSetting, Position, Settings};
use einmal_redis::RedisStore;
use einmal_services::wait::until_async;
use einmal_testkit::{ManualClock, Settlement, manual_source};
use tokio_util::sync::CancellationToken;

use crate::common::Node;
use crate::helpers::{WAIT_TIMEOUT, connect, retry_while_unavailable};

on_redis_and_valkey!(
    message_that_a_crash_of_the_server_loses_is_stored_again_before_its_ack,
    rejected_message_runs_again_only_if_a_crash_of_the_server_loses_its_failure,
    messages_wait_only_in_a_server_that_is_known_to_sync,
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

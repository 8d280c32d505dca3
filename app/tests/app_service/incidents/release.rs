//! A bug holds busy keys, and an operator follows the advice to deploy `overtake` and to release the held messages.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::operator::{Actor, Operator};
use einmal::store::queue::{ListKind, QueueName};
use einmal::worker::DurableRetries;
use einmal::{DedupStore, Failure};
use einmal_app::{Consumer, Delivery, Json, Position, Service, handler};
use einmal_testkit::{Fault, Faults, FaultyStore, Method};
use tokio::time::sleep;

use super::rig::SECOND;
use super::world::{Disk, Topic};
use crate::common::Running;

const QUEUE: &str = "consumer:ledger";
const REQUESTS: &str = "einmal:releases:consumer:ledger";
const COMMAND: &str = "`einmal queue release consumer:ledger`";

#[derive(serde::Serialize, serde::Deserialize)]
struct Event {
    id: u32,
    has_bug: bool,
}

struct Bug {
    disk: Disk,
    topic: Arc<Topic>,
    operator: Operator,
    /// The delay that a failing handler requests, instead of the backoff.
    delay: Option<Duration>,
    /// Whether the deployments without `overtake` have `dead_letter_holds_key`.
    holds_keys: bool,
    is_fixed: Arc<AtomicBool>,
    done: Arc<Mutex<Vec<u32>>>,
}

impl Bug {
    fn new(delay: Option<Duration>) -> Self {
        let disk = Disk::default();
        let operator = Operator::new(disk.clone()).with_clock(disk.clock.clone());
        let (topic, holds_keys, is_fixed, done) = Default::default();
        Self { disk, topic, operator, delay, holds_keys, is_fixed, done }
    }

    fn deploy(&self, overtake: bool) -> (Running, Faults) {
        let (is_fixed, done, delay) = (self.is_fixed.clone(), self.done.clone(), self.delay);
        let record = handler(move |Json(event): Json<Event>| {
            let (fails, done) = (event.has_bug && !is_fixed.load(Ordering::SeqCst), done.clone());
            async move {
                sleep(SECOND / 10).await;
                if fails {
                    return Err(
                        delay.map_or_else(|| std::io::Error::other("a bug").into(), Failure::retry_after)
                    );
                }
                done.lock().unwrap().push(event.id);
                Ok::<_, Failure>(())
            }
        });
        let mut consumer = Consumer::from_source(self.topic.subscribe(usize::MAX), "ledger").id_at("/id");
        if overtake {
            consumer = consumer.durable_retries(DurableRetries::default().overtake(true));
        } else if self.holds_keys {
            consumer = consumer.durable_retries(DurableRetries::default().dead_letter_holds_key(true));
        }
        let store = FaultyStore::new(self.disk.clone());
        let faults = store.faults();
        (
            Running::start(Service::builder(store).clock(self.disk.clock.clone()).consume(consumer, record)),
            faults,
        )
    }

    fn send(&self, ids: Range<u32>, keys: u32, has_bug: fn(u32) -> bool) {
        for id in ids {
            let payload = serde_json::to_vec(&Event { id, has_bug: has_bug(id) }).unwrap();
            let position = Position::in_log("payments", (id % keys % 3).cast_signed(), id.into());
            let key = (id % keys).to_string();
            self.topic.publish(Delivery::new(position, Some(payload.into())).with_key(Some(key.into())));
        }
    }

    async fn release(&self) {
        einmal::__private::release_held(&self.operator, QUEUE, &Actor::new("ada", "a bug")).await.unwrap();
    }

    async fn health(&self) -> String {
        let reports = self.operator.workers().await.unwrap();
        assert_eq!(reports.len(), 1);
        reports[0].troubles.join("\n")
    }

    async fn rows(&self, queue: &str, kind: ListKind) -> Vec<u64> {
        let page = self.disk.queue().unwrap().list(&QueueName::new(queue).unwrap(), kind, None, 2000).await;
        page.unwrap().entries.iter().map(|row| row.number).collect()
    }

    fn done(&self) -> Vec<u32> {
        self.done.lock().unwrap().clone()
    }

    async fn assert_all_done_once(&self, count: u32) {
        let mut done = self.done();
        done.sort_unstable();
        assert_eq!(done, Vec::from_iter(0..count));
        assert_eq!((self.rows(QUEUE, ListKind::Waiting).await.len(), self.disk.dead_letters().await), (0, 0));
    }
}

fn by_key(ids: impl IntoIterator<Item = u32>) -> BTreeMap<u32, Vec<u32>> {
    let mut keys = BTreeMap::<_, Vec<_>>::new();
    ids.into_iter().for_each(|id| keys.entry(id % 30).or_default().push(id));
    keys
}

#[tokio::test(start_paused = true)]
async fn advised_command_releases_held_messages_in_order_and_a_deploy_does_not() {
    follow_the_advice(Bug::new(None), "`DurableRetries::overtake` and").await;
}

#[tokio::test(start_paused = true)]
async fn advice_also_works_if_dead_letters_hold_their_keys() {
    let bug = Bug { holds_keys: true, ..Bug::new(None) };
    follow_the_advice(bug, "`DurableRetries::overtake` instead of `dead_letter_holds_key`").await;
}

async fn follow_the_advice(bug: Bug, setting: &str) {
    let has_bug = |id: u32| id < 30 || id.is_multiple_of(13);
    let (running, _) = bug.deploy(false);
    for round in 0..40 {
        bug.send(30 * round..30 * (round + 1), 30, has_bug);
        sleep(3 * SECOND).await;
    }
    let health = bug.health().await;
    assert!(health.contains(setting) && health.contains(COMMAND), "{health}");

    running.stop().await.unwrap();
    let (running, _) = bug.deploy(true);
    sleep(60 * SECOND).await;
    let health = bug.health().await;
    assert!(bug.done().is_empty() && health.contains(COMMAND), "{health}");

    bug.release().await;
    sleep(30 * SECOND).await;
    assert_eq!(by_key(bug.done()), by_key((0..1200).filter(|id| !has_bug(*id))));
    // A duplicate finds its message in the store, although that has moved.
    bug.send(0..30, 30, has_bug);
    sleep(20 * SECOND).await;
    let (health, counts) = (bug.health().await, bug.operator.retries(QUEUE).await.unwrap().counts);
    assert!(!health.contains("overtake") && !health.contains(COMMAND), "{health}");
    assert_eq!((counts.retrying, counts.held), (120, 0));
    assert!(bug.rows(REQUESTS, ListKind::Dead).await.is_empty());

    running.stop().await.unwrap();
    bug.is_fixed.store(true, Ordering::SeqCst);
    let (running, _) = bug.deploy(true);
    sleep(20 * SECOND).await;
    bug.assert_all_done_once(1200).await;
    assert_eq!(bug.health().await, "");
    running.stop().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn message_stored_after_a_release_still_holds_its_key() {
    let bug = Bug::new(None);
    let (running, _) = bug.deploy(false);
    bug.send(0..100, 1, |id| id == 0);
    sleep(10 * SECOND).await;
    bug.release().await;
    sleep(2 * SECOND).await;
    // The release is in progress. One of these keys is the released one, and the other is new.
    bug.send(100..110, 2, |id| id < 102);
    sleep(60 * SECOND).await;
    assert_eq!(bug.done(), Vec::from_iter(1..100));
    assert!(bug.rows(REQUESTS, ListKind::Dead).await.is_empty());
    running.stop().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn crash_at_any_write_of_a_release_loses_and_repeats_nothing() {
    for is_continued in [true, false] {
        // The numbers of entries show that each crash happens at the intended point.
        for (write, entries) in (1..).zip([4, 5, 4, 5, 4]) {
            let bug = Bug::new(Some(120 * SECOND));
            let (crashed, faults) = bug.deploy(false);
            bug.send(0..4, 1, |id| id.is_multiple_of(2));
            sleep(5 * SECOND).await;
            faults.at(Method::SettleMany, write, Fault::HangBefore);
            bug.release().await;
            tokio::time::timeout(5 * SECOND, faults.wait_hanging(1)).await.unwrap();
            faults.down(true);
            crashed.shutdown.cancel();
            assert_eq!(bug.rows(QUEUE, ListKind::Waiting).await.len(), entries, "write {write}");
            if !is_continued {
                // The next worker then finds no request, as if it had expired.
                let requests = bug.rows(REQUESTS, ListKind::Dead).await;
                bug.disk
                    .queue()
                    .unwrap()
                    .discard(&QueueName::new(REQUESTS).unwrap(), requests)
                    .await
                    .unwrap();
            }

            let (running, _) = bug.deploy(true);
            sleep(90 * SECOND).await;
            if is_continued {
                assert_eq!(bug.done(), [1, 3], "write {write}");
                assert_eq!(bug.rows(QUEUE, ListKind::Waiting).await.len(), 2, "write {write}");
            }
            bug.is_fixed.store(true, Ordering::SeqCst);
            sleep(130 * SECOND).await;
            bug.assert_all_done_once(4).await;
            running.stop().await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_no_worker_has_executed_expires_after_a_day() {
    let bug = Bug::new(Some(120 * SECOND));
    let (running, _) = bug.deploy(false);
    bug.send(0..2, 1, |id| id == 0);
    sleep(5 * SECOND).await;
    running.stop().await.unwrap();
    bug.release().await;
    tokio::time::advance(25 * 3600 * SECOND).await;
    let (running, _) = bug.deploy(false);
    sleep(30 * SECOND).await;
    assert_eq!((bug.done(), bug.rows(REQUESTS, ListKind::Dead).await), (vec![], vec![]));
    running.stop().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn release_keeps_a_requested_delay_that_is_not_in_the_queue_yet() {
    let bug = Bug::new(Some(20 * SECOND));
    let (running, faults) = bug.deploy(false);
    bug.send(0..2, 1, |id| id == 0);
    sleep(19 * SECOND).await;
    // The retry writes its failure to the record, and then its delay to the queue.
    faults.at(Method::SettleMany, 2, Fault::HangBefore);
    tokio::time::timeout(5 * SECOND, faults.wait_hanging(1)).await.unwrap();
    bug.is_fixed.store(true, Ordering::SeqCst);
    bug.release().await;
    sleep(3 * SECOND).await;
    faults.release();
    sleep(10 * SECOND).await;
    assert_eq!(bug.done(), [1]);
    sleep(20 * SECOND).await;
    bug.assert_all_done_once(2).await;
    running.stop().await.unwrap();
}

//! Tests of how the events of one message are stored: their size, their original and their erasure.

mod erasure;
mod small_stores;

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use einmal::format::{Decoded, Format, JsonArray, Undecoded, async_trait};
use einmal::jobs::{Enqueued, Job, JobError, Jobs};
use einmal::operator::{Actor, DeadLetterInfo, Filter, Operator, RedriveOptions};
use einmal::store::queue::{Entry, EntryId, ListKind, Listed, QueueName, Take, Verdict};
use einmal::worker::{DurableRetries, Lanes};
use einmal::{Context, DedupStore, Delivery, Failure, IdSource, Identify, MemoryStore, Position, Reply};
use serde_json::{Value, json};

use crate::common::controlled::{MINUTE, Rig};
use crate::common::outbox::run_until;
use crate::common::recording_store::RecordingStore;
use crate::common::*;

type Fault = Option<fn() -> Failure>;

const REJECT: Fault = Some(|| Failure::reject("no stock"));
const POSTPONE: Fault = Some(|| Failure::retry_after(4 * MINUTE));

#[derive(Clone)]
struct Shop {
    rig: Rig,
    store: MemoryStore,
    fault: Arc<Mutex<Fault>>,
    /// The payload of each successful run.
    done: Arc<Mutex<Vec<Bytes>>>,
}

fn orders(count: usize) -> Bytes {
    let order =
        |n| json!({ "id": format!("order{n}"), "to": format!("c{n}@example.com"), "text": "x".repeat(40) });
    (0..count).map(order).collect::<Value>().to_string().into()
}

fn by_id() -> Identify {
    Identify::new([IdSource::json_pointer("/id")])
}

fn actor() -> Actor {
    Actor::new("grace", "")
}

fn queue(prefix: &str) -> QueueName {
    QueueName::new(format!("{prefix}consumer:{SCOPE}")).unwrap()
}

fn entry(queue: QueueName, body: Bytes) -> Entry {
    Entry { queue, id: EntryId::from_bytes([7; 16]), order: 0, delay: std::time::Duration::ZERO, body }
}

impl Shop {
    fn new(fault: Fault) -> Self {
        let rig = Rig::default();
        Self { store: rig.store(), rig, fault: Arc::new(Mutex::new(fault)), done: Arc::default() }
    }

    fn start(&self) -> RunningWorker {
        self.start_on(self.store.clone(), by_id())
    }

    fn start_on(&self, store: impl DedupStore, identify: Identify) -> RunningWorker {
        let shop = self.clone();
        let handler = move |context: Context| {
            std::future::ready(match *shop.fault.lock().unwrap() {
                Some(failure) => Err(failure()),
                None => {
                    shop.done.lock().unwrap().push(Bytes::copy_from_slice(context.payload()));
                    Ok(Reply::none())
                }
            })
        };
        let builder = self.rig.builder(Lanes::Key).identify(identify).format(JsonArray).store_dead_letters();
        run(builder.durable_retries(DurableRetries::default()).build(store, handler).unwrap())
    }

    /// Starts a worker, and waits until it has settled `payload`.
    async fn receive(&self, payload: Bytes) -> RunningWorker {
        self.deliver(self.start(), payload).await
    }

    async fn deliver(&self, mut running: RunningWorker, payload: Bytes) -> RunningWorker {
        let delivery = Delivery::new(Position::in_log("orders", 0, 0), Some(payload));
        let delivery = delivery.with_headers(vec![header("n", "abc")]);
        drive(&self.rig.clock, running.source.push(delivery.with_key(Some("shop".into()))).wait()).await;
        running
    }

    fn operator(&self) -> Operator {
        Operator::new(self.store.clone()).with_clock(self.rig.clock.shared())
    }

    async fn rows(&self, prefix: &str, kind: ListKind) -> Vec<Listed> {
        let (mut all, mut after) = (Vec::new(), None);
        loop {
            let page = self.store.queue().unwrap().list(&queue(prefix), kind, after, 999).await.unwrap();
            all.extend(page.entries);
            after = page.next;
            if after.is_none() {
                return all;
            }
        }
    }

    async fn originals(&self) -> Vec<Listed> {
        self.rows("einmal:originals:", ListKind::Waiting).await
    }

    async fn assert_compact(&self, kind: ListKind, count: usize) {
        let rows = self.rows("", kind).await;
        assert_eq!(rows.len(), count);
        let bytes: usize = rows.iter().chain(&self.originals().await).map(|row| row.body.len()).sum();
        assert!(bytes < 6 * orders(count).len(), "{bytes} bytes for {}", orders(count).len());
    }

    async fn dead_letters(&self, archived: bool) -> Vec<DeadLetterInfo> {
        self.operator().dead_letters(&Filter { archived, ..Filter::default() }, 999).await.unwrap()
    }

    async fn archive(&self) {
        let all = self.operator().select(&Filter::default()).await.unwrap();
        self.operator().archive(&all, &actor()).await.unwrap();
    }

    async fn redrive(&self) {
        let all = self.operator().select(&Filter::default()).await.unwrap();
        self.operator().redrive(&all, &RedriveOptions::default(), &actor()).await.unwrap();
    }

    /// Ends the fault, and waits until `count` events have run and nothing is left of them.
    async fn recover(&self, count: usize) -> Vec<Bytes> {
        *self.fault.lock().unwrap() = None;
        run_until(&self.rig.clock, async || self.done.lock().unwrap().len() >= count).await;
        run_until(&self.rig.clock, async || self.originals().await.is_empty()).await;
        self.done.lock().unwrap().clone()
    }

    /// Takes all entries of a queue, and finishes them with `verdict`.
    async fn finish_all(&self, queue: QueueName, verdict: Verdict) {
        let store = self.store.queue().unwrap();
        let take = Take { queue: queue.clone(), shards: vec![], skip: vec![], limit: 99, bytes: 1 << 20 };
        self.rig.clock.advance(5 * MINUTE);
        let taken = store.take_in_order(einmal::claim::Token::random(), take).await.unwrap().entries;
        assert!(!taken.is_empty());
        let verdicts = taken.iter().map(|entry| (entry.place, verdict.clone())).collect();
        store.finish_pooled(&queue, verdicts).await.unwrap();
    }
}

#[tokio::test]
async fn waiting_events_share_one_original_and_get_it_back_after_a_restart() {
    let shop = Shop::new(POSTPONE);
    shop.receive(orders(100)).await.kill().await;
    shop.assert_compact(ListKind::Waiting, 100).await;
    let _workers = [shop.start(), shop.start()];
    assert_eq!(shop.recover(100).await, vec![orders(100); 100]);
}

#[tokio::test]
async fn original_outlives_its_last_dead_letter_even_in_the_archive() {
    let shop = Shop::new(REJECT);
    let (_running, operator) = (shop.receive(orders(30)).await, shop.operator());
    shop.assert_compact(ListKind::Dead, 30).await;
    shop.rig.wait(4 * MINUTE).await;
    shop.archive().await;
    shop.rig.wait(4 * MINUTE).await;
    assert_eq!(shop.originals().await.len(), 1);
    let archived = Filter { archived: true, ..Filter::default() };
    let exported = operator.export(&archived).await.unwrap().next().await.unwrap().unwrap();
    for dead_letter in shop.dead_letters(true).await.into_iter().chain([exported]) {
        assert_eq!(dead_letter.delivery.unwrap().payload(), Some(&orders(30)));
    }
    operator.unarchive(&operator.select(&archived).await.unwrap(), &actor()).await.unwrap();
    shop.redrive().await;
    assert_eq!(shop.recover(30).await, vec![orders(30); 30]);
}

#[tokio::test]
async fn events_share_their_original_on_a_shared_store_from_the_first_message() {
    let shop = Shop::new(POSTPONE);
    let running = shop.start_on(RecordingStore::shared(shop.store.clone()).with_queue(), by_id());
    let _running = shop.deliver(running, orders(30)).await;
    let versions: Vec<_> = shop.rows("", ListKind::Waiting).await.iter().map(|row| row.body[0]).collect();
    assert_eq!(versions, [2; 30], "an entry with a copy of the payload begins with 1");
}

#[tokio::test]
async fn readable_events_that_were_dead_lettered_as_unreadable_are_requeued() {
    let shop = Shop::new(POSTPONE);
    shop.receive(orders(30)).await.kill().await;
    // Existing stores can have such dead letters of entries that do not begin with 1.
    assert!(shop.rows("", ListKind::Waiting).await.iter().all(|row| row.body[0] == 2));
    let unreadable = Verdict::Bury { reason: "unreadable".into(), history: Default::default() };
    shop.finish_all(queue(""), unreadable).await;
    let _running = shop.start();
    assert_eq!(shop.recover(30).await, vec![orders(30); 30]);
    assert!(shop.dead_letters(false).await.is_empty());
}

#[tokio::test]
async fn event_whose_original_is_missing_becomes_a_dead_letter_with_its_own_data() {
    let shop = Shop::new(POSTPONE);
    shop.receive(orders(30)).await.kill().await;
    shop.finish_all(queue("einmal:originals:"), Verdict::Done).await;
    let _running = shop.start();
    run_until(&shop.rig.clock, async || shop.rows("", ListKind::Dead).await.len() == 30).await;
    assert!(shop.dead_letters(false).await[0].error.as_ref().unwrap().contains("no longer in the store"));
    shop.redrive().await;
    let events = shop.recover(30).await.join(&b',');
    assert_eq!([&b"["[..], &events, b"]"].concat(), orders(30));
}

struct SlowFormat(Arc<dyn einmal::Clock>);

#[async_trait]
impl Format for SlowFormat {
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
        self.0.sleep(2 * SECOND).await;
        JsonArray.decode(delivery).await
    }
}

#[tokio::test]
async fn job_that_is_slow_to_decode_is_not_handed_back_for_ever() {
    let Shop { rig, store, .. } = Shop::new(None);
    let jobs = Jobs::builder(store.clone(), "q").clock(rig.clock.shared()).build().unwrap();
    jobs.enqueue_all([
        Job::new("1", "{}"),
        Job::new("2", "{}").ordering_key("k"),
        Job::new("3", "{}").ordering_key("k"),
    ])
    .await
    .unwrap();
    let worker = jobs
        .worker()
        .format(SlowFormat(rig.clock.shared()))
        .build(store, rig.handler(|| Failure::retry("down")));
    let _running = crate::jobs::RunningJobWorker::spawn(worker.unwrap());
    advance_time(&rig.clock, 15 * SECOND).await;
    assert_eq!(rig.call_count(), 3);
}

#[tokio::test]
async fn duplicate_of_a_redriven_job_is_no_conflict_under_the_rule_of_its_producer() {
    let Shop { rig, store, .. } = Shop::new(None);
    let jobs = Jobs::builder(store.clone(), "q").clock(rig.clock.shared()).build().unwrap();
    let job = |item: &str| {
        let payload = json!({ "item": item, "sent_at": 1 }).to_string();
        let fingerprint = einmal::Fingerprint::canonical_json(Some(payload.as_bytes()), &["/sent_at".into()]);
        Job::new("1", payload).compared_by(Some(fingerprint))
    };
    let _ = jobs.enqueue(job("apple")).await.unwrap();
    let handler = async |_: Context| Err::<(), _>(Failure::reject("no stock"));
    let _running = crate::jobs::RunningJobWorker::spawn(jobs.worker().build(store.clone(), handler).unwrap());
    run_until(&rig.clock, async || !jobs.dead_letters(1).await.unwrap().is_empty()).await;
    let dead = jobs.dead_letters(1).await.unwrap().remove(0);
    let _ = store.forget(dead.key.as_ref().unwrap()).await.unwrap();
    assert!(jobs.redrive(&dead).await.unwrap());
    assert!(matches!(jobs.enqueue(job("apple")).await.unwrap(), Enqueued::Known(_)));
    assert!(matches!(jobs.enqueue(Job::new("1", "pear")).await, Err(JobError::Conflict(_))));
}

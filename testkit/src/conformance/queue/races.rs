//! A case in which all calls of [`InOrderQueue`](einmal::store::queue::InOrderQueue) race with outcomes.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use einmal::store::queue::{HandoverResponse, History, QueueChanges, Taken, Verdict, Wake};
use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep};

use super::handover::{follower, retry};
use super::{Fixture, Harness, Holder, MINUTE, entry, name};
use crate::conformance::fixture::{completion, settle_request};

const KEYS: u64 = 12;

/// Adds one message for each key in each round. Half of the keys get ready entries, and the others handovers.
async fn produce<H: Harness>(test: &Fixture<'_, H>, keys: Vec<u64>, rounds: u64) {
    let (pushed, handed_over) = keys.split_at(keys.len() / 2);
    for round in 0..rounds {
        let id = |key: u64| format!("{key}-{round}");
        test.push(pushed.iter().map(|&key| entry(key, &id(key))).collect::<Vec<_>>()).await;
        let followers: Vec<_> = handed_over.iter().map(|&key| follower(key, &id(key))).collect();
        for (&key, response) in handed_over.iter().zip(test.hand_over(followers).await) {
            if response != HandoverResponse::Stored {
                assert_eq!(response, HandoverResponse::NotBlocked);
                assert_eq!(test.hand_over([retry(key, &id(key))]).await, [HandoverResponse::Stored]);
            }
        }
    }
}

/// Completes a run's entries until one fails, which every fifth does once. `done` counts the entries of each key.
async fn process<H: Harness>(test: &Fixture<'_, H>, worker: &Holder<'_>, run: &[Taken], done: &[AtomicU64]) {
    for taken in run {
        let id = str::from_utf8(&taken.body).unwrap();
        let (key, round) = id.split_once('-').unwrap();
        let done = &done[key.parse::<usize>().unwrap()];
        let round = round.parse::<u64>().unwrap();
        assert_eq!(done.load(SeqCst), round, "{id} is out of order");
        if round % 5 == 2 && taken.history.failures == 0 {
            let history = History { failures: 1, ..History::default() };
            return worker.finish_pooled(taken, Verdict::Wait { delay: MINUTE, history }).await;
        }
        let outcome = settle_request(&test.start(id).await, completion("done"), None);
        done.fetch_add(1, SeqCst);
        let changes = QueueChanges { done: Some((name("q"), taken.place)), ..QueueChanges::default() };
        test.queue().settle_with(vec![(outcome, changes)]).await.remove(0).unwrap();
    }
}

/// No call fails, every message runs once and in order, and nothing is left behind.
pub async fn racing_producers_and_workers_keep_the_order<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let rounds = 15;
    let began = Instant::now();
    let done: Vec<_> = (0..KEYS).map(|_| AtomicU64::new(0)).collect();
    let test = &test;
    let done = &done;
    let producers = (0..3).map(|first| produce(test, (first..KEYS).step_by(3).collect(), rounds));
    let workers = (1..=4).map(|limit| async move {
        let worker = test.member().await;
        while done.iter().any(|done| done.load(SeqCst) < rounds) {
            assert!(began.elapsed() < 2 * MINUTE, "entries are stranded: {done:?}");
            let taken = worker.runs(&[], limit).await;
            let runs = taken.chunk_by(|one, other| one.place.order == other.place.order);
            join_all(runs.map(|run| process(test, &worker, run, done))).await;
            test.queue().wake(&name("q"), Wake::Soonest(2)).await.unwrap();
            sleep(Duration::from_millis(1)).await;
        }
    });
    join(join_all(producers), join_all(workers)).await;
    assert_eq!((test.counts().await.waiting, test.blocked_count().await), (0, 0));
}

//! Cases for concurrent requests. A store's read, decision and write must form one critical section.

use std::collections::BTreeMap;
use std::sync::Arc;

use einmal::claim::{ClaimAnswer, SettleAnswer, Standing, Transition};
use einmal::{DedupStore, DedupStoreExt};
use futures_util::future::{join_all, poll_immediate};
use tokio::sync::Barrier;

use super::Harness;
use super::fixture::*;
use crate::conformance::optional::not_applicable;

const TASKS: usize = 16;
const IDS: usize = 32;
const ROUNDS: usize = 8;

/// When many tasks claim the same IDs concurrently, each ID is acquired once. All other requests get `InProgress`.
pub async fn claim_is_atomic<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let rounds = (0..TASKS).map(|_| (0..IDS).map(|n| vec![test.request(&n.to_string())]).collect());
    let rounds: Vec<Vec<_>> = rounds.collect();
    assert_each_acquired_once(test.store, rounds, IDS).await;
}

/// When many tasks claim batches of the same IDs in different orders, each ID is acquired once and no batches
/// deadlock.
pub async fn batch_claim_is_atomic<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let batch = |round: usize, task: usize| {
        let indexes = (0..IDS).map(|n| (n * (2 * task + 1) + task) % IDS);
        indexes.map(|n| test.request(&format!("{round} {n}"))).collect()
    };
    let rounds = (0..TASKS).map(|task| (0..ROUNDS).map(|round| batch(round, task)).collect());
    let rounds: Vec<Vec<_>> = rounds.collect();
    assert_each_acquired_once(test.store, rounds, ROUNDS * IDS).await;
}

/// Runs the tasks concurrently, and asserts that `ids` different keys are acquired, each exactly once. Each task is a
/// list of batches, and all tasks start each batch together.
async fn assert_each_acquired_once<S: DedupStore>(
    store: S,
    tasks: Vec<Vec<Vec<einmal::claim::ClaimRequest>>>,
    ids: usize,
) -> Arc<S> {
    let store = Arc::new(store);
    let barrier = Arc::new(Barrier::new(tasks.len()));
    let tasks = tasks.into_iter().map(|batches| {
        let store = Arc::clone(&store);
        let barrier = Arc::clone(&barrier);
        tokio::spawn(async move {
            // Do not panic here, because the other tasks would wait at the barrier forever.
            let mut acquired = Vec::new();
            let mut unexpected = Vec::new();
            for batch in batches {
                barrier.wait().await;
                for response in store.claim_many(batch).await {
                    match response {
                        Ok(ClaimAnswer::Acquired(claim)) => acquired.push(claim.key),
                        Ok(ClaimAnswer::InProgress { .. }) => {}
                        other => unexpected.push(other),
                    }
                }
            }
            (acquired, unexpected)
        })
    });
    let mut times = BTreeMap::new();
    for task in join_all(tasks).await {
        let (acquired, unexpected) = task.unwrap();
        assert!(unexpected.is_empty(), "expected Acquired or InProgress, not {unexpected:?}");
        for key in acquired {
            *times.entry(key).or_insert(0) += 1;
        }
    }
    assert_eq!(times.len(), ids);
    let acquired_repeatedly: Vec<_> = times.into_iter().filter(|(_, times)| *times != 1).collect();
    assert_eq!(acquired_repeatedly, [], "acquired more than once");
    store
}

/// Exactly one request takes over an expired lease, and the interruption is counted once.
pub async fn take_over_is_atomic<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let ids: Vec<String> = (0..IDS).map(|n| n.to_string()).collect();
    let claims = test.store.claim_many(ids.iter().map(|id| test.started_request(id)).collect()).await;
    claims.into_iter().for_each(|claim| drop(expect_acquired(claim.unwrap())));
    test.expire_leases().await;
    let rounds = (0..TASKS).map(|_| ids.iter().map(|id| vec![test.request(id)]).collect());
    let rounds: Vec<Vec<_>> = rounds.collect();
    let store = assert_each_acquired_once(test.store, rounds, IDS).await;
    for id in ids {
        let record = store.get(&key("scope", &id)).await.unwrap().unwrap();
        assert_eq!(record.counters.interruptions, 1);
    }
}

/// Identical writes that run concurrently all succeed, and are applied once.
pub async fn concurrent_identical_writes_are_applied_once<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claims = [test.start("completed").await, test.start("failed").await];
    let transitions = [completion("r"), retryable_failure(test.delay())];
    let store = Arc::new(test.store);
    for (claim, transition) in claims.iter().zip(transitions) {
        let tasks = (0..TASKS).map(|_| {
            let store = Arc::clone(&store);
            let claim = claim.clone();
            let transition = transition.clone();
            tokio::spawn(async move { store.settle(&claim, transition).await.unwrap() })
        });
        for response in join_all(tasks).await {
            let standing = expect_applied(response.unwrap());
            assert!(matches!(standing, Standing::Completed | Standing::Released { .. }), "{standing:?}");
        }
    }
    let failed = store.get(&key("scope", "failed")).await.unwrap().unwrap();
    assert_eq!(failed.counters.failures, 1);
}

/// If a claim is completed and released concurrently, one write is applied and the other is refused.
pub async fn concurrent_conflicting_writes_have_one_winner<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    for n in 0..IDS {
        let claim = test.start(&n.to_string()).await;
        let (done, free) =
            tokio::join!(test.settle(&claim, completion("r")), test.settle(&claim, immediate_release()));
        let is_applied = |response: &SettleAnswer| matches!(response, SettleAnswer::Applied(_));
        assert!(is_applied(&done) != is_applied(&free), "{done:?} and {free:?}");
        let phase = test.phase(&n.to_string()).await;
        assert_eq!(phase, if is_applied(&done) { "completed" } else { "released" });
    }
}

/// In a shared store, a key that one process has claimed is in progress for another process.
pub async fn two_processes_share_one_claim<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let another = harness.another(&test.store).await;
    assert_eq!(
        another.is_some(),
        test.store.capabilities().shared,
        "`Harness::another` must return a store if and only if the store is shared"
    );
    let Some(other) = another else { return not_applicable() };
    let claim = test.start("m").await;
    expect_in_progress(other.claim(test.request("m")).await.unwrap());
    test.apply(&claim, completion("r")).await;
    expect_completed(other.claim(test.request("m")).await.unwrap());
    let ids = 0..IDS;
    let batches = || ids.clone().map(|n| test.request(&format!("both {n}"))).collect::<Vec<_>>();
    let (ours, theirs) = tokio::join!(test.store.claim_many(batches()), other.claim_many(batches()));
    for (ours, theirs) in ours.into_iter().zip(theirs) {
        let is_acquired = |response| matches!(response, ClaimAnswer::Acquired(_));
        assert!(is_acquired(ours.unwrap()) != is_acquired(theirs.unwrap()));
    }
}

/// A call can be cancelled at any point, for example by a timeout. The key must be claimable after its lease expires,
/// and a write must not be partially applied.
pub async fn dropped_call_leaves_no_stuck_key<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    for polls in 0..6 {
        let id = format!("claim {polls}");
        let mut call = Box::pin(test.store.claim(test.request(&id)));
        for _ in 0..polls {
            if poll_immediate(&mut call).await.is_some() {
                break;
            }
            tokio::task::yield_now().await;
        }
        drop(call);
        test.expire_leases().await;
        let claim = test.start(&id).await;

        let mut call = Box::pin(test.store.settle(&claim, completion("r")));
        for _ in 0..polls {
            if poll_immediate(&mut call).await.is_some() {
                break;
            }
            tokio::task::yield_now().await;
        }
        drop(call);
        // The retry succeeds whether or not the cancelled call was applied.
        assert_eq!(test.apply(&claim, completion("r")).await, Standing::Completed);
        expect_completed(test.claim(&id).await);
        assert!(matches!(test.settle(&claim, Transition::Renew).await, SettleAnswer::Refused(_)));
    }
}

//! Tests of claims, batch calls, fencing tokens and store limits, and a randomized comparison with the in-memory
//! store.

use super::*;
use crate::claim::{Failing, Standing};
use crate::outcome::StoredResult;
use crate::store::embedded::fences::FenceAllocator;

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn only_one_of_many_concurrent_claims_is_acquired() {
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open_with_faults(dir.path(), |config| config);
    faults.slow_reads.store(true, Ordering::SeqCst);
    for id in 0..10 {
        let claims = (0..8).map(|_| {
            let store = store.clone();
            tokio::spawn(async move { store.claim(request(&key(id))).await.unwrap() })
        });
        let mut acquired = 0;
        for claim in claims.collect::<Vec<_>>() {
            acquired += usize::from(matches!(claim.await.unwrap(), ClaimAnswer::Acquired(_)));
        }
        assert_eq!(acquired, 1, "key {id}");
    }
    assert_eq!(store.stats().await.unwrap().keys, 10);
}

#[tokio::test]
async fn records_in_every_state_survive_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    complete(&store, "done").await;
    let failing = acquire(&store, &key("failing")).await;
    let delay = Duration::from_secs(200);
    store.fail(&failing, Failing::Retry { delay }).await.unwrap();
    let lost = acquire(&store, &key("lost")).await;
    let reason = crate::FailReason::Rejected("no".into());
    let pending = acquire(&store, &key("dead-letter")).await;
    let standing = store.fail(&pending, Failing::ForGood(reason.clone())).await.unwrap();
    assert_eq!(standing, SettleAnswer::Applied(Standing::Owed(reason.clone())));
    assert_eq!(store.stats().await.unwrap().claims, Some(2));
    store.close().await.unwrap();
    assert_eq!(store.stats().await.unwrap_err().kind(), StoreErrorKind::Closed);
    assert_eq!(store.claim(request(&lost.key)).await.unwrap_err().kind(), StoreErrorKind::Closed);

    let store = open(dir.path()).await;
    assert!(is_completed(&store, &key("done")).await);
    assert!(matches!(store.claim(request(&failing.key)).await.unwrap(), ClaimAnswer::NotYet { .. }));
    let again = acquire(&store, &pending.key).await;
    assert_eq!(again.stage, Stage::DeadLetter(reason));
    assert!(is_applied(&store.dead_lettered(&again).await.unwrap()));
    let again = acquire(&store, &lost.key).await;
    assert!(again.interrupted, "the handler had started");
    assert!(again.fence > lost.fence);
    assert_eq!(
        store.settle(&lost, Transition::Renew).await.unwrap(),
        SettleAnswer::Refused(Refusal::TakenOver)
    );
    assert_eq!(store.stats().await.unwrap().keys, 4);
}

#[tokio::test]
async fn a_handler_that_had_not_started_was_not_interrupted() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    store.claim(ClaimRequest { started: false, ..request(&key("1")) }).await.unwrap();
    let renewed = ClaimRequest { started: false, ..request(&key("2")) };
    let ClaimAnswer::Acquired(claim) = store.claim(renewed).await.unwrap() else { panic!() };
    store.started(&claim).await.unwrap();
    drop(store);
    let store = open(dir.path()).await;
    assert_eq!(
        store.expired_claims(9).await.unwrap().len(),
        1,
        "the lease must expire when the store is reopened"
    );
    assert!(!acquire(&store, &key("1")).await.interrupted);
    assert!(acquire(&store, &key("2")).await.interrupted);
}

#[tokio::test]
async fn fences_grow_across_reopening_and_forgetting() {
    let dir = tempfile::tempdir().unwrap();
    let mut last = crate::claim::Fence::default();
    for _ in 0..3 {
        let store = open(dir.path()).await;
        for _ in 0..3 {
            let claim = acquire(&store, &key("1")).await;
            assert!(claim.fence > last);
            last = claim.fence;
            store.complete(&claim, None).await.unwrap();
            store.forget(&key("1")).await.unwrap();
        }
        assert_eq!(store.stats().await.unwrap().keys, 0);
        store.close().await.unwrap();
    }
}

#[test]
fn exhausted_fencing_tokens_are_an_error() {
    let fences = FenceAllocator::after(3, (1 << 40) - 2);
    assert_eq!(fences.next().unwrap().get(), (4 << 40) - 1);
    for _ in 0..3 {
        assert_eq!(fences.next().unwrap_err().kind(), StoreErrorKind::Poisoned);
    }
}

#[tokio::test]
async fn stopped_group_does_not_affect_other_batch_items() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let grouped = |id: &str, group| ClaimRequest { group, ..request(&key(id)) };
    acquire(&store, &key("b")).await;
    let batch = vec![
        grouped("a", Some(1)),
        grouped("b", Some(1)),
        grouped("c", Some(1)),
        grouped("d", Some(2)),
        grouped("e", None),
    ];
    let responses = store.claim_many(batch).await;
    let claim = |index: usize| match responses[index].as_ref().unwrap() {
        ClaimAnswer::Acquired(claim) => claim.clone(),
        other => panic!("{other:?}"),
    };
    assert!(matches!(responses[1], Ok(ClaimAnswer::InProgress { .. })));
    assert_eq!(responses[2].as_ref().unwrap(), &ClaimAnswer::Behind);
    let complete = |claim, group| SettleRequest { claim, verb: Transition::Complete { result: None }, group };
    let stale = Claim { fence: crate::claim::Fence::new(1), ..claim(0) };
    let responses = store
        .settle_many(vec![
            complete(claim(3), Some(7)),
            complete(stale, Some(7)),
            complete(claim(0), Some(7)),
            complete(claim(4), None),
        ])
        .await;
    let responses: Vec<_> = responses.into_iter().map(Result::unwrap).collect();
    assert!(is_applied(&responses[0]) && is_applied(&responses[3]));
    assert!(matches!(responses[1], SettleAnswer::Refused(_)));
    assert_eq!(responses[2], SettleAnswer::Refused(Refusal::Behind));
}

#[tokio::test]
async fn the_same_key_twice_in_a_batch_is_two_calls() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let responses = store.claim_many(vec![request(&key("1")), request(&key("1"))]).await;
    let Ok(ClaimAnswer::Acquired(claim)) = &responses[0] else { panic!("{responses:?}") };
    assert!(matches!(responses[1], Ok(ClaimAnswer::InProgress { .. })));
    let settle = |verb| SettleRequest { claim: claim.clone(), verb, group: None };
    let complete = Transition::Complete { result: None };
    let transitions = [complete.clone(), complete, Transition::Release { delay: HOUR }];
    let responses = store.settle_many(transitions.map(settle).to_vec()).await;
    assert!(is_applied(responses[0].as_ref().unwrap()) && is_applied(responses[1].as_ref().unwrap()));
    assert_eq!(responses[2].as_ref().unwrap(), &SettleAnswer::Refused(Refusal::AlreadyEnded));
}

#[tokio::test]
async fn key_limits_refuse_only_new_keys_and_survive_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let config = || Config::builder(dir.path()).max_keys(3).max_keys_per_scope(2).build().unwrap();
    let other = |id: &str| DedupKey::new(Scope::new("other").unwrap(), MessageId::new(id).unwrap());
    let store = Store::open(config()).await.unwrap();
    complete(&store, "1").await;
    complete(&store, "2").await;
    let full = store.claim(request(&key("3"))).await.unwrap_err();
    assert_eq!(full.kind(), StoreErrorKind::Full);
    assert!(full.to_string().contains("max_keys_per_scope"), "{full}");
    acquire(&store, &other("1")).await;
    let full = store.claim(request(&other("2"))).await.unwrap_err();
    assert!(full.to_string().contains("max_keys is reached"), "{full}");
    assert!(is_completed(&store, &key("1")).await);
    store.close().await.unwrap();

    let store = Store::open(config()).await.unwrap();
    assert_eq!(store.claim(request(&key("3"))).await.unwrap_err().kind(), StoreErrorKind::Full);
    store.forget(&key("1")).await.unwrap();
    complete(&store, "3").await;
}

#[tokio::test]
async fn oversized_result_is_dropped_but_the_key_stays_completed() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let claim = acquire(&store, &key("1")).await;
    store.complete(&claim, Some(vec![0; 256 * 1024 + 1].into())).await.unwrap();
    let ClaimAnswer::Completed(outcome) = store.claim(request(&key("1"))).await.unwrap() else { panic!() };
    assert_eq!(outcome.result, StoredResult::NotKept { len: 256 * 1024 + 1 });
}

#[tokio::test]
async fn undecodable_record_fails_only_its_own_key() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    complete(&store, "good").await;
    complete(&store, "bad").await;
    let raw = encoding::record_key(store.handle.shared.format, &key("bad"));
    write_raw(&store, Batch::from([(raw.clone(), Some(vec![9, 9]))]));
    let responses = store.claim_many(vec![request(&key("bad")), request(&key("good"))]).await;
    let error = responses[0].as_ref().unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Undecodable);
    assert!(error.to_string().contains("orders/bad"), "{error}");
    assert!(matches!(responses[1], Ok(ClaimAnswer::Completed(_))));
    assert_eq!(store.get(&key("bad")).await.unwrap_err().kind(), StoreErrorKind::Undecodable);
    assert_eq!(store.forget(&key("bad")).await.unwrap_err().kind(), StoreErrorKind::Undecodable);
    let left = store.handle.shared.disk().unwrap().get(&raw).unwrap();
    assert_eq!(left.as_deref(), Some([9, 9].as_slice()), "the record must be left unchanged");
}

/// The in-memory store is the reference implementation, so every response must equal its response.
#[tokio::test]
async fn random_operations_match_the_memory_store() {
    use rand::{RngExt, SeedableRng};
    let dir = tempfile::tempdir().unwrap();
    let clock = ManualClock::new();
    let store = open_with_clock(dir.path(), &clock).await;
    let reference =
        crate::MemoryStore::new(crate::MemoryConfig::default(), Arc::<ManualClock>::clone(&clock) as _);
    let mut random = rand::rngs::StdRng::seed_from_u64(7);
    let mut claims: Vec<(Claim, Claim)> = Vec::new();
    for step in 0..einmal_services::short_or_long(1000, 3000) {
        let key = key(random.random_range(0..6));
        match random.random_range(0..10) {
            0..=3 => {
                let request = ClaimRequest { started: random.random(), ..request(&key) };
                let actual = store.claim(request.clone()).await.unwrap();
                let expected = reference.claim(request).await.unwrap();
                if let (ClaimAnswer::Acquired(actual), ClaimAnswer::Acquired(expected)) = (&actual, &expected)
                {
                    assert_eq!(
                        (&actual.stage, actual.counters, actual.alone),
                        (&expected.stage, expected.counters, expected.alone),
                        "{step}"
                    );
                    claims.push((actual.clone(), expected.clone()));
                } else {
                    assert_eq!(actual, expected, "{step}");
                }
            }
            4..=6 if !claims.is_empty() => {
                let (actual, expected) =
                    claims[random.random_range(claims.len().saturating_sub(12)..claims.len())].clone();
                let delay = Duration::from_secs(random.random_range(0..60));
                let transition = match random.random_range(0..7) {
                    0 => Transition::Started,
                    1 => Transition::Renew,
                    2 => Transition::Complete { result: None },
                    3 => Transition::Fail(Failing::Retry { delay }),
                    4 => Transition::Fail(Failing::ForGood(crate::FailReason::Parked("x".into()))),
                    5 => Transition::DeadLettered,
                    _ => Transition::Release { delay },
                };
                let actual = store.settle(&actual, transition.clone()).await.unwrap();
                assert_eq!(
                    actual,
                    reference.settle(&expected, transition.clone()).await.unwrap(),
                    "{step} {transition:?}"
                );
            }
            7 => {
                assert_eq!(
                    store.forget(&key).await.unwrap(),
                    reference.forget(&key).await.unwrap(),
                    "{step}"
                );
            }
            8 => {
                let actual = store.force(&key, HOUR).await.unwrap();
                let expected = reference.force(&key, HOUR).await.unwrap();
                assert_eq!(std::mem::discriminant(&actual), std::mem::discriminant(&expected), "{step}");
            }
            _ => {
                clock.advance(Duration::from_secs([1, 20, 40, 1500][random.random_range(0..4)]));
                let actual = store.purge_expired(3).await.unwrap();
                assert_eq!(actual, reference.purge_expired(3).await.unwrap(), "{step}");
                let actual = store.expired_claims(9).await.unwrap().len();
                assert_eq!(actual, reference.expired_claims(9).await.unwrap().len(), "{step}");
            }
        }
        let actual = store.stats().await.unwrap();
        let expected = reference.stats().await.unwrap();
        assert_eq!((actual.keys, actual.claims), (expected.keys, expected.claims), "{step}");
    }
}

#[tokio::test]
async fn at_max_bytes_only_new_keys_are_refused() {
    const MAX: u64 = 1 << 30;
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open_with_faults(dir.path(), |config| config.max_bytes(MAX));
    let held = acquire(&store, &key("held")).await;
    faults.size.store(MAX, Ordering::SeqCst);
    // The size of the files is measured again after 1 MiB of writes.
    let mut stored_keys = 0;
    let refused = loop {
        match store.claim(request(&key(stored_keys))).await {
            Ok(ClaimAnswer::Acquired(claim)) => {
                let result = Some(Bytes::from(vec![7; 8192]));
                assert!(is_applied(&store.complete(&claim, result).await.unwrap()));
                stored_keys += 1;
            }
            other => break other.unwrap_err(),
        }
        assert!(stored_keys < 1000);
    };
    assert_eq!(refused.kind(), StoreErrorKind::Full);
    assert!(refused.to_string().contains("max_bytes is reached"), "{refused}");
    assert!(refused.is_retryable());
    assert!(is_completed(&store, &key(0)).await, "an existing key must still be served");
    assert!(is_applied(&store.complete(&held, None).await.unwrap()), "a claim in flight must still complete");

    faults.size.store(MAX / 2, Ordering::SeqCst);
    acquire(&store, &key("another")).await;
}

#[tokio::test]
async fn store_that_opens_at_max_bytes_reports_that_before_any_call() {
    const MAX: u64 = 1 << 30;
    let dir = tempfile::tempdir().unwrap();
    let faults = Arc::new(DiskFaults { size: MAX.into(), ..DiskFaults::default() });
    let config = Config::builder(dir.path()).max_bytes(MAX).build().unwrap();
    let writer = opening::open(config, move |disk| Arc::new(FaultyDisk { disk, faults })).unwrap();
    let store = Store::start(writer).unwrap();
    let reasons = store.local_state().unwrap().health().read().reasons.concat();
    assert!(reasons.contains("max_bytes is reached"), "{reasons}");
}

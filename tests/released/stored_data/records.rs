//! Checks every record of a store that a release wrote: reads it, claims it, and finishes it if it is unfinished.

use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Ended, EndedBy, Fence, Phase, Record, SettleAnswer, Stage, Standing,
    StoredResult, Token,
};
use einmal::identity::Fingerprint;
use einmal::store::DedupStoreExt;
use einmal::{DedupKey, DedupStore, Policy};

use super::ReleasedStore;
use crate::entry_points::call_all;
use crate::recording_store::CENTURY;

/// What happened to the owners of the claims that were live when the release wrote the store.
#[derive(Clone, Copy, PartialEq)]
pub enum ClaimOwners {
    /// The store is embedded, so the claims ended with the process.
    Dead,
    /// The store is shared, so the claims last until their leases expire.
    Remote,
}

pub async fn check_all_records<S: DedupStore + Clone>(
    store: &S,
    released: &ReleasedStore,
    owners: ClaimOwners,
) {
    let expected_records: Vec<_> =
        released.records.iter().map(|(key, record)| (key, after_restart(record.clone(), owners))).collect();
    let present_count = expected_records.iter().filter(|(_, record)| record.is_some()).count();
    if store.capabilities().counts_keys {
        assert_eq!(store.stats().await.unwrap().keys, present_count as u64 + released.other_keys());
    }
    for (key, record) in &expected_records {
        assert_eq!(&without_lease(store.get(key).await.unwrap()), record, "{key}");
    }

    // Duplicates of the release's requests get the stored responses, and cause no effect.
    let (responses, effects) = call_all(store).await.unwrap();
    let location = r#"[Some("/payments/1"), Some("text/plain; charset=utf-8")]"#;
    let paid = format!("201 Created {location} bezahlt: 100 €");
    assert_eq!(responses, ["Quittung 1", "\"booked 100\"", &paid, "200 OK"]);
    assert_eq!(effects, 0);

    let highest_fence =
        expected_records.iter().filter_map(|(_, record)| Some(record.as_ref()?.fence)).max().unwrap();
    for (key, record) in expected_records {
        match record {
            Some(record) => check_record(store, key, &record, highest_fence, owners).await,
            None => {
                let claim = acquire(store, key).await;
                assert!(claim.fence > highest_fence && claim.attempt() == 1, "{claim:?}");
            }
        }
    }
}

/// Returns the record that the store must have after it is reopened.
fn after_restart(record: Option<Record>, owners: ClaimOwners) -> Option<Record> {
    let mut record = record?;
    if owners == ClaimOwners::Dead
        && let Phase::InProgress { stage, started, .. } = &record.phase
    {
        match stage {
            Stage::DeadLetter(reason) => record.phase = Phase::Owed(reason.clone()),
            // An embedded store does not persist a first claim whose handler has not started.
            Stage::Run if !started && record.counters == Default::default() => return None,
            Stage::Run => {}
        }
    }
    without_lease(Some(record))
}

/// Clears the lease's end, because for a dead owner it depends on when the record is read.
fn without_lease(mut record: Option<Record>) -> Option<Record> {
    if let Some(Record { phase: Phase::InProgress { lease_until, .. }, .. }) = &mut record {
        *lease_until = Default::default();
    }
    record
}

async fn check_record<S: DedupStore>(
    store: &S,
    key: &DedupKey,
    record: &Record,
    highest_fence: Fence,
    owners: ClaimOwners,
) {
    if let Some(other) = record.fingerprint.and_then(conflicting_fingerprint) {
        assert_eq!(claim(store, key, Some(other)).await, ClaimAnswer::Conflict, "{key}");
    }
    // Repeat the release's last write, as if its response had been lost.
    if let Some((ended, result)) = final_write(record) {
        let mut rules = Policy::default().rules();
        // The release's claims used this limit.
        rules.max_result = 10_000;
        let held_claim = held_claim(key, record, ended.token, ended.fence, rules);
        let (response, standing) = match result {
            Some(result) => (store.complete(&held_claim, result).await, Standing::Completed),
            None => (store.dead_lettered(&held_claim).await, Standing::DeadLettered),
        };
        assert_eq!(response.unwrap(), SettleAnswer::Applied(standing), "{key}");
    }

    let response = claim(store, key, record.fingerprint).await;
    match &record.phase {
        Phase::Completed(outcome) => assert_eq!(response, ClaimAnswer::Completed(outcome.clone()), "{key}"),
        Phase::Failed(failed) => assert_eq!(response, ClaimAnswer::Failed(failed.clone()), "{key}"),
        Phase::Released { not_before } if *not_before > record.first_at.after(CENTURY / 2) => {
            let ClaimAnswer::NotYet { until, retry_after } = response else { panic!("{key}: {response:?}") };
            assert!(until == *not_before && retry_after > CENTURY / 2, "{key}: {until:?}");
        }
        Phase::InProgress { token, .. }
            if owners == ClaimOwners::Remote && key.id().as_str().ends_with("century") =>
        {
            assert!(matches!(response, ClaimAnswer::InProgress { .. }), "{key}: {response:?}");
            let held_claim = held_claim(key, record, *token, record.fence, Policy::default().rules());
            let response = store.complete(&held_claim, None).await.unwrap();
            assert_eq!(response, SettleAnswer::Applied(Standing::Completed), "{key}");
        }
        phase => {
            let claim = expect_acquired(response);
            assert!(claim.fence > highest_fence, "{key}: {:?} is not above {highest_fence:?}", claim.fence);
            assert_eq!((claim.generation, claim.first_at), (record.generation, record.first_at), "{key}");
            let interrupted_run = matches!(phase, Phase::InProgress { stage: Stage::Run, started: true, .. });
            let mut counters = record.counters;
            counters.interruptions += u32::from(interrupted_run);
            assert_eq!((claim.counters, claim.interrupted), (counters, counters.interruptions > 0), "{key}");
            let stage = match phase {
                Phase::Owed(reason) | Phase::InProgress { stage: Stage::DeadLetter(reason), .. } => {
                    Stage::DeadLetter(reason.clone())
                }
                _ => Stage::Run,
            };
            assert_eq!(claim.stage, stage, "{key}");
            finish_claim(store, &claim).await;
        }
    }
}

/// Finishes a claim, and checks that its outcome is stored.
async fn finish_claim<S: DedupStore>(store: &S, held_claim: &Claim) {
    let response = match held_claim.stage {
        Stage::Run => store.complete(held_claim, Some("now".into())).await,
        Stage::DeadLetter(_) => store.dead_lettered(held_claim).await,
    };
    assert!(matches!(response, Ok(SettleAnswer::Applied(_))), "{response:?}");
    match (&held_claim.stage, claim(store, &held_claim.key, None).await) {
        (Stage::Run, ClaimAnswer::Completed(outcome)) => {
            assert_eq!(
                (outcome.result, outcome.attempt),
                (StoredResult::Kept("now".into()), held_claim.attempt())
            );
        }
        (Stage::DeadLetter(reason), ClaimAnswer::Failed(failed)) => assert_eq!(failed.reason, *reason),
        (_, other) => panic!("{other:?}"),
    }
}

/// Returns the write that ended the record's last claim, if the test can repeat it. The second value is
/// `Some(result)` for a completion, and `None` for a published dead letter.
fn final_write(record: &Record) -> Option<(Ended, Option<Option<bytes::Bytes>>)> {
    let ended = record.ended?;
    match (&record.phase, ended.by) {
        (Phase::Completed(outcome), EndedBy::Complete) => match &outcome.result {
            StoredResult::None => Some((ended, Some(None))),
            StoredResult::Kept(bytes) => Some((ended, Some(Some(bytes.clone())))),
            StoredResult::NotKept { .. } => None,
        },
        (Phase::Failed(_), EndedBy::DeadLettered) => Some((ended, None)),
        _ => None,
    }
}

/// Rebuilds the claim that the release held for `record`.
fn held_claim(
    key: &DedupKey,
    record: &Record,
    token: Token,
    fence: Fence,
    rules: einmal::claim::Rules,
) -> Claim {
    let stage = match &record.phase {
        Phase::Failed(failed) => Stage::DeadLetter(failed.reason.clone()),
        _ => Stage::Run,
    };
    Claim {
        key: key.clone(),
        token,
        fence,
        generation: record.generation,
        stage,
        counters: record.counters,
        interrupted: false,
        alone: false,
        first_at: record.first_at,
        rules,
    }
}

pub async fn claim<S: DedupStore>(
    store: &S,
    key: &DedupKey,
    fingerprint: Option<Fingerprint>,
) -> ClaimAnswer {
    let mut rules = Policy::default().rules();
    rules.max_delay = CENTURY;
    let token = Token::random();
    let request = ClaimRequest { key: key.clone(), token, fingerprint, rules, started: true, group: None };
    store.claim(request).await.unwrap()
}

pub async fn acquire<S: DedupStore>(store: &S, key: &DedupKey) -> Claim {
    expect_acquired(claim(store, key, None).await)
}

pub fn expect_acquired(response: ClaimAnswer) -> Claim {
    let ClaimAnswer::Acquired(claim) = response else { panic!("{response:?}") };
    claim
}

/// Returns a fingerprint of the same version for different content. Version 1 hashes raw bytes, and version 2 hashes
/// canonical JSON.
fn conflicting_fingerprint(fingerprint: Fingerprint) -> Option<Fingerprint> {
    let other = match fingerprint.version() {
        1 => Fingerprint::raw(Some(b"another")),
        2 => Fingerprint::canonical_json(Some(b"[\"another\"]"), &[]),
        version @ Fingerprint::FIRST_CUSTOM_VERSION.. => Fingerprint::custom(version, b"another"),
        _ => return None,
    };
    Some(other)
}

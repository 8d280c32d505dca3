//! Property tests that compare the claim state machine with an independent model, for random sequences of calls.
//!
//! Several owners claim one key, reuse their claims long after they have ended, and retry requests. Time passes and
//! records are purged. The model shares no code with `claim/state.rs`.
mod model;

use std::time::Duration;

use bytes::Bytes;
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Counters, Failing, Fence, ForceAnswer, Record, Rules, SettleAnswer,
    Stage, Token, Transition, state,
};
use einmal::{DedupKey, FailReason, Fingerprint, MessageId, Scope, Timestamp};
use proptest::prelude::*;
use proptest::sample::Index;

use model::{Expected, MAX_RESULT, Model, Owner};

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// Returns one of three rule sets, as three versions of a program might use. In the last one, the retention is
/// shorter than the lease.
fn rules(index: u8) -> Rules {
    let (lease, retention, max_failures, max_crashes, max_delay) = match index {
        0 => (30, 100, 3, 2, 20),
        1 => (10, 200, 2, 1, 5),
        _ => (30, 10, 3, 2, 20),
    };
    let [lease, retention, max_delay] = [lease, retention, max_delay].map(seconds);
    Rules { lease, retention, max_failures, max_crashes, max_delay, max_result: usize::MAX }
}

#[derive(Clone, Debug)]
enum Step {
    Claim {
        content: Option<u8>,
        rules: u8,
        started: bool,
    },
    ClaimAgain(Index),
    /// Applies a transition. `recent` selects one of the latest claims, which are more likely to still hold the key.
    Settle {
        index: Index,
        recent: bool,
        transition: Transition,
    },
    SettleAgain(Index),
    /// Uses a real claim's fencing token with a claim token that was never issued.
    SettleWithUnknownToken {
        index: Index,
        transition: Transition,
    },
    Forget,
    Force,
    Purge,
    Wait(u64),
}

fn transitions() -> impl Strategy<Value = Transition> {
    let delay = prop_oneof![Just(0u64), 1..30u64].prop_map(seconds);
    let result = prop_oneof![Just(None), Just(Some("ok")), Just(Some("other")), Just(Some("too long"))];
    let reason = prop_oneof![
        Just(FailReason::Rejected("no".into())),
        Just(FailReason::Parked("later".into())),
        Just(FailReason::Rejected("x".into()))
    ];
    prop_oneof![
        3 => Just(Transition::Started),
        2 => Just(Transition::Renew),
        2 => result.prop_map(|result| Transition::Complete { result: result.map(|text| Bytes::from_static(text.as_bytes())) }),
        4 => delay.clone().prop_map(|delay| Transition::Fail(Failing::Retry { delay })),
        1 => reason.prop_map(|reason| Transition::Fail(Failing::ForGood(reason))),
        2 => delay.prop_map(|delay| Transition::Release { delay }),
        2 => Just(Transition::DeadLettered),
    ]
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let content = prop_oneof![6 => Just(Some(0u8)), 1 => Just(None), 1 => Just(Some(1u8))];
    let rules_index = prop_oneof![5 => Just(0u8), 2 => Just(1u8), 1 => Just(2u8)];
    let claim = (content, rules_index, any::<bool>()).prop_map(|(content, rules, started)| Step::Claim {
        content,
        rules,
        started,
    });
    let settle = (any::<Index>(), prop::bool::weighted(0.7), transitions())
        .prop_map(|(index, recent, transition)| Step::Settle { index, recent, transition });
    let step = prop_oneof![
        10 => claim,
        2 => any::<Index>().prop_map(Step::ClaimAgain),
        12 => settle,
        3 => any::<Index>().prop_map(Step::SettleAgain),
        1 => (any::<Index>(), transitions()).prop_map(|(index, transition)| Step::SettleWithUnknownToken { index, transition }),
        1 => Just(Step::Forget),
        1 => Just(Step::Force),
        1 => Just(Step::Purge),
        8 => prop_oneof![4 => 0..12u64, 4 => Just(31u64), 1 => 90..210u64].prop_map(Step::Wait),
    ];
    prop::collection::vec(step, 40)
}

/// The key under test, its model, and all requests and claims so far.
struct Run {
    stored_record: Option<Record>,
    model: Model,
    now: Timestamp,
    claims: Vec<Claim>,
    /// Each claim request so far, with the content that its fingerprint was made from.
    requests: Vec<(ClaimRequest, Option<u8>)>,
    settles: Vec<(Claim, Transition)>,
    /// The number of claim tokens issued so far.
    tokens: u8,
}

impl Run {
    fn new() -> Self {
        Self {
            stored_record: None,
            model: Model::default(),
            now: Timestamp::from_micros(4_000_000_000_000_000),
            claims: Vec::new(),
            requests: Vec::new(),
            settles: Vec::new(),
            tokens: 0,
        }
    }

    fn run_step(&mut self, step: Step) -> Result<(), TestCaseError> {
        match step {
            Step::Claim { content, rules: index, started } => {
                self.tokens += 1;
                let request = ClaimRequest {
                    key: DedupKey::new(Scope::new("s").unwrap(), MessageId::new("m").unwrap()),
                    token: Token::from_bytes([self.tokens; 16]),
                    fingerprint: content.map(|content| Fingerprint::raw(Some(&[content]))),
                    rules: rules(index),
                    started,
                    group: None,
                };
                self.requests.push((request.clone(), content));
                self.claim(&request, content)?;
            }
            Step::ClaimAgain(index) if !self.requests.is_empty() => {
                let (request, content) = index.get(&self.requests).clone();
                self.claim(&request, content)?;
            }
            Step::Settle { index, recent, transition } if !self.claims.is_empty() => {
                let from = if recent { self.claims.len().saturating_sub(2) } else { 0 };
                let claim = index.get(&self.claims[from..]).clone();
                self.settles.push((claim.clone(), transition.clone()));
                self.settle(&claim, &transition)?;
            }
            Step::SettleAgain(index) if !self.settles.is_empty() => {
                let (claim, transition) = index.get(&self.settles).clone();
                self.settle(&claim, &transition)?;
            }
            Step::SettleWithUnknownToken { index, transition } if !self.claims.is_empty() => {
                let mut claim = index.get(&self.claims).clone();
                claim.token = Token::from_bytes([0; 16]);
                self.settle(&claim, &transition)?;
            }
            Step::Forget => {
                let (change, response) = state::forget(self.stored_record.as_ref(), self.now);
                prop_assert_eq!(response, self.model.forget(self.now));
                change.apply_to(&mut self.stored_record);
            }
            Step::Force => {
                let retention = seconds(50);
                let (change, response) =
                    state::force(self.stored_record.as_ref(), self.now, self.next_fence(), retention);
                prop_assert_eq!(response, self.model.force(self.now, retention));
                change.apply_to(&mut self.stored_record);
            }
            Step::Purge if self.stored_record.as_ref().is_some_and(|record| record.is_expired(self.now)) => {
                self.stored_record = None;
            }
            Step::Wait(time) => self.now = self.now.after(seconds(time)),
            _ => {}
        }
        self.check_record()
    }

    /// Returns the fencing token that a store would issue, which is higher than all earlier ones.
    fn next_fence(&self) -> Fence {
        Fence::new(self.model.highest_fence + 1)
    }

    fn claim(&mut self, request: &ClaimRequest, content: Option<u8>) -> Result<(), TestCaseError> {
        let (now, next_fence) = (self.now, self.next_fence());
        let live_before = self.model.live_owner(now);
        let highest_before = self.model.highest_fence;
        let (change, response) = state::claim(self.stored_record.as_ref(), request, now, next_fence);
        let expected = self.model.claim(request, content, now);
        prop_assert_eq!(to_expected(&response), expected);

        match &response {
            ClaimAnswer::Acquired(claim) => {
                let again = self.claims.iter().any(|old| Owner::from_claim(old) == Owner::from_claim(claim));
                let new = claim.fence.get() > highest_before;
                prop_assert!(again != new, "a claim must be either a retry or have a higher fencing token");
                prop_assert!(
                    live_before.is_none_or(|owner| owner == Owner::from_claim(claim)),
                    "two live claims for one key"
                );
                self.claims.push(claim.clone());
            }
            ClaimAnswer::InProgress { retry_after } => {
                prop_assert!(!retry_after.is_zero() && *retry_after <= request.rules.lease);
            }
            ClaimAnswer::NotYet { until, retry_after } => {
                prop_assert!(!retry_after.is_zero() && *retry_after <= request.rules.max_delay);
                prop_assert_eq!(*until, now.after(*retry_after));
            }
            ClaimAnswer::Completed(_) | ClaimAnswer::Failed(_) | ClaimAnswer::Conflict => {}
            ClaimAnswer::Behind => prop_assert!(false, "a claim outside a batch can't be skipped"),
        }
        if !matches!(response, ClaimAnswer::Acquired(_)) {
            prop_assert_eq!(&change, &state::Change::Keep, "a claim that is not acquired writes nothing");
        }
        change.apply_to(&mut self.stored_record);
        Ok(())
    }

    fn settle(&mut self, claim: &Claim, transition: &Transition) -> Result<(), TestCaseError> {
        let (change, response) =
            state::settle(self.stored_record.as_ref(), claim, transition, self.now, MAX_RESULT);
        match (self.model.settle(claim, transition, self.now), response) {
            (Ok(expected), SettleAnswer::Applied(standing)) => prop_assert_eq!(standing, expected),
            (Err(expected), SettleAnswer::Refused(refusal)) => {
                prop_assert_eq!(refusal, expected);
                prop_assert_eq!(&change, &state::Change::Keep, "a refused owner changes nothing");
            }
            (expected, response) => {
                return Err(TestCaseError::fail(format!(
                    "{response:?} to {transition:?}, expected {expected:?}"
                )));
            }
        }
        change.apply_to(&mut self.stored_record);
        if matches!(transition, Transition::Started | Transition::Renew) {
            return Ok(());
        }
        // An immediate retry must get the same response and change nothing.
        let (change, again) =
            state::settle(self.stored_record.as_ref(), claim, transition, self.now, MAX_RESULT);
        let expected = self.model.settle(claim, transition, self.now);
        prop_assert_eq!(matches!(again, SettleAnswer::Applied(_)), expected.is_ok());
        prop_assert_eq!(change, state::Change::Keep, "a retried request must change nothing");
        Ok(())
    }

    /// Checks the invariants that must hold for every record at all times.
    fn check_record(&self) -> Result<(), TestCaseError> {
        let Some(record) = &self.stored_record else { return Ok(()) };
        prop_assert!(record.expires_at < Timestamp::MAX, "every record must expire");
        prop_assert!(!(record.is_live(self.now) && record.is_expired(self.now)), "a live claim expired");
        prop_assert!(record.generation <= record.fence);
        prop_assert!(record.fence.get() <= self.model.highest_fence);
        prop_assert_eq!(record.is_live(self.now), self.model.live_owner(self.now).is_some());
        if let Some(operation) = self.model.operation.as_ref().filter(|_| !record.is_expired(self.now)) {
            prop_assert_eq!(record.counters, operation.counters());
            prop_assert_eq!(record.expires_at, operation.expires_at);
            prop_assert!(record.counters.crashes <= record.counters.interruptions);
        }
        Ok(())
    }
}

/// Converts a response into the model's representation.
fn to_expected(response: &ClaimAnswer) -> Expected {
    match response {
        ClaimAnswer::Acquired(claim) => {
            assert_eq!(claim.interrupted, claim.counters.interruptions > 0);
            Expected::Acquired {
                owner: Owner::from_claim(claim),
                generation: claim.generation.get(),
                stage: claim.stage.clone(),
                counters: claim.counters,
                alone: claim.alone,
            }
        }
        ClaimAnswer::InProgress { retry_after } => Expected::InProgress(*retry_after),
        ClaimAnswer::Completed(outcome) => Expected::Completed(outcome.result.clone(), outcome.attempt),
        ClaimAnswer::Failed(failed) => Expected::Failed(failed.reason.clone()),
        ClaimAnswer::Conflict => Expected::Conflict,
        ClaimAnswer::NotYet { retry_after, .. } => Expected::NotYet(*retry_after),
        ClaimAnswer::Behind => panic!("a claim outside a batch can't be skipped"),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(einmal_services::short_or_long(500, 2_500)))]

    #[test]
    fn state_machine_matches_the_model_for_any_call_sequence(steps in steps()) {
        let mut run = Run::new();
        for step in steps {
            run.run_step(step)?;
        }
    }

    /// The store's counter may be lower than a record's fencing token, for example after a restore or after the
    /// server's clock was set back. The new token must still be higher than the record's.
    #[test]
    fn low_fencing_token_from_the_store_is_raised(given in 0..20u64, stored in 1..20u64) {
        let mut run = Run::new();
        run.model.highest_fence = stored - 1;
        run.run_step(Step::Claim { content: None, rules: 0, started: false })?;
        let mut request = run.requests[0].0.clone();
        request.token = Token::from_bytes([99; 16]);
        let later = run.now.after(seconds(31));
        let (_, response) = state::claim(run.stored_record.as_ref(), &request, later, Fence::new(given));
        let ClaimAnswer::Acquired(claim) = response else { panic!("{response:?}") };
        prop_assert_eq!(claim.fence.get(), given.max(stored + 1));
        let (_, forced) = state::force(run.stored_record.as_ref(), later, Fence::new(given), seconds(1));
        prop_assert_eq!(forced, ForceAnswer::Forced(Fence::new(given.max(stored + 1))));
    }
}

/// Walks through a crash loop. After two interruptions the key runs in isolation. From then on an interruption counts
/// as a crash, but only if the handler had started, which an isolated claim must record separately.
#[test]
fn two_interruptions_lead_to_isolation_and_then_to_a_crash_loop() {
    let mut stored_record = None;
    let mut now = Timestamp::from_micros(1);
    // Each call claims the key and lets the lease expire. `record_start` also sends `Transition::Started`.
    let mut claim = |record_start: bool| {
        let request = ClaimRequest {
            key: DedupKey::new(Scope::new("s").unwrap(), MessageId::new("m").unwrap()),
            token: Token::random(),
            fingerprint: None,
            rules: rules(0),
            started: true,
            group: None,
        };
        let (change, response) = state::claim(stored_record.as_ref(), &request, now, Fence::new(1));
        change.apply_to(&mut stored_record);
        let ClaimAnswer::Acquired(claim) = response else { panic!("{response:?}") };
        if record_start {
            let (change, _) =
                state::settle(stored_record.as_ref(), &claim, &Transition::Started, now, usize::MAX);
            change.apply_to(&mut stored_record);
        }
        now = now.after(request.rules.lease);
        claim
    };
    let shared_runs = [claim(false), claim(false)];
    assert!(shared_runs.iter().all(|claim| !claim.alone && claim.stage == Stage::Run));
    // An interruption while the claim waits for the other handlers is not a crash.
    let waiting = [claim(false), claim(false), claim(false)];
    assert!(waiting.iter().all(|claim| claim.alone && claim.counters.crashes == 0));
    let alone = [claim(true), claim(true)];
    assert!(alone.iter().all(|claim| claim.alone && claim.interrupted && claim.stage == Stage::Run));
    let last = claim(false);
    assert_eq!(last.stage, Stage::DeadLetter(FailReason::CrashLoop));
    assert_eq!(last.counters, Counters { failures: 0, interruptions: 4, crashes: 2 });
}

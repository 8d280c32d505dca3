//! A property test that compares a store with the state machine in `einmal::claim::state`, over random sequences of
//! calls.
//!
//! After each step, both must have the same response, fencing token and record. The PostgreSQL and Redis tests
//! include this file to check their SQL and Lua.

use std::time::Duration;

use bytes::Bytes;
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Failing, Fence, Record, Rules, SettleAnswer, Token, Transition, state,
};
use einmal::{
    DedupKey, DedupStore, DedupStoreExt, FailReason, Fingerprint, MessageId, Purged, Scope, Timestamp,
};
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::TestRunner;
use tokio::runtime::Runtime;

/// The maximum size of a stored result in this test, in bytes.
pub const MAX_RESULT: usize = 4;
/// The time at which each test case starts, in microseconds since the Unix epoch.
pub const START: u64 = 4_000_000_000_000_000;

#[derive(Clone, Debug)]
enum Step {
    Claim { content: Option<u8>, rules: u8, started: bool },
    ClaimAgain(Index),
    Settle { index: Index, recent: bool, transition: Transition },
    SettleAgain(Index),
    SettleWithWrongToken { index: Index, transition: Transition },
    Forget,
    Force,
    Purge,
    Wait(u64),
}

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// Returns one of three rule sets, as three versions of a program might use. In the last one, the retention is
/// shorter than the lease.
pub fn rules(index: u8) -> Rules {
    let (lease, retention, max_failures, max_crashes, max_delay) = match index {
        0 => (30, 100, 3, 2, 20),
        1 => (10, 200, 2, 1, 5),
        _ => (30, 10, 3, 2, 20),
    };
    let [lease, retention, max_delay] = [lease, retention, max_delay].map(seconds);
    Rules { lease, retention, max_failures, max_crashes, max_delay, max_result: usize::MAX }
}

fn transitions() -> impl Strategy<Value = Transition> {
    let delay = prop_oneof![Just(0u64), 1..30u64].prop_map(seconds);
    let result = prop_oneof![
        Just(None),
        Just(Some("")),
        Just(Some("ok")),
        Just(Some("other")),
        Just(Some("too long"))
    ];
    let reason = prop_oneof![
        Just(FailReason::Rejected("no".into())),
        Just(FailReason::Parked("ä".repeat(300))),
        Just(FailReason::Rejected(String::new()))
    ];
    let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
    prop_oneof![
        3 => Just(Transition::Started),
        2 => Just(Transition::Renew),
        2 => result.prop_map(move |result| Transition::Complete { result: result.map(bytes) }),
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
        1 => (any::<Index>(), transitions()).prop_map(|(index, transition)| Step::SettleWithWrongToken { index, transition }),
        1 => Just(Step::Forget),
        1 => Just(Step::Force),
        1 => Just(Step::Purge),
        8 => prop_oneof![4 => 0..12u64, 4 => Just(31u64), 1 => 90..210u64].prop_map(Step::Wait),
    ];
    prop::collection::vec(step, 40)
}

/// One key in both the store and the model, with the requests and claims that later steps can reuse.
struct Comparison<'a, S> {
    server: &'a S,
    key: DedupKey,
    stored_record: Option<Record>,
    now: Timestamp,
    claims: Vec<Claim>,
    requests: Vec<ClaimRequest>,
    settles: Vec<(Claim, Transition)>,
}

/// A store under test, whose clock only moves when the test sets it.
#[expect(async_fn_in_trait, reason = "the futures are never spawned")]
pub trait Server: Sized {
    type Store: DedupStore;

    fn store(&self) -> &Self::Store;
    async fn set_clock(&self, now: Timestamp);
    /// Returns the lowest fencing token that the store would assign at `now`.
    fn next_fence(&self, now: Timestamp) -> Fence;
    /// Returns what the store retains of a deleted record.
    fn removed(&self, record: Record, now: Timestamp) -> Option<Record>;

    /// Claims a key through the store's second code path for claims, if it has one.
    async fn claim_by_alternate_path(&self, request: ClaimRequest) -> ClaimAnswer {
        self.store().claim(request).await.unwrap()
    }

    /// Completes a claim through the store's second code path for completions, if it has one.
    async fn complete_by_alternate_path(&self, claim: &Claim, result: Option<Bytes>) -> SettleAnswer {
        self.store().complete(claim, result).await.unwrap()
    }
}

impl<S: Server> Comparison<'_, S> {
    fn next_fence(&self) -> Fence {
        self.server.next_fence(self.now)
    }

    fn apply(&mut self, change: state::Change) {
        match change {
            state::Change::Remove => {
                self.stored_record =
                    self.stored_record.take().and_then(|record| self.server.removed(record, self.now))
            }
            change => change.apply_to(&mut self.stored_record),
        }
    }

    async fn claim(&mut self, request: ClaimRequest) -> Result<(), TestCaseError> {
        let (change, expected) =
            state::claim(self.stored_record.as_ref(), &request, self.now, self.next_fence());
        let response = if self.settles.len().is_multiple_of(2) {
            self.server.store().claim(request).await.unwrap()
        } else {
            self.server.claim_by_alternate_path(request).await
        };
        prop_assert_eq!(&response, &expected);
        if let ClaimAnswer::Acquired(claim) = response {
            self.claims.push(claim);
        }
        self.apply(change);
        Ok(())
    }

    async fn settle(&mut self, claim: Claim, transition: Transition) -> Result<(), TestCaseError> {
        let (change, expected) =
            state::settle(self.stored_record.as_ref(), &claim, &transition, self.now, MAX_RESULT);
        let store = self.server.store();
        match transition {
            // Send about half of the completions through the alternate path.
            Transition::Complete { result } if self.requests.len().is_multiple_of(2) => {
                prop_assert_eq!(self.server.complete_by_alternate_path(&claim, result).await, expected);
            }
            transition => prop_assert_eq!(store.settle(&claim, transition).await.unwrap(), expected),
        }
        self.apply(change);
        Ok(())
    }

    async fn run_step(&mut self, step: Step) -> Result<(), TestCaseError> {
        let store = self.server.store();
        let counts_keys = store.capabilities().counts_keys;
        match step {
            Step::Claim { content, rules: index, started } => {
                let request = ClaimRequest {
                    key: self.key.clone(),
                    token: Token::random(),
                    fingerprint: content.map(|content| Fingerprint::raw(Some(&[content]))),
                    rules: rules(index),
                    started,
                    group: None,
                };
                self.requests.push(request.clone());
                self.claim(request).await?;
            }
            Step::ClaimAgain(index) if !self.requests.is_empty() => {
                self.claim(index.get(&self.requests).clone()).await?;
            }
            Step::Settle { index, recent, transition } if !self.claims.is_empty() => {
                let from = if recent { self.claims.len().saturating_sub(2) } else { 0 };
                let claim = index.get(&self.claims[from..]).clone();
                self.settles.push((claim.clone(), transition.clone()));
                self.settle(claim, transition).await?;
            }
            Step::SettleAgain(index) if !self.settles.is_empty() => {
                let (claim, transition) = index.get(&self.settles).clone();
                self.settle(claim, transition).await?;
            }
            Step::SettleWithWrongToken { index, transition } if !self.claims.is_empty() => {
                let claim = Claim { token: Token::from_bytes([0; 16]), ..index.get(&self.claims).clone() };
                self.settle(claim, transition).await?;
            }
            Step::Forget => {
                let (change, expected) = state::forget(self.stored_record.as_ref(), self.now);
                prop_assert_eq!(store.forget(&self.key).await.unwrap(), expected);
                self.apply(change);
            }
            Step::Force => {
                let (change, expected) =
                    state::force(self.stored_record.as_ref(), self.now, self.next_fence(), seconds(50));
                prop_assert_eq!(store.force(&self.key, seconds(50)).await.unwrap(), expected);
                self.apply(change);
            }
            Step::Purge => {
                let expired = counts_keys
                    && self.stored_record.as_ref().is_some_and(|record| record.is_expired(self.now));
                let expected = Purged { removed: u64::from(expired), more: false };
                prop_assert_eq!(store.purge_expired(10).await.unwrap(), expected);
                if expired {
                    self.apply(state::Change::Remove);
                }
            }
            Step::Wait(time) => {
                self.now = self.now.after(seconds(time));
                self.server.set_clock(self.now).await;
            }
            _ => return Ok(()),
        }
        let expected = self.stored_record.as_ref().filter(|record| !record.is_expired(self.now));
        let record = self.server.store().get(&self.key).await.unwrap();
        prop_assert_eq!(record.as_ref(), expected);
        if counts_keys {
            prop_assert_eq!(store.stats().await.unwrap().keys, u64::from(self.stored_record.is_some()));
        }
        Ok(())
    }
}

async fn run(server: &impl Server, steps: Vec<Step>) -> Result<(), TestCaseError> {
    let id = MessageId::new(u128::from_be_bytes(*Token::random().as_bytes()).to_string()).unwrap();
    let mut run = Comparison {
        server,
        key: DedupKey::new(Scope::new("s").unwrap(), id),
        stored_record: None,
        now: Timestamp::from_micros(START),
        claims: Vec::new(),
        requests: Vec::new(),
        settles: Vec::new(),
    };
    server.set_clock(run.now).await;
    let mut result = Ok(());
    for step in steps {
        result = run.run_step(step).await;
        if result.is_err() {
            break;
        }
    }
    // Expire and purge the record, so that the next case starts with an empty store.
    server.set_clock(run.now.after(seconds(10_000))).await;
    server.store().purge_expired(10).await.unwrap();
    run.apply(state::Change::Remove);
    result
}

/// Runs the property test against `server`.
pub fn check(runtime: &Runtime, server: &impl Server) {
    // Set PROPTEST_CASES for a longer run.
    let cases = std::env::var("PROPTEST_CASES").ok().and_then(|cases| cases.parse().ok()).unwrap_or(64);
    let config =
        ProptestConfig { cases, max_shrink_iters: 500, failure_persistence: None, ..Default::default() };
    TestRunner::new(config).run(&steps(), |steps| runtime.block_on(run(server, steps))).unwrap();
}

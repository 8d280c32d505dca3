//! The functions in the server against those of core, over any sequence of calls: the same answers, the same fences,
//! the same record after each step.
#![allow(dead_code, reason = "other tests use the rest")]

use std::time::Duration;

use bytes::Bytes;
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Failing, Fence, Record, Refusal, Rules, SettleAnswer, SettleRequest,
    Standing, Token, Verb, state,
};
use einmal::{
    DedupKey, DedupStore, DedupStoreExt, FailReason, Fingerprint, MessageId, Purged, Scope, Timestamp,
    TransactionalStore, TxAnswer,
};
use einmal_postgres::PostgresStore;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::TestRunner;

const MAX_RESULT: usize = 4;
const START: u64 = 4_000_000_000_000_000;

#[derive(Clone, Debug)]
enum Step {
    Claim { content: Option<u8>, rules: u8, started: bool },
    ClaimAgain(Index),
    Settle { which: Index, recent: bool, verb: Verb },
    SettleAgain(Index),
    SettleWithAGuess { which: Index, verb: Verb },
    Forget,
    Force,
    Purge,
    Wait(u64),
}

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// As three versions of a program would bring them. In the last one the retention is shorter than the lease.
fn rules(which: u8) -> Rules {
    let (lease, retention, max_failures, max_crashes, max_delay) = match which {
        0 => (30, 100, 3, 2, 20),
        1 => (10, 200, 2, 1, 5),
        _ => (30, 10, 3, 2, 20),
    };
    let [lease, retention, max_delay] = [lease, retention, max_delay].map(seconds);
    Rules { lease, retention, max_failures, max_crashes, max_delay, max_result: usize::MAX }
}

fn verbs() -> impl Strategy<Value = Verb> {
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
        3 => Just(Verb::Started),
        2 => Just(Verb::Renew),
        2 => result.prop_map(move |result| Verb::Complete { result: result.map(bytes) }),
        4 => delay.clone().prop_map(|delay| Verb::Fail(Failing::Retry { delay })),
        1 => reason.prop_map(|reason| Verb::Fail(Failing::ForGood(reason))),
        2 => delay.prop_map(|delay| Verb::Release { delay }),
        2 => Just(Verb::DeadLettered),
    ]
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let content = prop_oneof![6 => Just(Some(0u8)), 1 => Just(None), 1 => Just(Some(1u8))];
    let which_rules = prop_oneof![5 => Just(0u8), 2 => Just(1u8), 1 => Just(2u8)];
    let claim = (content, which_rules, any::<bool>()).prop_map(|(content, rules, started)| Step::Claim {
        content,
        rules,
        started,
    });
    let settle = (any::<Index>(), prop::bool::weighted(0.7), verbs())
        .prop_map(|(which, recent, verb)| Step::Settle { which, recent, verb });
    let step = prop_oneof![
        10 => claim,
        2 => any::<Index>().prop_map(Step::ClaimAgain),
        12 => settle,
        3 => any::<Index>().prop_map(Step::SettleAgain),
        1 => (any::<Index>(), verbs()).prop_map(|(which, verb)| Step::SettleWithAGuess { which, verb }),
        1 => Just(Step::Forget),
        1 => Just(Step::Force),
        1 => Just(Step::Purge),
        8 => prop_oneof![4 => 0..12u64, 4 => Just(31u64), 1 => 90..210u64].prop_map(Step::Wait),
    ];
    prop::collection::vec(step, 40)
}

/// One key on both sides, and everything that its owners remember.
struct Run<'a> {
    server: &'a Server,
    key: DedupKey,
    slot: Option<Record>,
    now: Timestamp,
    claims: Vec<Claim>,
    requests: Vec<ClaimRequest>,
    settles: Vec<(Claim, Verb)>,
}

struct Server {
    store: PostgresStore,
    client: tokio_postgres::Client,
    set_clock: String,
    /// The highest fence of a record that was taken away.
    floor: std::sync::atomic::AtomicU64,
}

impl Run<'_> {
    fn next_fence(&self) -> Fence {
        let floor = self.server.floor.load(std::sync::atomic::Ordering::Relaxed);
        Fence::new(self.now.as_micros().max(floor + 1))
    }

    fn apply(&mut self, change: state::Change) {
        if let (state::Change::Remove, Some(record)) = (&change, &self.slot) {
            self.server.floor.fetch_max(record.fence.get(), std::sync::atomic::Ordering::Relaxed);
        }
        change.apply_to(&mut self.slot);
    }

    async fn claim(&mut self, request: ClaimRequest) -> Result<(), TestCaseError> {
        let (change, expected) = state::claim(self.slot.as_ref(), &request, self.now, self.next_fence());
        let answer = self.server.store.claim(request).await.unwrap();
        prop_assert_eq!(&answer, &expected);
        if let ClaimAnswer::Acquired(claim) = answer {
            self.claims.push(claim);
        }
        self.apply(change);
        Ok(())
    }

    async fn settle(&mut self, claim: Claim, verb: Verb) -> Result<(), TestCaseError> {
        let (change, expected) = state::settle(self.slot.as_ref(), &claim, &verb, self.now, MAX_RESULT);
        let store = &self.server.store;
        match verb {
            // Half of the completions are those of an inbox.
            Verb::Complete { result } if self.requests.len().is_multiple_of(2) => {
                let answer = store.commit(store.begin(&claim).await.unwrap(), &claim, result).await.unwrap();
                prop_assert_eq!(answer, TxAnswer::Settled(expected));
            }
            verb => prop_assert_eq!(store.settle(&claim, verb).await.unwrap(), expected),
        }
        self.apply(change);
        Ok(())
    }

    async fn take(&mut self, step: Step) -> Result<(), TestCaseError> {
        let store = &self.server.store;
        match step {
            Step::Claim { content, rules: which, started } => {
                let request = ClaimRequest {
                    key: self.key.clone(),
                    token: Token::random(),
                    fingerprint: content.map(|content| Fingerprint::raw(Some(&[content]))),
                    rules: rules(which),
                    started,
                    group: None,
                };
                self.requests.push(request.clone());
                self.claim(request).await?;
            }
            Step::ClaimAgain(which) if !self.requests.is_empty() => {
                self.claim(which.get(&self.requests).clone()).await?;
            }
            Step::Settle { which, recent, verb } if !self.claims.is_empty() => {
                let from = if recent { self.claims.len().saturating_sub(2) } else { 0 };
                let claim = which.get(&self.claims[from..]).clone();
                self.settles.push((claim.clone(), verb.clone()));
                self.settle(claim, verb).await?;
            }
            Step::SettleAgain(which) if !self.settles.is_empty() => {
                let (claim, verb) = which.get(&self.settles).clone();
                self.settle(claim, verb).await?;
            }
            Step::SettleWithAGuess { which, verb } if !self.claims.is_empty() => {
                let claim = Claim { token: Token::from_bytes([0; 16]), ..which.get(&self.claims).clone() };
                self.settle(claim, verb).await?;
            }
            Step::Forget => {
                let (change, expected) = state::forget(self.slot.as_ref(), self.now);
                prop_assert_eq!(store.forget(&self.key).await.unwrap(), expected);
                self.apply(change);
            }
            Step::Force => {
                let (change, expected) =
                    state::force(self.slot.as_ref(), self.now, self.next_fence(), seconds(50));
                prop_assert_eq!(store.force(&self.key, seconds(50)).await.unwrap(), expected);
                self.apply(change);
            }
            Step::Purge => {
                let expired = self.slot.as_ref().is_some_and(|record| record.is_expired(self.now));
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
        let expected = self.slot.as_ref().filter(|record| !record.is_expired(self.now));
        let record = self.server.store.get(&self.key).await.unwrap();
        prop_assert_eq!(record.as_ref(), expected);
        let stats = self.server.store.stats().await.unwrap();
        prop_assert_eq!(stats.keys, u64::from(self.slot.is_some()));
        Ok(())
    }
}

impl Server {
    async fn set_clock(&self, now: Timestamp) {
        let sql = format!("{} {}", self.set_clock, now.as_micros());
        self.client.batch_execute(&sql).await.unwrap();
    }

    async fn run(&self, steps: Vec<Step>) -> Result<(), TestCaseError> {
        let id = MessageId::new(format!("{:?}", Token::random())).unwrap();
        let mut run = Run {
            server: self,
            key: DedupKey::new(Scope::new("s").unwrap(), id),
            slot: None,
            now: Timestamp::from_micros(START),
            claims: Vec::new(),
            requests: Vec::new(),
            settles: Vec::new(),
        };
        self.set_clock(run.now).await;
        let mut answer = Ok(());
        for step in steps {
            answer = run.take(step).await;
            if answer.is_err() {
                break;
            }
        }
        // Nothing is left for the next.
        self.set_clock(run.now.after(seconds(10_000))).await;
        self.store.purge_expired(10).await.unwrap();
        if let Some(record) = run.slot {
            self.floor.fetch_max(record.fence.get(), std::sync::atomic::Ordering::Relaxed);
        }
        answer
    }
}

/// On the server's side a clock that stands still.
async fn server() -> Option<(crate::common::Schema, Server)> {
    let schema = crate::common::Schema::make().await?;
    let frozen = "CREATE OR REPLACE FUNCTION @.now() RETURNS bigint LANGUAGE sql VOLATILE AS
        'SELECT micros FROM @.ahead'";
    schema.run(frozen).await;
    let store = PostgresStore::connect(schema.config().max_value(MAX_RESULT).build().unwrap()).await.unwrap();
    let set_clock = schema.sql("UPDATE @.ahead SET micros =");
    let server = Server { store, client: schema.client().await, set_clock, floor: 0.into() };
    server.set_clock(Timestamp::from_micros(START)).await;
    Some((schema, server))
}

#[test]
fn every_sequence_of_calls_is_answered_as_core_answers() {
    // For hours: PROPTEST_CASES.
    let cases = std::env::var("PROPTEST_CASES").ok().and_then(|cases| cases.parse().ok()).unwrap_or(64);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let Some((_schema, server)) = runtime.block_on(server()) else { return };
    let config =
        ProptestConfig { cases, max_shrink_iters: 500, failure_persistence: None, ..Default::default() };
    let run = |steps| runtime.block_on(server.run(steps));
    TestRunner::new(config).run(&steps(), run).unwrap();
}

/// A batch that is all new, or all completed, is one statement: it must leave what single calls do.
#[tokio::test]
async fn whole_batches_are_answered_as_core_answers() {
    let Some((_schema, server)) = server().await else { return };
    let now = Timestamp::from_micros(START);
    let results = [None, Some(""), Some("ok"), Some("too long")];
    // In one batch all are their owners', in the next one is a stranger's, and the others end all the same.
    for stranger in [false, true] {
        let claim = |n: usize| ClaimRequest {
            fingerprint: (n > 0).then(|| Fingerprint::raw(Some(b"x"))),
            started: n != 1,
            rules: rules(if stranger { 0 } else { u8::try_from(n % 3).unwrap() }),
            ..crate::common::request(&format!("{stranger} {n}"))
        };
        let requests: Vec<ClaimRequest> = (0..results.len()).map(claim).collect();
        let mut slots = vec![None; results.len()];
        let mut settles = Vec::new();
        let answers = server.store.claim_many(requests.clone()).await;
        for (n, (answer, request)) in answers.into_iter().zip(&requests).enumerate() {
            let (change, expected) = state::claim(None, request, now, Fence::new(now.as_micros()));
            change.apply_to(&mut slots[n]);
            assert_eq!(answer.unwrap(), expected);
            assert_eq!(server.store.get(&request.key).await.unwrap(), slots[n]);
            let ClaimAnswer::Acquired(mut claim) = expected else { panic!() };
            if stranger && n == 2 {
                claim.token = Token::random();
            }
            let result = results[n].map(|text| Bytes::from_static(text.as_bytes()));
            settles.push(SettleRequest { claim, verb: Verb::Complete { result }, group: None });
        }
        let answers = server.store.settle_many(settles.clone()).await;
        for (n, (answer, settle)) in answers.into_iter().zip(&settles).enumerate() {
            let (change, expected) =
                state::settle(slots[n].as_ref(), &settle.claim, &settle.verb, now, MAX_RESULT);
            change.apply_to(&mut slots[n]);
            assert_eq!(answer.unwrap(), expected);
            assert_eq!(server.store.get(&settle.claim.key).await.unwrap(), slots[n]);
        }
        let stats = server.store.stats().await.unwrap();
        assert_eq!(stats.keys, if stranger { 8 } else { 4 });
    }
}

/// The same call sent again after its claim has ended makes another claim with the same token: the fence tells them apart.
#[tokio::test]
async fn a_claim_that_was_released_completes_nothing_under_its_old_token() {
    let Some((_schema, server)) = server().await else { return };
    let (store, request) = (&server.store, crate::common::request("m"));
    let claim = async || match store.claim(request.clone()).await.unwrap() {
        ClaimAnswer::Acquired(claim) => claim,
        other => panic!("{other:?}"),
    };
    let old = claim().await;
    store.settle(&old, Verb::Release { delay: Duration::ZERO }).await.unwrap();
    let new = claim().await;
    assert_eq!(old.token, new.token);
    assert_eq!(store.complete(&old, None).await.unwrap(), SettleAnswer::Refused(Refusal::TakenOver));
    assert_eq!(store.complete(&new, None).await.unwrap(), SettleAnswer::Applied(Standing::Completed));
}

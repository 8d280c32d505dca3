//! The cases for a [`SingleWriteStore`]. They need a store with transactions, which a [`Harness`](super::Harness)
//! does not promise, so [`check`] runs them instead of the macro.

use std::ops::RangeInclusive;
use std::time::Duration;

use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Counters, EndedBy, Rules, SettleRequest, Stage, Token, Transition,
};
use einmal::store::single_write::{
    Begin, Finish, Finished, Found, Lookup, LookupResponse, Marker, NewKey, SingleWriteStore,
};
use einmal::{DedupStoreExt, Fingerprint, Scope, StoredResult, TransactionalStore};

use super::fixture::{
    completion, expect_acquired, expect_applied, expect_completed, expect_in_progress, fingerprint_of,
    immediate_release, key, settle_request,
};

const SCOPE: &str = "single-write";
const NO_RESULT: Transition = Transition::Complete { result: None };
/// No case waits for any of these durations.
const RULES: Rules = Rules {
    lease: Duration::from_secs(600),
    retention: Duration::from_secs(24 * 3600),
    max_failures: 3,
    max_crashes: 2,
    max_delay: Duration::from_secs(60),
    max_result: 16,
};

/// Runs all cases, and panics at the first violation. A store without
/// [single writes](TransactionalStore::single_write) passes.
///
/// The store must be new, far from its key limits, and able to run two transactions concurrently.
///
/// # Examples
///
/// ```
/// async fn supports_single_writes(store: &impl einmal::TransactionalStore) {
///     assert!(store.single_write().is_some());
///     einmal_testkit::conformance::single_write::check(store).await;
/// }
/// ```
pub async fn check<S: TransactionalStore>(store: &S) {
    let Some(single) = store.single_write() else { return };
    let cases = Cases { store, single, fingerprint: fingerprint_of("content") };
    cases.commit_stores_and_counts_only_completed_keys().await;
    cases.lookup_leaves_claims_and_conflicts_to_an_ordinary_claim().await;
    cases.open_transaction_locks_only_its_keys_until_the_rollback().await;
    cases.begin_refuses_a_key_that_changed_after_the_lookup().await;
    cases.commit_begins_the_next_transaction_only_for_a_free_key().await;
    cases.lookup_returns_the_latest_markers_of_other_workers().await;
}

struct Cases<'a, S: TransactionalStore> {
    store: &'a S,
    single: &'a dyn SingleWriteStore<Tx = S::Tx>,
    fingerprint: Fingerprint,
}

impl<S: TransactionalStore> Cases<'_, S> {
    async fn commit_stores_and_counts_only_completed_keys(&self) {
        let [plain, result, large, unused] = &self.provisional(["plain", "result", "large", "unused"]).await;
        let tx = self.begin(&[plain, result, large, unused]).await.unwrap();
        assert_eq!(self.store.get(&plain.key).await.unwrap(), None, "the outcome is not committed yet");
        let completed =
            [(plain, NO_RESULT), (result, completion("ok")), (large, completion(&"x".repeat(17)))]
                .map(|(claim, transition)| settle_request(claim, transition, None));
        self.commit(tx, Finish { unused: &[unused], ..finish(&completed) }).await;

        for SettleRequest { claim, verb, .. } in completed {
            let record = self.store.get(&claim.key).await.unwrap().unwrap();
            assert_eq!((record.fence, record.generation), (claim.fence, claim.fence));
            assert_eq!(record.fingerprint, Some(self.fingerprint));
            assert_eq!(record.ended.map(|end| (end.token, end.by)), Some((claim.token, EndedBy::Complete)));
            let request = self.request(claim.key.id().as_str());
            let response = self.store.claim(request.clone()).await.unwrap();
            assert!([Found::Other, Found::Outcome(response.clone())].contains(&self.find(request).await));
            let (outcome, Transition::Complete { result }) = (expect_completed(response), verb) else {
                continue;
            };
            assert_eq!(
                (outcome.result, outcome.attempt),
                (StoredResult::within(result, RULES.max_result), 1)
            );
        }
        assert_eq!(self.store.get(&unused.key).await.unwrap(), None);
        if self.store.capabilities().counts_keys {
            assert_eq!(self.store.stats().await.unwrap().keys, 3);
        }
    }

    async fn lookup_leaves_claims_and_conflicts_to_an_ordinary_claim(&self) {
        let claim = expect_acquired(self.claim("ordinary").await);
        assert_eq!(self.find(self.request("ordinary")).await, Found::Other);
        expect_applied(self.store.settle(&claim, NO_RESULT).await.unwrap());
        let conflict =
            ClaimRequest { fingerprint: Some(fingerprint_of("other")), ..self.request("ordinary") };
        assert_eq!(self.find(conflict).await, Found::Other);
    }

    async fn open_transaction_locks_only_its_keys_until_the_rollback(&self) {
        let [first] = &self.provisional(["locked"]).await;
        let [second] = &self.provisional(["locked"]).await;
        let tx = self.begin(&[first]).await.unwrap();
        assert!(self.begin(&[second]).await.is_none());
        assert!(!matches!(self.find(self.request("locked")).await, Found::Outcome(_)));
        // Einmal renews a provisional claim to find out whether it can reach the store.
        self.store.settle(first, Transition::Renew).await.unwrap();

        let grouped = |id| ClaimRequest { group: Some(0), ..self.request(id) };
        let requests = vec![grouped("before"), grouped("locked"), grouped("behind"), self.request("beside")];
        let mut responses = self.single.claim_without_waiting(requests).await.into_iter().map(Result::unwrap);
        expect_acquired(responses.next().unwrap());
        expect_in_progress(responses.next().unwrap());
        assert_eq!(responses.next(), Some(ClaimAnswer::Behind));
        expect_acquired(responses.next().unwrap());

        drop(tx);
        // The rollback may happen in the background.
        let claim = loop {
            match self.claim("locked").await {
                ClaimAnswer::InProgress { .. } => tokio::task::yield_now().await,
                response => break expect_acquired(response),
            }
        };
        assert!(claim.fence > first.fence.max(second.fence));
        assert_eq!((claim.attempt(), claim.generation), (1, claim.fence));
    }

    async fn begin_refuses_a_key_that_changed_after_the_lookup(&self) {
        let [free, stale] = &self.provisional(["free", "stale"]).await;
        let claim = expect_acquired(self.claim("stale").await);
        assert!(self.begin(&[free, stale]).await.is_none());
        assert_eq!(self.store.get(&free.key).await.unwrap(), None);
        expect_applied(self.store.settle(&claim, immediate_release()).await.unwrap());
        self.store.forget(&claim.key).await.unwrap();
        assert!(self.begin(&[stale]).await.is_none(), "the deleted record had a higher fencing token");
    }

    async fn commit_begins_the_next_transaction_only_for_a_free_key(&self) {
        let [first, second, taken] = &self.provisional(["first", "second", "taken"]).await;
        expect_acquired(self.claim("taken").await);
        let mut begun = None;
        for (claim, next) in [(first, second), (second, taken)] {
            let tx = match begun {
                Some(tx) => tx,
                None => self.begin(&[claim]).await.unwrap(),
            };
            let completed = [settle_request(claim, NO_RESULT, None)];
            let keys = self.keys(&[next]);
            begun = self.commit(tx, Finish { next: Some(begin(&keys)), ..finish(&completed) }).await;
            expect_completed(self.claim(claim.key.id().as_str()).await);
        }
        assert!(begun.is_none());
    }

    async fn lookup_returns_the_latest_markers_of_other_workers(&self) {
        let marker =
            |partition, offsets: RangeInclusive<i64>| Marker { source: "topic".into(), partition, offsets };
        let mark = async |worker, sequence, marker| {
            self.look_up(&[self.request("marked")], worker, sequence, &[marker]).await.markers
        };
        let (old, new) = (Token::random(), Token::random());
        for (sequence, offsets) in [(1, 0..=9), (3, 20..=29), (2, 10..=19)] {
            assert_eq!(mark(old, sequence, marker(0, offsets)).await, []);
        }
        assert_eq!(mark(new, 1, marker(1, 20..=21)).await, []);
        for sequence in [2, 3] {
            assert_eq!(mark(new, sequence, marker(0, 20..=21)).await, [marker(0, 20..=29)]);
        }
    }

    fn request(&self, id: &str) -> ClaimRequest {
        let key = key(SCOPE, id);
        let token = Token::random();
        let fingerprint = Some(self.fingerprint);
        ClaimRequest { key, token, fingerprint, rules: RULES, started: false, group: None }
    }

    async fn claim(&self, id: &str) -> ClaimAnswer {
        self.single.claim_without_waiting(vec![self.request(id)]).await.remove(0).unwrap()
    }

    async fn look_up(
        &self,
        requests: &[ClaimRequest],
        worker: Token,
        sequence: u64,
        markers: &[Marker],
    ) -> LookupResponse {
        let scope = &Scope::new(SCOPE).unwrap();
        self.single.look_up(Lookup { requests, scope, worker, sequence, markers }).await.unwrap()
    }

    async fn find(&self, request: ClaimRequest) -> Found {
        self.look_up(&[request], Token::random(), 1, &[]).await.found.remove(0)
    }

    /// Looks up keys that must be absent, and returns their provisional claims.
    async fn provisional<const N: usize>(&self, ids: [&str; N]) -> [Claim; N] {
        let requests = ids.map(|id| self.request(id));
        let LookupResponse { found, fence, now, .. } = self.look_up(&requests, Token::random(), 1, &[]).await;
        assert_eq!(found, vec![Found::Absent; N], "{ids:?}");
        requests.map(|ClaimRequest { key, token, rules, .. }| Claim {
            key,
            token,
            fence,
            generation: fence,
            stage: Stage::Run,
            counters: Counters::default(),
            interrupted: false,
            alone: false,
            first_at: now,
            rules,
        })
    }

    fn keys<'a>(&'a self, claims: &[&'a Claim]) -> Vec<NewKey<'a>> {
        claims.iter().map(|claim| NewKey { claim, fingerprint: Some(&self.fingerprint) }).collect()
    }

    async fn begin(&self, claims: &[&Claim]) -> Option<S::Tx> {
        self.single.begin_with_outcomes(begin(&self.keys(claims))).await.unwrap()
    }

    async fn commit(&self, tx: S::Tx, finish: Finish<'_>) -> Option<S::Tx> {
        match self.single.commit_outcomes(tx, finish).await.unwrap() {
            Finished::Committed(next) => next,
            Finished::Conflict => panic!("no other transaction can have caused a conflict"),
        }
    }
}

const fn begin<'a>(keys: &'a [NewKey<'a>]) -> Begin<'a> {
    Begin { keys, time_limit: RULES.lease }
}

const fn finish(completed: &[SettleRequest]) -> Finish<'_> {
    Finish { completed, unused: &[], next: None }
}

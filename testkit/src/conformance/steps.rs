//! Cases for the contract of [`StepStore`]. [`steps_conformance!`](crate::steps_conformance!) generates their tests.

use std::collections::HashSet;

use bytes::Bytes;
use einmal::claim::{Claim, Refusal};
use einmal::store::steps::{StepStore, StepWrite, StoredStep};
use einmal::{DedupKey, DedupStore, DedupStoreExt};
use futures_util::future::{join, join_all};

use super::fixture::*;
use super::optional::not_applicable;
use super::{Bounds, Harness};

/// Generates the tests for a store that has [`DedupStore::steps`]. It is used like
/// [`conformance!`](crate::conformance!), and `without` can list `durability`, `sharing` and `key_counts`.
#[macro_export]
macro_rules! steps_conformance {
    ($harness:expr $(, without = [$($missing:ident),* $(,)?])? $(,)?) => {
        $crate::__conformance_tests! {
            [$harness; store omitted_step_cases_do_not_apply [$($($missing)*)?]]
            steps::steps_are_read_as_written,
            steps::steps_of_similar_keys_are_separate,
            steps::only_a_newer_write_replaces_a_step,
            steps::only_the_owner_writes_steps,
            steps::new_owner_reads_every_accepted_step,
            steps::steps_outlive_their_record,
            steps::removal_spares_steps_of_later_claims,
            steps::keys_with_steps_are_listed_during_removal,
            steps::steps_and_their_removal_survive_a_crash [durability],
            steps::two_processes_share_steps [sharing],
            steps::full_store_accepts_steps [key_counts],
        }
    };
}

/// The steps of the store under test.
struct Steps<'a>(&'a dyn StepStore);

fn steps_of(store: &dyn DedupStore) -> Steps<'_> {
    Steps(store.steps().expect("the store does not implement `DedupStore::steps`"))
}

impl Steps<'_> {
    async fn try_write(&self, claim: &Claim, name: &str, revision: u32, value: &[u8]) -> Result<(), Refusal> {
        let step = StepWrite { name: name.to_owned(), revision, value: Bytes::copy_from_slice(value) };
        self.0.write_step(claim, step).await.unwrap()
    }

    async fn write(&self, claim: &Claim, name: &str, revision: u32, value: &str) {
        assert_eq!(self.try_write(claim, name, revision, value.as_bytes()).await, Ok(()), "step {name}");
    }

    async fn sorted(&self, key: &DedupKey) -> Vec<StoredStep> {
        let mut steps = self.0.read_steps(key).await.unwrap();
        steps.sort_by(|one, other| one.name.cmp(&other.name));
        steps
    }

    /// Returns the steps of the claim's key in the form "a=1 b=2".
    async fn text(&self, claim: &Claim) -> String {
        let text = |step: &StoredStep| format!("{}={}", step.name, String::from_utf8_lossy(&step.value));
        self.sorted(&claim.key).await.iter().map(text).collect::<Vec<_>>().join(" ")
    }

    async fn remove<'c>(&self, claims: impl IntoIterator<Item = &'c Claim>) {
        let keys = claims.into_iter().map(|claim| (claim.key.clone(), claim.fence)).collect();
        self.0.remove_steps(keys).await.unwrap();
    }

    /// Lists all keys. Like a sweep, it removes the steps of the `finished` claims after the page that has them.
    async fn scan(&self, finished: &[Claim]) -> HashSet<DedupKey> {
        let mut keys = HashSet::new();
        let mut after = None;
        for _ in 0..10_000 {
            let page = self.0.keys_with_steps(after, 2).await.unwrap();
            let listed: Vec<_> = finished.iter().filter(|claim| page.keys.contains(&claim.key)).collect();
            self.remove(listed).await;
            keys.extend(page.keys);
            after = page.next;
            if after.is_none() {
                return keys;
            }
        }
        panic!("`keys_with_steps` never returns a last page");
    }
}

/// Concurrent writes with any name and value are all stored, and leave the record unchanged.
pub async fn steps_are_read_as_written<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let steps = steps_of(&test.store);
    let claim = test.start("m").await;
    let record = test.record("m").await;
    assert_eq!(steps.text(&claim).await, "");
    let longest = "€".repeat(85);
    let large = (0..=255).cycle().take(70_000).collect::<Vec<u8>>();
    let written: [(&str, u32, &[u8]); 5] = [
        ("A", 0, b""),
        ("a", 1, b"\0"),
        ("a ", 2, b"1"),
        ("a:{b}/%_*'", 3, &large),
        (&longest, u32::MAX, b"2"),
    ];
    let writes = written.map(|(name, revision, value)| steps.try_write(&claim, name, revision, value));
    assert_eq!(join_all(writes).await, [Ok(()); 5]);
    let stored = steps.sorted(&claim.key).await;
    assert!(stored.iter().map(|step| (&*step.name, step.revision, &*step.value)).eq(written), "{stored:?}");
    let times = claim.first_at..=claim.first_at.after(test.rules.retention);
    assert!(stored.iter().all(|step| step.fence == claim.fence && times.contains(&step.at)), "{stored:?}");
    assert_eq!(test.record("m").await, record);
}

/// Scopes, IDs and names are not confused when one is a prefix of another, or looks like a pattern.
pub async fn steps_of_similar_keys_are_separate<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let steps = steps_of(&test.store);
    let mut claims = Vec::new();
    let names = [
        ("a", "bc", "d"),
        ("ab", "c", "d"),
        ("a", "b:c", "d"),
        ("a", "b", "cd"),
        ("a", "b%", "d"),
        ("a", "b*", "d"),
    ];
    for (scope, id, name) in names {
        let claim = expect_acquired(test.send_claim(test.request_in(scope, id)).await);
        steps.write(&claim, name, 1, id).await;
        claims.push(claim);
    }
    assert_eq!(steps.scan(&[]).await, claims.iter().map(|claim| claim.key.clone()).collect());
    for (claim, (_, id, name)) in claims.iter().zip(names).rev() {
        assert_eq!(steps.text(claim).await, format!("{name}={id}"));
        steps.remove([claim]).await;
    }
}

/// A retried or delayed write succeeds without undoing a later one.
pub async fn only_a_newer_write_replaces_a_step<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let steps = steps_of(&test.store);
    let first = test.start("m").await;
    // These revisions are in the wrong order if they are compared as text or in little-endian form.
    for (revision, value) in [(9, "started"), (256, "done"), (256, "done"), (9, "started")] {
        steps.write(&first, "a", revision, value).await;
    }
    assert_eq!(steps.text(&first).await, "a=done");
    test.apply(&first, immediate_release()).await;
    let second = test.start("m").await;
    steps.write(&second, "a", 1, "again").await;
    assert_eq!(steps.text(&second).await, "a=again");
}

/// A claim can write steps until it ends or is taken over, even after its lease has expired.
pub async fn only_the_owner_writes_steps<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let steps = steps_of(&test.store);
    let slow = test.start("m").await;
    test.expire_leases().await;
    steps.write(&slow, "a", 1, "late").await;
    let released = test.start("m").await;
    assert_eq!(steps.try_write(&slow, "a", 2, b"stale").await, Err(Refusal::TakenOver));
    assert_eq!(steps.try_write(&slow, "b", 3, b"stale").await, Err(Refusal::TakenOver));
    test.apply(&released, immediate_release()).await;
    let completed = test.run_to_completion("completed", "r").await;
    for claim in [&released, &completed, &test.run_to_pending_dead_letter("rejected").await] {
        assert_eq!(steps.try_write(claim, "b", 1, b"").await, Err(Refusal::AlreadyEnded), "{}", claim.key);
    }
    test.store.forget(&completed.key).await.unwrap();
    assert_eq!(steps.try_write(&completed, "b", 1, b"").await, Err(Refusal::Superseded));
    assert_eq!([steps.text(&slow).await, steps.text(&completed).await], ["a=late", ""]);
}

/// A write that races with a takeover is either refused, or visible to the new owner's first read.
pub async fn new_owner_reads_every_accepted_step<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let steps = steps_of(&test.store);
    let mut claims = Vec::new();
    for id in 0..8 {
        claims.push(test.start(&id.to_string()).await);
    }
    test.expire_leases().await;
    for (delay, former) in claims.iter().enumerate() {
        let write = async {
            for _ in 0..delay {
                tokio::task::yield_now().await;
            }
            steps.try_write(former, "a", 1, b"1").await
        };
        let take_over = async { steps.text(&test.start(former.key.id().as_str()).await).await };
        let (written, read) = join(write, take_over).await;
        assert_eq!(read, if written.is_ok() { "a=1" } else { "" }, "{written:?}");
        assert_eq!(steps.text(former).await, read);
    }
}

/// A redrive finds the steps whatever has happened to the record, and its writes replace them.
pub async fn steps_outlive_their_record<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let steps = steps_of(&test.store);
    let claim = test.start("m").await;
    steps.write(&claim, "a", 5, "1").await;
    test.apply(&claim, completion("r")).await;
    test.store.force(&claim.key, test.rules.retention).await.unwrap();
    test.store.forget(&claim.key).await.unwrap();
    assert_eq!(steps.text(&claim).await, "a=1");
    test.run_to_dead_letter("m").await;
    test.expire_records().await;
    test.store.purge_expired(100).await.unwrap();
    assert_eq!((test.phase("m").await, &*steps.text(&claim).await), ("absent", "a=1"));
    assert!(steps.scan(&[]).await.contains(&claim.key));
    steps.write(&test.start("m").await, "a", 1, "2").await;
    assert_eq!(steps.text(&claim).await, "a=2");
}

/// A delayed or repeated removal does not affect what a later claim has written.
pub async fn removal_spares_steps_of_later_claims<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let steps = steps_of(&test.store);
    let first = test.start("m").await;
    steps.write(&first, "a", 1, "1").await;
    test.apply(&first, immediate_release()).await;
    let second = test.start("m").await;
    steps.write(&second, "b", 1, "2").await;
    steps.write(&second, "bc", 2, "3").await;
    steps.remove([&first, &test.start("without steps").await, &first]).await;
    steps.0.remove_step(&first.key, "b", first.fence).await.unwrap();
    assert_eq!(steps.text(&second).await, "b=2 bc=3");
    assert!(steps.scan(&[]).await.contains(&first.key));
    for (name, left) in [("b", "bc=3"), ("b", "bc=3"), ("bc", "")] {
        steps.0.remove_step(&second.key, name, second.fence).await.unwrap();
        assert_eq!(steps.text(&second).await, left);
    }
    assert_eq!(steps.scan(&[]).await, HashSet::new());
}

/// A scan finds every key with steps, even if the steps at its cursor are removed.
pub async fn keys_with_steps_are_listed_during_removal<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let steps = steps_of(&test.store);
    let mut claims = Vec::new();
    test.start("without steps").await;
    for id in 0..7 {
        let claim = test.start(&id.to_string()).await;
        for name in 0..=id % 3 {
            steps.write(&claim, &name.to_string(), name, "").await;
        }
        claims.push(claim);
    }
    let keys = |claims: &[Claim]| claims.iter().map(|claim| claim.key.clone()).collect::<HashSet<_>>();
    assert_eq!(steps.scan(&claims[..4]).await, keys(&claims));
    assert_eq!(steps.scan(&claims).await, keys(&claims[4..]));
    assert_eq!(steps.scan(&[]).await, keys(&[]));
}

/// A step is durable when its write returns, and a removal no later than the next change of the record.
pub async fn steps_and_their_removal_survive_a_crash<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let claim = test.start("m").await;
    steps_of(&test.store).write(&claim, "a", 1, "1").await;
    steps_of(&test.store).write(&claim, "b", 2, "2").await;
    let Some(test) = test.crash().await else { return not_applicable() };
    assert_eq!(steps_of(&test.store).text(&claim).await, "a=1 b=2");
    steps_of(&test.store).0.remove_step(&claim.key, "b", claim.fence).await.unwrap();
    let test = test.crash().await.unwrap();
    assert_eq!(steps_of(&test.store).text(&claim).await, "a=1");
    test.expire_leases().await;
    let claim = test.run_to_completion("m", "r").await;
    steps_of(&test.store).remove([&claim]).await;
    test.store.forget(&claim.key).await.unwrap();
    let test = test.crash().await.unwrap();
    assert_eq!(steps_of(&test.store).text(&claim).await, "");
}

/// Another process reads, lists and removes the same steps.
pub async fn two_processes_share_steps<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let Some(other) = harness.another(&test.store).await else { return not_applicable() };
    let steps = steps_of(&test.store);
    let other = steps_of(&other);
    let claims = [test.start("m").await];
    assert_eq!(other.scan(&[]).await, HashSet::new());
    steps.write(&claims[0], "a", 1, "1").await;
    assert_eq!(other.text(&claims[0]).await, "a=1");
    other.scan(&claims).await;
    assert_eq!(steps.text(&claims[0]).await, "");
}

/// Steps do not count as keys, and are stored while new keys are refused.
pub async fn full_store_accepts_steps<H: Harness>(harness: &H) {
    let bounds = Bounds { max_keys: 1, max_keys_per_scope: 1 };
    let Some(test) = Fixture::open_if_bounded(harness, bounds).await else { return not_applicable() };
    let steps = steps_of(&test.store);
    let claim = test.start("m").await;
    assert!(test.store.claim(test.request("other")).await.is_err(), "the store must be full");
    steps.write(&claim, "a", 1, "1").await;
    assert_eq!(steps.text(&claim).await, "a=1");
    test.assert_key_count(1).await;
}

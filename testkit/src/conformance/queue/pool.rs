//! Cases for pools, in which any worker takes the next due entry. They pass on a store that has no pools.

use std::time::Duration;

use einmal::claim::Token;
use einmal::store::queue::{Counts, Entry, Taken, Verdict};
use futures_util::future::join_all;

use super::{
    Fixture, Harness, Holder, LEASE, MINUTE, body_texts, dead_letter_verdict, entry, history, name,
    wait_verdict,
};
use crate::conformance::optional::not_applicable;

impl<H: Harness> Fixture<'_, H> {
    /// Returns a new member of the pool, or `None` if the store tells it to use shards.
    pub(super) async fn member(&self) -> Option<Holder<'_>> {
        let member =
            Holder { queue: self.queue(), name: name("q"), token: Token::random(), shards: Vec::new() };
        member.join(LEASE).await.map(|_| member)
    }
}

impl Holder<'_> {
    async fn join(&self, lease: Duration) -> Option<Counts> {
        self.queue.join_pool(self.token, &self.name, lease).await.unwrap()
    }

    pub(super) async fn next(&self, skipped: &[Taken], limit: usize) -> Vec<Taken> {
        for _ in 0..1000 {
            let batch = self.queue.take_pooled(self.token, self.take_request(skipped, limit)).await.unwrap();
            assert!(batch.entries.len() <= limit);
            if limit == 0 || !batch.entries.is_empty() || !batch.more {
                return batch.entries;
            }
        }
        panic!("`take_pooled` never stops reporting more entries");
    }

    pub(super) async fn finish_pooled(&self, taken: &Taken, verdict: Verdict) {
        self.queue.finish_pooled(&self.name, vec![(taken.place, verdict)]).await.unwrap();
    }
}

/// Each take returns the oldest entry that is not reserved. An entry that its worker no longer lists is handed back.
pub async fn members_take_the_oldest_entry_and_hand_it_back<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let Some(one) = test.member().await else { return not_applicable() };
    let other = test.member().await.unwrap();
    test.push([entry(1, "a"), entry(2, "b"), entry(3, "c")]).await;
    let a = one.next(&[], 1).await;
    let b = other.next(&[], 1).await;
    assert_eq!([body_texts(&a), body_texts(&b)], [["a"], ["b"]]);
    for _ in 0..2 {
        assert_eq!(body_texts(&one.next(&a, 9).await), ["c"], "a retry gets the same entry");
    }
    assert_eq!(other.next(&b, 9).await, []);
    one.next(&[], 0).await;
    assert_eq!(body_texts(&one.next(&a, 9).await), ["c"]);
    assert_eq!(body_texts(&other.next(&b, 9).await), ["a"], "skipping an entry does not reserve it");
    assert!(test.counts().await.is_held);
    assert_eq!(one.join(LEASE).await.unwrap().waiting, 3);
}

/// Members that take concurrently get different entries, and together all of them.
pub async fn concurrent_members_get_different_entries<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let Some(members) =
        join_all((0..20).map(|_| test.member())).await.into_iter().collect::<Option<Vec<_>>>()
    else {
        return not_applicable();
    };
    test.push((0..60).map(|key| entry(key, "a"))).await;
    let taken = join_all(members.iter().map(|member| member.next(&[], 3))).await.concat();
    let numbers: std::collections::HashSet<_> = taken.iter().map(|taken| taken.place.number).collect();
    assert_eq!((taken.len(), numbers.len()), (60, 60));
}

/// Reservations last while their worker renews its membership, and end when it expires or the worker leaves.
pub async fn reservations_end_with_the_membership<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let Some(killed) = test.member().await else { return not_applicable() };
    test.push([entry(1, "a")]).await;
    assert_eq!(killed.next(&[], 1).await.len(), 1);
    for _ in 0..3 {
        test.advance(LEASE / 2).await;
        killed.join(LEASE).await.unwrap();
        assert_eq!(test.member().await.unwrap().next(&[], 1).await, []);
    }
    test.advance(LEASE + MINUTE).await;
    for _ in 0..2 {
        assert!(!test.counts().await.is_held);
        let next = test.member().await.unwrap();
        assert_eq!(body_texts(&next.next(&[], 1).await), ["a"]);
        next.join(Duration::ZERO).await;
    }
}

/// Verdicts need no shard, and a deferred or delayed entry goes to any member when it is due.
pub async fn pooled_entries_are_finished_without_shards<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let Some(one) = test.member().await else { return not_applicable() };
    let other = test.member().await.unwrap();
    test.push([entry(1, "a"), entry(2, "b"), entry(3, "c"), Entry { delay: 5 * MINUTE, ..entry(4, "d") }])
        .await;
    let verdicts = [wait_verdict(MINUTE), Verdict::Done, dead_letter_verdict("no")];
    for (taken, verdict) in one.next(&[], 9).await.iter().zip(verdicts) {
        one.finish_pooled(taken, verdict).await;
    }
    let counts = test.counts().await;
    assert_eq!((counts.waiting, counts.dead_letters(), other.next(&[], 9).await), (2, 1, vec![]));
    test.advance(2 * MINUTE).await;
    let again = other.next(&[], 9).await;
    assert_eq!((body_texts(&again), &again[0].history), (vec!["a"], &history(1)));
    test.advance(4 * MINUTE).await;
    assert_eq!(body_texts(&one.next(&[], 9).await), ["d"]);
}

/// The pool is suspended while there is a holder that is not a member.
pub async fn pool_gives_way_to_a_holder_of_an_earlier_version<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let Some(mut member) = test.member().await else { return not_applicable() };
    test.push([entry(1, "a")]).await;
    let old = test.holder().await;
    assert_eq!((member.join(LEASE).await, old.take().await.len()), (None, 1));
    old.release_shards().await;
    member.hold().await;
    assert!(member.join(LEASE).await.is_some() && test.member().await.is_some(), "a member may hold shards");
    member.release_shards().await;
    test.holder().await;
    assert!(test.member().await.is_none());
    test.advance(LEASE + MINUTE).await;
    assert!(test.member().await.is_some());
}

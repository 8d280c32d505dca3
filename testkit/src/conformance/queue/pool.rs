//! Cases for pools, in which any worker takes the next due entry.

use std::time::Duration;

use einmal::claim::Token;
use einmal::store::queue::{Counts, Entry, Taken, Verdict};
use futures_util::future::join_all;

use super::{
    Fixture, Harness, Holder, LEASE, MINUTE, body_texts, dead_letter_verdict, entry, history, name,
    wait_verdict,
};

impl<H: Harness> Fixture<'_, H> {
    /// Returns a new member of the pool.
    pub(super) async fn member(&self) -> Holder<'_> {
        let member =
            Holder { queue: self.queue(), name: name("q"), token: Token::random(), shards: Vec::new() };
        member.join(LEASE).await;
        member
    }
}

impl Holder<'_> {
    async fn join(&self, lease: Duration) -> Counts {
        self.queue.join_pool(self.token, &self.name, lease).await.unwrap()
    }

    pub(super) async fn finish_pooled(&self, taken: &Taken, verdict: Verdict) {
        self.queue.finish_pooled(&self.name, vec![(taken.place, verdict)]).await.unwrap();
    }
}

/// Each take returns the oldest entry that is not reserved. An entry that its worker no longer lists is handed back.
pub async fn members_take_the_oldest_entry_and_hand_it_back<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let one = test.member().await;
    let other = test.member().await;
    test.push([entry(1, "a"), entry(2, "b"), entry(3, "c")]).await;
    let a = one.runs(&[], 1).await;
    let b = other.runs(&[], 1).await;
    assert_eq!([body_texts(&a), body_texts(&b)], [["a"], ["b"]]);
    for _ in 0..2 {
        assert_eq!(body_texts(&one.runs(&a, 9).await), ["c"], "a retry gets the same entry");
    }
    assert_eq!(other.runs(&b, 9).await, []);
    one.runs(&[], 0).await;
    assert_eq!(body_texts(&one.runs(&a, 9).await), ["c"]);
    assert_eq!(body_texts(&other.runs(&b, 9).await), ["a"], "skipping an entry does not reserve it");
    assert!(test.counts().await.is_held);
    assert_eq!(one.join(LEASE).await.waiting, 3);
}

/// Members that take concurrently get different entries, and together all of them.
pub async fn concurrent_members_get_different_entries<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let members = join_all((0..20).map(|_| test.member())).await;
    test.push((0..60).map(|key| entry(key, "a"))).await;
    let taken = join_all(members.iter().map(|member| member.runs(&[], 3))).await.concat();
    let numbers: std::collections::HashSet<_> = taken.iter().map(|taken| taken.place.number).collect();
    assert_eq!((taken.len(), numbers.len()), (60, 60));
}

/// Reservations last while their worker renews its membership, and end when it expires or the worker leaves.
pub async fn reservations_end_with_the_membership<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let killed = test.member().await;
    test.push([entry(1, "a")]).await;
    assert_eq!(killed.runs(&[], 1).await.len(), 1);
    for _ in 0..3 {
        test.advance(LEASE / 2).await;
        killed.join(LEASE).await;
        assert_eq!(test.member().await.runs(&[], 1).await, []);
    }
    test.advance(LEASE + MINUTE).await;
    for _ in 0..2 {
        assert!(!test.counts().await.is_held);
        let next = test.member().await;
        assert_eq!(body_texts(&next.runs(&[], 1).await), ["a"]);
        next.join(Duration::ZERO).await;
    }
}

/// Verdicts need no shard, and a deferred or delayed entry goes to any member when it is due.
pub async fn pooled_entries_are_finished_without_shards<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let one = test.member().await;
    let other = test.member().await;
    test.push([entry(1, "a"), entry(2, "b"), entry(3, "c"), Entry { delay: 5 * MINUTE, ..entry(4, "d") }])
        .await;
    let verdicts = [wait_verdict(MINUTE), Verdict::Done, dead_letter_verdict("no")];
    for (taken, verdict) in one.runs(&[], 9).await.iter().zip(verdicts) {
        one.finish_pooled(taken, verdict).await;
    }
    let counts = test.counts().await;
    assert_eq!((counts.waiting, counts.dead_letters(), other.runs(&[], 9).await), (2, 1, vec![]));
    test.advance(2 * MINUTE).await;
    let again = other.runs(&[], 9).await;
    assert_eq!((body_texts(&again), &again[0].history), (vec!["a"], &history(1)));
    test.advance(4 * MINUTE).await;
    assert_eq!(body_texts(&one.runs(&[], 9).await), ["d"]);
}

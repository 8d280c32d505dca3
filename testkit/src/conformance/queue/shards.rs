//! Cases for shard leases, which determine the consumer that may take a queue's entries.

use std::collections::HashSet;

use einmal::store::queue::{Entry, Verdict};

use super::{Fixture, Harness, LEASE, MINUTE, body_texts, dead_letter_verdict, entry, wait_verdict};

/// A holder keeps its shards and their fencing tokens while it renews its leases. The next holder gets higher tokens.
pub async fn shard_has_one_holder_at_a_time<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let mut first = test.holder().await;
    let shards = first.shards.clone();
    assert!(!shards.is_empty());
    for _ in 0..5 {
        test.advance(LEASE / 2).await;
        let assignment = first.hold().await;
        assert!(
            assignment
                .leases
                .iter()
                .all(|lease| (LEASE / 4 * 3..=LEASE).contains(&lease.left) && !lease.surplus),
            "{assignment:?}"
        );
        assert_eq!(first.shards, shards);
    }
    let other = test.holder().await;
    assert_eq!(other.shards, []);
    // Releasing affects only the caller's own shards.
    other.release_shards().await;
    let other = test.holder().await;
    assert_eq!(other.shards, []);
    other.release_shards().await;
    first.release_shards().await;
    let next = test.holder().await;
    assert_eq!(next.shards.len(), shards.len());
    assert!(
        shards
            .iter()
            .all(|old| next.shards.iter().any(|new| new.number == old.number && new.fence > old.fence))
    );
}

/// After a takeover, the previous holder can neither finish nor take entries.
pub async fn stale_holder_changes_nothing<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.push([entry(1, "a")]).await;
    let mut old = test.holder().await;
    let taken = old.take().await;
    assert!(test.counts().await.is_held);
    test.advance(LEASE).await;
    assert!(!test.counts().await.is_held);
    let new_owner = test.holder().await;
    for verdict in [Verdict::Done, wait_verdict(MINUTE), dead_letter_verdict("late")] {
        assert_eq!(old.finish(&taken, verdict).await, [false]);
    }
    assert_eq!(old.take().await, []);
    assert_eq!(old.hold().await.leases, []);
    let again = new_owner.take().await;
    assert_eq!(
        (body_texts(&again), again[0].id, &again[0].history),
        (vec!["a"], taken[0].id, &taken[0].history)
    );
}

/// Several holders divide the shards fairly, and each entry belongs to exactly one holder.
pub async fn holders_share_the_shards<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.push((0..300).map(|key| entry(key, "a"))).await;
    let mut holders = vec![test.holder().await];
    let all = holders[0].shards.len();
    holders.extend([test.holder().await, test.holder().await]);
    for _ in 0..3 {
        for holder in &mut holders {
            let leases = holder.hold().await.leases;
            let surplus = leases.iter().filter(|lease| lease.surplus).map(|lease| lease.shard.number);
            test.queue().release(holder.token, &holder.name, Some(surplus.collect())).await.unwrap();
        }
    }
    let mut shards = HashSet::new();
    let mut ids = HashSet::new();
    for holder in &holders {
        assert!(holder.shards.len() <= all.div_ceil(3));
        assert!(holder.shards.iter().all(|shard| shards.insert(shard.number)));
        assert!(holder.take().await.iter().all(|taken| ids.insert(taken.id)));
    }
    assert_eq!((shards.len(), ids.len()), (all, 300));
}

/// `hold` reports every kind of due entry, because an idle relay makes no other call.
pub async fn due_flag_reports_available_work<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let mut holder = test.holder().await;
    assert!(!holder.hold().await.due);
    test.push([Entry { delay: MINUTE, ..entry(1, "a") }]).await;
    for verdict in [wait_verdict(MINUTE), Verdict::Done] {
        test.advance(MINUTE).await;
        let assignment = holder.hold().await;
        assert!(assignment.due && assignment.counts.waiting == 1, "{assignment:?}");
        holder.apply(&holder.take().await, verdict).await;
    }
    assert_eq!(holder.take().await, []);
    assert!(!holder.hold().await.due);
    test.push([entry(1, "b")]).await;
    assert!(holder.hold().await.due);
}

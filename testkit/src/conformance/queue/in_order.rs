//! Cases for taking entries in the order of their keys.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use einmal::store::queue::{
    AmendRequest, Amendment, Entry, Handover, MAX_RUN, QueueChanges, Take, Taken, Verdict,
};
use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::handover::{due_retry, follower, retry};
use super::{
    Fixture, Harness, Holder, LEASE, MINUTE, body_texts, dead_letter_verdict, entry, history, name,
    wait_verdict,
};
use crate::conformance::fixture::{completion, settle_request};

fn split_runs(taken: &[Taken]) -> impl Iterator<Item = &[Taken]> {
    taken.chunk_by(|one, other| one.place.order == other.place.order)
}

impl Holder<'_> {
    /// Returns the next runs, and checks their number and length.
    pub(super) async fn runs(&self, skipped: &[Taken], limit: usize) -> Vec<Taken> {
        for _ in 0..1000 {
            let batch =
                self.queue.take_in_order(self.token, self.take_request(skipped, limit)).await.unwrap();
            let mut keys = BTreeSet::new();
            for run in split_runs(&batch.entries) {
                assert!(
                    keys.insert(run[0].place.order) && keys.len() <= limit && run.len() <= MAX_RUN,
                    "{batch:?}"
                );
            }
            if limit == 0 || !batch.entries.is_empty() || !batch.more {
                return batch.entries;
            }
        }
        panic!("`take_in_order` never stops reporting more entries");
    }

    pub(super) async fn complete(&self, taken: &[Taken]) {
        if !taken.is_empty() {
            let verdicts = taken.iter().map(|taken| (taken.place, Verdict::Done)).collect();
            self.queue.finish_pooled(&self.name, verdicts).await.unwrap();
        }
    }

    /// Takes and completes entries until none is due, and returns them.
    async fn drain(&self) -> Vec<Taken> {
        let mut all = Vec::new();
        while let taken = self.runs(&[], 9).await
            && !taken.is_empty()
        {
            self.complete(&taken).await;
            all.extend(taken);
        }
        all
    }
}

/// A retry starts without its successors, which follow once its outcome has removed it.
pub async fn retry_is_taken_without_its_successors<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let one = test.member().await;
    let other = test.member().await;
    test.hand_over([due_retry(1, "a"), follower(1, "b"), follower(1, "c")]).await;
    let a = one.runs(&[], 9).await;
    assert_eq!(body_texts(&a), ["a"]);
    assert_eq!((one.runs(&a, 9).await, other.runs(&[], 9).await), (vec![], vec![]));
    let outcome = settle_request(&test.start("a").await, completion("done"), None);
    let changes = QueueChanges { done: Some((name("q"), a[0].place)), ..QueueChanges::default() };
    test.queue().settle_with(vec![(outcome, changes)]).await.remove(0).unwrap();
    assert_eq!(body_texts(&other.drain().await), ["b", "c"]);
    assert_eq!(test.blocked_count().await, 0);
}

/// The limit counts runs. A run ends at its maximum length, at the byte limit, and before an entry that is in use.
pub async fn runs_respect_their_limits<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let one = test.member().await;
    let other = test.member().await;
    for key in 0..2 {
        let followers = (0..=MAX_RUN).map(|index| follower(key, &format!("{key}-{index:02}")));
        test.hand_over(
            std::iter::once(due_retry(key, &key.to_string())).chain(followers).collect::<Vec<_>>(),
        )
        .await;
    }
    one.complete(&one.runs(&[], 2).await).await;
    assert_eq!(one.runs(&[], 2).await.len(), 2 * MAX_RUN);
    let small =
        test.queue().take_in_order(one.token, Take { bytes: 6, ..one.take_request(&[], 9) }).await.unwrap();
    assert_eq!((small.entries.len(), small.more), (2, true));
    let run = one.runs(&[], 1).await;
    let other_run = other.runs(&[], 9).await;
    assert_eq!((run.len(), other_run.len()), (MAX_RUN, MAX_RUN));
    let allowed = [body_texts(&run[..2]), Vec::new()];
    assert!(allowed.contains(&body_texts(&one.runs(&run[2..3], 9).await)), "skipped");
    one.runs(&run[2..3], 0).await;
    assert!(allowed.contains(&body_texts(&other.runs(&other_run, 9).await)), "reserved");
}

/// An entry that is added or becomes due while its predecessor runs starts on no worker, even beside a holder.
pub async fn entry_added_during_a_run_waits_for_it<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let one = test.member().await;
    let other = test.member().await;
    test.holder().await;
    test.push([Entry { delay: MINUTE, ..entry(1, "c") }, entry(1, "a")]).await;
    let a = one.runs(&[], 9).await;
    assert_eq!(body_texts(&a), ["a"]);
    test.push([entry(1, "b"), entry(2, "other")]).await;
    test.advance(2 * MINUTE).await;
    assert_eq!(body_texts(&other.drain().await), ["other"]);
    assert_eq!(one.runs(&a, 9).await, []);
    one.finish_pooled(&a[0], dead_letter_verdict("no")).await;
    assert_eq!(body_texts(&other.drain().await), ["b", "c"]);
}

/// A backlog behind a running or failed entry is read once, and delays no other key after that.
pub async fn backlog_of_one_key_delays_no_other<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let worker = test.member().await;
    test.push([entry(1, "running"), entry(2, "failed")]).await;
    let first = worker.runs(&[], 2).await;
    worker.finish_pooled(&first[1], wait_verdict(30 * MINUTE)).await;
    test.push((0..2500).map(|index| entry(1 + index % 2, "backlog")).chain([entry(3, "a")])).await;
    let a = worker.runs(&first[..1], 1).await;
    assert_eq!(body_texts(&a), ["a"]);
    worker.complete(&a).await;
    assert_eq!(worker.runs(&first[..1], 1).await, []);
    test.push([entry(4, "b")]).await;
    let next = test.queue().take_in_order(worker.token, worker.take_request(&first[..1], 1)).await.unwrap();
    assert_eq!((body_texts(&next.entries), test.blocked_count().await), (vec!["b"], 2));
}

/// Due keys leave half of a take to ready entries.
pub async fn due_keys_share_a_take_with_ready_entries<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.hand_over((0..9).map(|key| due_retry(key, &key.to_string())).collect::<Vec<_>>()).await;
    test.push((10..19).map(|key| entry(key, "ready"))).await;
    let taken = test.member().await.runs(&[], 4).await;
    assert_eq!((taken.len(), taken.iter().filter(|taken| taken.body == "ready").count()), (4, 2));
}

/// A worker that has no slot for retries hands them back. However many are due, they share each take with the keys that
/// are blocked only by their own backlog.
pub async fn due_retries_do_not_hide_a_healthy_backlog<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.hand_over([due_retry(99, "recovers"), follower(99, "follower")]).await;
    test.advance(MINUTE).await;
    test.hand_over((0..40).map(|key| due_retry(key, &key.to_string())).collect::<Vec<_>>()).await;
    test.advance(MINUTE).await;
    test.push((0..6 * MAX_RUN as u64).map(|index| entry(50 + index % 2, "healthy"))).await;
    let worker = test.member().await;
    // A store may block a backlog only once a take has read several of its entries.
    worker.runs(&[], 9).await;
    let mut completed = 0;
    for _ in 0..12 {
        let mut taken = worker.runs(&[], 2).await;
        taken.retain(|taken| taken.body == "recovers" || taken.history.failures == 0);
        worker.complete(&taken).await;
        completed += taken.len();
    }
    assert_eq!(completed, 6 * MAX_RUN + 2);
}

/// The verdicts of a run can arrive out of order, and that of a finished entry can be lost.
pub async fn entry_can_wait_before_its_predecessor_is_removed<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let worker = test.member().await;
    for ([first, a, b, c], is_lost) in [(["0", "1", "2", "3"], false), (["4", "5", "6", "7"], true)] {
        test.hand_over([due_retry(1, first), follower(1, a), follower(1, b), follower(1, c)]).await;
        worker.complete(&worker.runs(&[], 1).await).await;
        let run = worker.runs(&[], 1).await;
        worker.finish_pooled(&run[1], wait_verdict(MINUTE)).await;
        if !is_lost {
            worker.complete(&run[..1]).await;
        }
        assert_eq!(worker.runs(&[], 9).await, []);
        test.advance(2 * MINUTE).await;
        let rest = worker.drain().await;
        assert_eq!(body_texts(&rest), [a, b, c][usize::from(!is_lost)..]);
        assert_eq!(rest[usize::from(is_lost)].history, history(1));
        assert_eq!((test.counts().await.waiting, test.blocked_count().await), (0, 0));
    }
}

/// After a worker and the store have crashed, a key continues with its first unfinished entry.
pub async fn order_survives_a_crash<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.push([entry(1, "a"), entry(1, "b")]).await;
    test.member().await.runs(&[], 9).await;
    test.push([entry(1, "c")]).await;
    let test = test.crash_if_durable().await;
    test.advance(LEASE + MINUTE).await;
    assert_eq!(body_texts(&test.member().await.drain().await), ["a", "b", "c"]);
}

/// Entries that a holder of shards has read are still taken in order.
pub async fn order_holds_after_a_take_from_shards<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let worker = test.member().await;
    test.push([entry(1, "a"), entry(1, "b"), entry(1, "c")]).await;
    let taken = test.holder().await.take().await;
    assert_eq!(worker.runs(&taken[..1], 9).await, []);
    worker.complete(&taken[..1]).await;
    assert_eq!(body_texts(&worker.drain().await), ["b", "c"]);
}

/// Workers take concurrently, and complete, fail, keep or hand back their runs at random. A key is never on two
/// workers, and every run begins with its key's first entry.
pub async fn concurrent_workers_keep_the_order_of_each_key<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let mut random = StdRng::seed_from_u64(1);
    let mut model = BTreeMap::<u64, VecDeque<_>>::new();
    let mut workers = Vec::new();
    for _ in 0..3 {
        workers.push((test.member().await, Vec::<Taken>::new()));
    }
    for round in 0..40 {
        let entries: Vec<_> = (0..5).map(|_| entry(random.random_range(0..8), "a")).collect();
        for entry in &entries {
            model.entry(entry.order).or_default().push_back(entry.id);
        }
        test.push(entries).await;
        let taken = join_all(workers.iter().map(|(worker, held)| worker.runs(held, 1 + round % 3))).await;
        let mut running = BTreeSet::new();
        for ((worker, held), taken) in workers.iter_mut().zip(taken) {
            for run in split_runs(&std::mem::take(held)).chain(split_runs(&taken)) {
                assert!(running.insert(run[0].place.order), "round {round}: two runs of one key: {run:?}");
                let waiting = model.get_mut(&run[0].place.order).unwrap();
                assert!(
                    run.iter().map(|taken| &taken.id).eq(waiting.iter().take(run.len())),
                    "round {round}: {run:?}"
                );
                let (done, rest) = run.split_at(random.random_range(0..=run.len()));
                worker.complete(done).await;
                waiting.drain(..done.len());
                match (rest.first(), random.random_range(0..3)) {
                    (Some(failed), 0) => worker.finish_pooled(failed, wait_verdict(Duration::ZERO)).await,
                    (_, 1) => held.extend_from_slice(rest),
                    _ => {}
                }
            }
        }
    }
    join_all(workers.iter().map(|(worker, _)| worker.runs(&[], 0))).await;
    for taken in workers[0].0.drain().await {
        assert_eq!(model.get_mut(&taken.place.order).unwrap().pop_front(), Some(taken.id));
    }
    assert!(model.values().all(VecDeque::is_empty), "stranded: {model:?}");
    assert_eq!((test.counts().await.waiting, test.blocked_count().await), (0, 0));
}

/// An entry is amended without its order hash. Its key becomes due only if it was the first entry.
pub async fn amending_the_first_entry_makes_its_key_due<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let worker = test.member().await;
    let cancel = Amendment::Cancel { retention: MINUTE };
    for ([a, b, c], amendment) in
        [(["1", "2", "3"], cancel), (["4", "5", "6"], Amendment::Reschedule { delay: LEASE })]
    {
        let requests = [retry(1, a), follower(1, b), follower(1, c)];
        test.hand_over(requests.clone()).await;
        let [first, second, _] = requests;
        for (Handover { request, .. }, due) in [(second, vec![]), (first, vec![c])] {
            let request = AmendRequest {
                key: request.key,
                queue: name("q"),
                id: request.entry.id,
                order: 0,
                amendment,
            };
            let is_amended = test.queue().amend(request).await.unwrap();
            assert_eq!((is_amended, body_texts(&worker.drain().await)), (true, due), "{amendment:?}");
        }
    }
}

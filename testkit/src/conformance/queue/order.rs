//! Cases for which entries `take` returns, and in which order.

use std::time::Duration;

use einmal::store::queue::{Entry, MAX_RUN, Take, Verdict};

use super::{Fixture, Harness, MINUTE, body_texts, entry, history, name, wait_verdict};

/// An unfinished entry is returned again unless the request skips it. A finished entry is removed permanently.
pub async fn unfinished_entries_are_taken_again<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.push(["a", "b", "c"].map(|text| entry(1, text))).await;
    let holder = test.holder().await;
    let taken = holder.take().await;
    assert_eq!(body_texts(&holder.take().await), ["a", "b", "c"]);
    assert_eq!(body_texts(&holder.take_skipping(&taken[..2]).await), ["c"]);
    for _ in 0..2 {
        holder.apply(&taken[..1], Verdict::Done).await;
        assert_eq!(test.counts().await.waiting, 2);
    }
    holder.release_shards().await;
    let test = test.crash_if_durable().await;
    test.push([entry(1, "d")]).await;
    let again = test.holder().await.take().await;
    assert_eq!(body_texts(&again), ["b", "c", "d"]);
    assert!(taken.iter().all(|old| old.place.number != again[2].place.number));
}

/// `take` respects its limits on entries and bytes, and reports that more entries are available.
pub async fn take_respects_count_and_byte_limits<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.push((0..200).map(|number| entry(number, "0123456789"))).await;
    let holder = test.holder().await;
    for (limit, bytes, max) in [(1, usize::MAX, 1), (7, usize::MAX, 7), (100, 25, 3), (100, 1, 1)] {
        let batch = test.queue().take(Take { bytes, ..holder.take_request(&[], limit) }).await.unwrap();
        assert!((1..=max).contains(&batch.entries.len()) && batch.more, "{limit}, {bytes}: {batch:?}");
    }
    assert_eq!(holder.take().await.len(), 200);
}

/// A deferred entry blocks all entries with its ordering key, including new ones, and no other key. After the delay
/// they are returned in order, with their history.
pub async fn deferred_entry_blocks_only_its_ordering_key<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.push([entry(1, "a"), entry(1, "b")]).await;
    let holder = test.holder().await;
    let head = holder.take().await.remove(0);
    for _ in 0..2 {
        holder.apply(std::slice::from_ref(&head), wait_verdict(10 * MINUTE)).await;
    }
    test.push([entry(1, "c")].into_iter().chain((2..50).map(|key| entry(key, "other")))).await;
    let others = holder.take().await;
    assert_eq!(body_texts(&others), ["other"; 48]);
    holder.apply(&others, Verdict::Done).await;
    holder.release_shards().await;
    let test = test.crash_if_durable().await;
    test.advance(5 * MINUTE).await;
    test.push([entry(1, "d")]).await;
    let holder = test.holder().await;
    assert_eq!(holder.take().await, []);
    let counts = test.counts().await;
    assert!(counts.waiting == 4 && counts.oldest.is_some_and(|oldest| oldest >= 5 * MINUTE), "{counts:?}");

    test.advance(5 * MINUTE).await;
    test.push([entry(1, "e")]).await;
    let back = holder.take().await;
    assert_eq!(body_texts(&back), ["a", "b", "c", "d", "e"]);
    assert_eq!((back[0].place.number, &back[0].history), (head.place.number, &history(1)));
    holder.apply(&back, Verdict::Done).await;
    test.push([entry(1, "f")]).await;
    assert_eq!(body_texts(&holder.take().await), ["f"]);
}

/// The backlog of an ordering key that was blocked is returned at most `MAX_RUN` entries at a time, which leaves
/// capacity for other keys.
pub async fn blocked_key_is_returned_in_limited_runs<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let all: Vec<_> = (0..3 * MAX_RUN).map(|number| number.to_string()).collect();
    test.push(all.iter().map(|text| entry(1, text))).await;
    let holder = test.holder().await;
    holder.apply(&holder.take().await[..1], wait_verdict(Duration::ZERO)).await;
    for run in all.chunks(MAX_RUN) {
        let taken = holder.take().await;
        assert_eq!(body_texts(&taken), run);
        holder.apply(&taken, Verdict::Done).await;
    }
    assert_eq!(test.queue().look().await.unwrap(), []);
}

/// A delayed entry blocks nothing before it is due. Its position and its age count from its due time.
pub async fn delayed_entry_joins_the_queue_when_due<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let delayed = |minutes: u32, text| Entry { delay: minutes * MINUTE, ..entry(1, text) };
    test.push([delayed(20, "second"), delayed(10, "first"), delayed(40, "last")]).await;
    let counts = test.counts().await;
    assert_eq!((counts.waiting, counts.oldest), (3, None));
    let test = test.crash_if_durable().await;
    test.push([entry(1, "immediate")]).await;
    let holder = test.holder().await;
    assert_eq!(body_texts(&holder.take().await), ["immediate"]);
    test.advance(20 * MINUTE).await;
    let taken = holder.take().await;
    assert_eq!(body_texts(&taken), ["immediate", "first", "second"]);
    assert!((10 * MINUTE..15 * MINUTE).contains(&taken[1].age), "{:?}", taken[1].age);
    test.push([entry(1, "later")]).await;
    test.advance(20 * MINUTE).await;
    assert_eq!(body_texts(&holder.take_skipping(&taken).await), ["later", "last"]);
}

/// Queues are independent, even with unusual names and equal ordering keys.
pub async fn queues_are_isolated<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let long = "ä".repeat(127);
    let mut names = ["q", "qr", "Q", "it's \"q\" \\ {,} %_", &long];
    test.push(names.map(|queue| Entry { queue: name(queue), ..entry(1, queue) })).await;
    names.sort_unstable();
    let counts = test.queue().look().await.unwrap();
    assert_eq!(counts.iter().map(|counts| counts.queue.as_str()).collect::<Vec<_>>(), names);
    for queue in names {
        let holder = test.holder_for(queue).await;
        let taken = holder.take().await;
        assert_eq!(body_texts(&taken), [queue]);
        holder.apply(&taken, wait_verdict(MINUTE)).await;
    }
}

//! Cases for handing messages over to the queue, and for listing and waking the keys that they block.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use einmal::StoreErrorKind;
use einmal::store::queue::HandoverResponse::{Behind, Busy, Finished, Known, NotBlocked, Stored};
use einmal::store::queue::{
    AcceptRequest, Entry, Handover, HandoverKind, HandoverResponse, History, NoteRequest, Verdict, Wake,
};
use futures_util::future::{join, join_all};

use super::{Fixture, Harness, MINUTE, body_texts, entry, history, name};
use crate::conformance::Bounds;
use crate::conformance::fixture::{completion, fingerprint_of, key, retryable_failure};
use crate::conformance::optional::not_applicable;

/// Creates the handover of a message that failed, and is retried in five minutes.
pub(super) fn retry(ordering_key: u64, id: &str) -> Handover {
    let request = AcceptRequest {
        key: key("scope", id),
        fingerprint: Some(fingerprint_of("content")),
        failed_in: None,
        entry: entry(ordering_key, id),
    };
    Handover {
        request,
        kind: HandoverKind::Retry,
        delay: 5 * MINUTE,
        history: History { postponed: 0, ..history(1) },
    }
}

pub(super) fn due_retry(ordering_key: u64, id: &str) -> Handover {
    Handover { delay: Duration::ZERO, ..retry(ordering_key, id) }
}

pub(super) fn follower(ordering_key: u64, id: &str) -> Handover {
    Handover { kind: HandoverKind::Follower, history: History::default(), ..due_retry(ordering_key, id) }
}

fn orders(ordering_keys: impl IntoIterator<Item = u64>) -> Vec<u64> {
    ordering_keys.into_iter().map(|key| entry(key, "").order).collect()
}

impl<H: Harness> Fixture<'_, H> {
    pub(super) async fn hand_over(&self, requests: impl Into<Vec<Handover>>) -> Vec<HandoverResponse> {
        self.queue().hand_over(requests.into()).await.unwrap()
    }

    pub(super) async fn blocked_count(&self) -> u64 {
        self.queue().count_blocked_keys(&name("q")).await.unwrap()
    }

    async fn wake(&self, keys: Wake) -> u64 {
        self.queue().wake(&name("q"), keys).await.unwrap()
    }
}

/// A stored message is durable accepted work that keeps its counters. Handing it over again stores nothing.
pub async fn handed_over_message_is_accepted_once<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let failed = test.start("a").await;
    test.apply(&failed, retryable_failure(test.delay())).await;
    let mut a = retry(1, "a");
    a.request.entry = Entry { delay: 1000 * MINUTE, body: vec![b'a'; 100_000].into(), ..a.request.entry };
    let both = [a.clone(), follower(1, "b")];
    let id = a.request.entry.id;
    assert_eq!(test.hand_over(both.clone()).await, [Stored; 2]);
    let test = test.crash_if_durable().await;
    assert_eq!(test.hand_over(both.clone()).await, [Known; 2]);
    let counts = test.counts().await;
    assert_eq!((counts.waiting, counts.bytes, test.blocked_count().await), (2, 100_001, 1));
    test.assert_key_count(2).await;
    assert!(test.record("a").await.unwrap().is_accepted() && test.record("b").await.unwrap().is_accepted());
    assert!(test.queue().note(id, NoteRequest::Read).await.unwrap().is_some());

    let worker = test.member().await;
    assert_eq!(worker.runs(&[], 9).await, []);
    test.advance(6 * MINUTE).await;
    let taken = worker.runs(&[], 9).await;
    assert_eq!((taken.len(), taken[0].id, &taken[0].history), (1, id, &a.history));
    assert!(
        taken[0].body == a.request.entry.body && taken[0].age > 5 * MINUTE,
        "the age starts at the handover"
    );
    test.advance(test.delay()).await;
    let claim = test.start("a").await;
    assert_eq!((claim.generation, claim.counters.failures), (failed.generation, 1));
    assert_eq!(test.hand_over(both.clone()).await, [Known; 2], "the entry is known while it runs");
    test.apply(&claim, completion("done")).await;
    worker.finish_pooled(&taken[0], Verdict::Done).await;
    assert_eq!(test.hand_over(both).await, [Finished, Known]);
    assert_eq!(test.queue().note(id, NoteRequest::Read).await.unwrap(), None);
}

/// A refused request leaves no trace, and only the later requests of its own ordering key are behind it.
pub async fn refused_handover_is_not_overtaken<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let stored = retry(2, "stored");
    test.hand_over([stored.clone()]).await;
    test.run_to_pending_dead_letter("pending").await;
    let running = test.start("running").await;
    let (requests, expected): (Vec<_>, Vec<_>) = [
        (follower(1, "a"), NotBlocked),
        (follower(2, "running"), Busy),
        (retry(3, "pending"), Busy),
        (retry(1, "b"), Behind),
        (stored, Behind),
        (retry(4, "c"), Stored),
        (follower(2, "d"), Behind),
        (follower(4, "e"), Stored),
    ]
    .into_iter()
    .unzip();
    assert_eq!(test.hand_over(requests).await, expected);
    test.apply(&running, completion("done")).await;
    assert_eq!((test.counts().await.waiting, test.blocked_count().await), (3, 2));
    test.assert_key_count(5).await;
    for id in ["a", "b", "d"] {
        assert_eq!(test.phase(id).await, "absent");
        test.run_to_completion(id, "done").await;
    }
}

/// A duplicate of a finished message, or one with different content, neither blocks its key nor stops later requests.
pub async fn finished_or_conflicting_message_holds_no_key<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.run_to_completion("done", "").await;
    test.run_to_dead_letter("dead").await;
    let mut other = retry(1, "a");
    test.hand_over([other.clone()]).await;
    other.request.fingerprint = Some(fingerprint_of("other"));
    let requests = [other, follower(1, "b"), retry(2, "done"), retry(2, "dead"), follower(2, "c")];
    assert_eq!(test.hand_over(requests).await, [Finished, Stored, Finished, Finished, NotBlocked]);
    assert_eq!(test.hand_over([follower(2, "done")]).await, [NotBlocked]);
    assert_eq!((test.counts().await.waiting, test.blocked_count().await), (2, 1));
}

/// A placeholder blocks its key without changing or creating a record.
pub async fn placeholder_blocks_its_key_and_keeps_its_record<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.run_to_dead_letter("dead").await;
    let before = test.record("dead").await;
    let placeholder = |key, id| Handover { kind: HandoverKind::Placeholder, ..retry(key, id) };
    let requests = [placeholder(1, "dead"), placeholder(2, "expired"), follower(1, "a")];
    assert_eq!(test.hand_over(requests.clone()).await, [Stored; 3]);
    assert_eq!(test.hand_over(requests).await, [Known; 3]);
    assert_eq!((test.record("dead").await, test.record("expired").await), (before, None));
    assert_eq!((test.phase("a").await, test.blocked_count().await), ("released", 2));
    test.assert_key_count(2).await;
}

/// A redrive adds an entry with the ID of its placeholder under another ordering key. Each is removed separately.
pub async fn placeholder_outlives_the_entry_of_its_redrive<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    test.run_to_dead_letter("dead").await;
    let placeholder = Handover { kind: HandoverKind::Placeholder, ..retry(1, "dead") };
    let redrive = AcceptRequest {
        fingerprint: None,
        failed_in: Some(test.record("dead").await.unwrap().generation),
        entry: Entry { id: placeholder.request.entry.id, ..entry(2, "redriven") },
        ..placeholder.request.clone()
    };
    test.hand_over([placeholder, follower(1, "a")]).await;
    test.queue().accept(vec![redrive]).await.unwrap();
    let test = test.crash_if_durable().await;
    let worker = test.member().await;
    for body in ["redriven", "dead", "a"] {
        let taken = worker.runs(&[], 9).await;
        assert_eq!(body_texts(&taken), [body]);
        worker.complete(&taken).await;
        test.wake(Wake::Keys(orders([1]))).await;
    }
    assert_eq!(test.blocked_count().await, 0);
}

/// Later handovers make their key due neither earlier nor later. A holder of shards can run them.
pub async fn handover_keeps_the_time_of_a_blocked_key<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let holder = test.holder().await;
    test.hand_over([retry(1, "a"), follower(1, "b")]).await;
    test.hand_over([due_retry(1, "c")]).await;
    assert_eq!(holder.take().await, []);
    test.hand_over([Handover { delay: 50 * MINUTE, ..retry(1, "d") }]).await;
    test.advance(6 * MINUTE).await;
    assert_eq!(body_texts(&holder.take().await), ["a", "b", "c", "d"]);
}

/// If one key exceeds the store's limit, nothing is stored.
pub async fn messages_are_handed_over_all_or_none<H: Harness>(harness: &H) {
    let test = Fixture::open_if_bounded(harness, Bounds { max_keys: 2, max_keys_per_scope: 2 }).await;
    let Some(test) = test else { return not_applicable() };
    let requests = [retry(1, "a"), follower(1, "b"), retry(2, "c")];
    let error = test.queue().hand_over(requests.to_vec()).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Full, "{error}");
    assert_eq!(
        (test.phase("a").await, test.counts().await.waiting, test.blocked_count().await),
        ("absent", 0, 0)
    );
    assert_eq!(test.hand_over(&requests[..2]).await, [Stored; 2]);
}

/// Workers that hand over one message at the same time store it once.
pub async fn concurrent_handovers_store_one_entry<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let request = retry(1, "a");
    let responses = join_all((0..8).map(|_| test.hand_over([request.clone()]))).await.concat();
    let count = |wanted| responses.iter().filter(|response| **response == wanted).count();
    assert_eq!((count(Stored), count(Known), test.counts().await.waiting), (1, 7, 1), "{responses:?}");
}

/// A follower that arrives as its key is released is either refused, or stored where a take finds it.
pub async fn follower_that_races_with_the_release_is_not_stranded<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let worker = test.member().await;
    for round in 0..20 {
        test.hand_over([due_retry(1, &format!("a{round}"))]).await;
        let first = worker.runs(&[], 9).await;
        let id = format!("b{round}");
        let release = worker.complete(&first);
        let follow = test.hand_over([follower(1, &id)]);
        let response =
            if round % 2 == 0 { join(release, follow).await.1 } else { join(follow, release).await.0 };
        let blocked = test.blocked_count().await;
        let rest = worker.runs(&[], 9).await;
        let expected =
            if response == [NotBlocked] { (0, vec![], "absent") } else { (1, vec![id.as_str()], "released") };
        assert_eq!((blocked, body_texts(&rest), test.phase(&id).await), expected, "{response:?}");
        worker.complete(&rest).await;
        assert_eq!(test.hand_over([follower(1, "late")]).await, [NotBlocked]);
    }
}

/// The pages have every blocked key, due or not, even if other keys are released in between.
pub async fn blocked_keys_are_listed_and_counted<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let request =
        |key: u64| if key < 100 { due_retry(key, &key.to_string()) } else { retry(key, &key.to_string()) };
    test.hand_over((0..200).map(request).collect::<Vec<_>>()).await;
    let test = test.crash_if_durable().await;
    let worker = test.member().await;
    let released = worker.runs(&[], 50).await;
    test.push([entry(200, "ready")]).await;
    assert_eq!(test.blocked_count().await, 200);
    let mut listed = BTreeSet::new();
    let mut after = None;
    for index in 0..1000 {
        let page = test.queue().blocked_keys(&name("q"), after, 30).await.unwrap();
        assert!(page.orders.len() <= 30);
        listed.extend(page.orders);
        if index == 0 {
            worker.complete(&released).await;
        }
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    listed.extend(released.iter().map(|taken| taken.place.order));
    assert_eq!((listed, after), (orders(0..200).into_iter().collect(), None));
    assert_eq!(test.blocked_count().await, 200 - released.len() as u64);
    assert_eq!(test.queue().count_blocked_keys(&name("other")).await.unwrap(), 0);
    assert!(test.queue().blocked_keys(&name("other"), None, 9).await.unwrap().orders.is_empty());
}

/// Keys are woken soonest first or by their hash, durably. Only `Wake::Keys` ends a requested delay.
pub async fn waking_makes_keys_due_unless_they_are_postponed<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let after = |minutes: u32, key, id| Handover { delay: minutes * MINUTE, ..retry(key, id) };
    let postponed = Handover { history: history(1), ..retry(1, "postponed") };
    test.hand_over([postponed, after(40, 2, "d"), after(30, 3, "c"), after(10, 4, "a"), after(20, 5, "b")])
        .await;
    assert_next_due(&test, MINUTE..=5 * MINUTE).await;
    assert_eq!(test.queue().wake(&name("other"), Wake::Soonest(9)).await.unwrap(), 0);
    assert_eq!((test.wake(Wake::Soonest(0)).await, test.wake(Wake::Soonest(1)).await), (0, 1));
    assert_next_due(&test, Duration::ZERO..=Duration::ZERO).await;
    let test = test.crash_if_durable().await;
    let worker = test.member().await;
    let mut held = worker.runs(&[], 9).await;
    for keys in [
        Wake::Soonest(1),
        Wake::Failed(orders([1, 2, 4, 99])),
        Wake::Soonest(usize::MAX),
        Wake::Keys(orders(0..9)),
    ] {
        assert_eq!(test.wake(keys.clone()).await, 1, "{keys:?}");
        held.extend(worker.runs(&held, 9).await);
    }
    assert_eq!(body_texts(&held), ["a", "b", "d", "c", "postponed"]);
    for (postponed, woken) in [(0, 1), (1, 0), (0, 1)] {
        let history = History { postponed, ..history(2) };
        worker.finish_pooled(&held[4], Verdict::Wait { delay: MINUTE, history }).await;
        assert_eq!(test.wake(Wake::Soonest(9)).await, woken, "only the last delay counts");
    }
}

/// Checks the time until the next entry is due, if the store reports it.
async fn assert_next_due<H: Harness>(test: &Fixture<'_, H>, expected: RangeInclusive<Duration>) {
    let found = test.queue().__private_next_due(&[name("other"), name("q")]).await.unwrap();
    let is_right = matches!(found[..], [other, due] if other == Duration::MAX && expected.contains(&due));
    assert!(is_right || found.is_empty(), "the next entry is due in {expected:?}, not {found:?}");
}

/// The first entry of each blocked key is read with its history, its key's delay and the number of its followers.
pub async fn first_entries_of_blocked_keys_are_read<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let read = async || test.queue().first_entries(&name("q"), orders([2, 3, 1])).await.unwrap();
    assert_eq!(read().await, [None, None, None]);
    test.hand_over([retry(1, "a"), follower(1, "b"), follower(1, "c"), due_retry(2, "d")]).await;
    let found = read().await;
    let [Some(due), None, Some(first)] = &found[..] else { panic!("{found:?}") };
    assert_eq!((&due.listed.body, due.delay, due.followers), (&entry(2, "d").body, Duration::ZERO, 0));
    assert_eq!(
        (&first.listed.body, &first.listed.history, first.followers),
        (&entry(1, "a").body, &retry(1, "a").history, 2)
    );
    assert!((MINUTE..=5 * MINUTE).contains(&first.delay), "{first:?}");
}

//! Cases for cancelling and rescheduling accepted entries.

use std::time::Duration;

use einmal::claim::{ClaimRequest, Rules};
use einmal::store::queue::{AcceptRequest, AmendRequest, Amendment, Entry, NoteRequest, UNTIL_OUTCOME};

use super::{Fixture, Harness, MINUTE, body_texts, entry, name, text, wait_verdict};
use crate::conformance::fixture::{expect_acquired, expect_failed, expect_not_yet, immediate_release, key};

impl<H: Harness> Fixture<'_, H> {
    pub(super) async fn accept_entry(&self, entry: Entry) -> Entry {
        let request = AcceptRequest {
            key: key("scope", text(&entry.body)),
            fingerprint: None,
            failed_in: None,
            entry: entry.clone(),
        };
        self.queue().accept(vec![request]).await.unwrap();
        entry
    }

    /// Accepts one entry for each state that an entry can be in.
    async fn accept_in_every_state(&self, holder: &super::Holder<'_>) -> [Entry; 4] {
        let blocked = self.accept_entry(entry(1, "blocked")).await;
        holder.apply(&holder.take().await, wait_verdict(30 * MINUTE)).await;
        let due = self.accept_entry(Entry { delay: MINUTE, ..entry(2, "due") }).await;
        self.advance(2 * MINUTE).await;
        assert_eq!(body_texts(&holder.take().await), ["due"]);
        let delayed = self.accept_entry(Entry { delay: 30 * MINUTE, ..entry(3, "delayed") }).await;
        [blocked, delayed, due, self.accept_entry(entry(4, "ready")).await]
    }

    async fn amend(&self, entry: &Entry, amendment: Amendment) -> bool {
        let key = key("scope", text(&entry.body));
        let queue = entry.queue.clone();
        self.queue()
            .amend(AmendRequest { key, queue, id: entry.id, order: entry.order, amendment })
            .await
            .unwrap()
    }

    async fn cancel(&self, entry: &Entry) -> bool {
        self.amend(entry, Amendment::Cancel { retention: self.rules.retention }).await
    }
}

/// Cancelling durably removes the entry and its note, and marks the key as failed for the retention.
pub async fn cancelled_entry_is_removed_in_any_state<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let entries = test.accept_in_every_state(&test.holder().await).await;
    for entry in &entries {
        let is_cancelled = test.cancel(entry).await;
        assert_eq!((is_cancelled, test.cancel(entry).await), (true, false), "{}", text(&entry.body));
    }
    let test = test.crash_if_durable().await;
    let counts = test.counts().await;
    assert_eq!((counts.waiting, counts.bytes, counts.dead_letters()), (0, 0, 0));
    for entry in &entries {
        assert_eq!(test.queue().note(entry.id, NoteRequest::Read).await.unwrap(), None);
        assert_eq!(expect_failed(test.claim(text(&entry.body)).await).attempts, 0);
    }
    test.expire_records().await;
    assert_eq!(test.record("ready").await, None);
    test.advance(2 * super::LEASE).await;
    assert_eq!(test.holder().await.take().await, []);
}

/// A rescheduled entry keeps its note, and can be neither taken nor claimed before its new time.
pub async fn rescheduled_entry_is_due_at_its_new_time<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let holder = test.holder().await;
    let entries = test.accept_in_every_state(&holder).await;
    for entry in &entries {
        let note = test.queue().note(entry.id, NoteRequest::Write("half".into())).await.unwrap();
        let is_moved = test.amend(entry, Amendment::Reschedule { delay: 10 * MINUTE }).await;
        assert!(is_moved, "{}", text(&entry.body));
        expect_not_yet(test.claim(text(&entry.body)).await);
        assert_eq!(test.queue().note(entry.id, NoteRequest::Read).await.unwrap(), note);
    }
    assert!(test.amend(&entries[0], Amendment::Reschedule { delay: Duration::ZERO }).await);
    test.acquire("blocked").await;
    assert_eq!(body_texts(&holder.take().await), ["blocked"]);
    for _ in 0..3 {
        test.advance(11 * MINUTE).await;
        assert_eq!((holder.take().await.len(), test.counts().await.waiting), (4, 4));
    }
}

/// Work that is unknown, in another queue or running is not amended, and interrupted work is not cancelled.
pub async fn only_waiting_work_is_amended<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    assert!(!test.cancel(&entry(1, "a")).await);
    let entry = test.accept_entry(entry(1, "a")).await;
    assert!(!test.cancel(&Entry { queue: name("other"), ..entry.clone() }).await);
    let request = || ClaimRequest {
        rules: Rules { retention: UNTIL_OUTCOME, ..test.rules },
        ..test.started_request("a")
    };
    expect_acquired(test.send_claim(request()).await);
    assert!(!test.cancel(&entry).await);
    assert!(!test.amend(&entry, Amendment::Reschedule { delay: MINUTE }).await);
    test.expire_leases().await;
    test.apply(&expect_acquired(test.send_claim(request()).await), immediate_release()).await;
    assert!(!test.cancel(&entry).await);
    assert_eq!((test.phase("a").await, test.holder().await.take().await.len()), ("released", 1));
}

/// Each waiting entry is listed with a delay, which is zero unless the entry is delayed.
pub async fn waiting_entries_are_listed_with_their_delays<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let [_, delayed, ..] = test.accept_in_every_state(&test.holder().await).await;
    let (page, delays) = test.queue().list_waiting(&delayed.queue, None, 100).await.unwrap();
    assert_eq!(delays.len(), page.entries.len());
    for (listed, delay) in page.entries.iter().zip(delays) {
        let expected =
            if listed.id == delayed.id { 20 * MINUTE..=30 * MINUTE } else { Duration::ZERO..=Duration::ZERO };
        assert!(expected.contains(&delay), "{}: {delay:?}", text(&listed.body));
    }
}

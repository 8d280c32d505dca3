//! Checks the encodings of records, keys and queue entries, on the memory store.

use std::time::Duration;

use bytes::Bytes;
use einmal::claim::Record;
use einmal::jobs::Jobs;
use einmal::store::queue::{Entry, EntryId, History, ListKind, QueueName};
use einmal::{
    DeadLetter, DeadLetterReason, DeadLetters, DedupKey, DedupStore, Delivery, MemoryStore, Timestamp,
};
use einmal_fuzz::{message, reached};

const QUEUE: &str = "jobs:fuzz";

pub(crate) fn check_record(bytes: &[u8]) {
    if let Some(key) = DedupKey::decode(bytes) {
        assert_eq!(key.encode(), bytes);
    }
    if let Ok(record) = postcard::from_bytes::<Record>(bytes) {
        reached("a record");
        assert_eq!(postcard::from_bytes(&postcard::to_vec(&record).unwrap()), Ok(record));
    }
}

pub(crate) async fn check_dead_letter(text: &[u8]) {
    let written = message::delivery(text);
    let (_, jobs) = store_dead_letter(written.clone()).await;
    let read = jobs.dead_letters(1).await.unwrap().remove(0).delivery.unwrap();
    let parts = |it: &Delivery| {
        (
            it.position().clone(),
            it.key().cloned(),
            it.headers().to_vec(),
            it.payload().cloned(),
            it.expires_at(),
        )
    };
    assert_eq!(parts(&read), parts(&written));
    reached("a dead letter that reads back");
}

pub(crate) async fn check_raw_entry(body: &[u8]) {
    let store = MemoryStore::default();
    let entry = Entry {
        queue: QueueName::new(QUEUE).unwrap(),
        id: EntryId::from_bytes([0; 16]),
        order: 0,
        delay: Duration::ZERO,
        body: Bytes::copy_from_slice(body),
    };
    store.queue().unwrap().bury(entry, "rejected".to_owned(), History::default()).await.unwrap();
    let jobs = jobs(store);
    for job in jobs.dead_letters(1).await.unwrap_or_default() {
        if job.delivery.is_some() {
            reached("a queue entry");
        }
        drop(jobs.redrive(&job).await);
    }
}

/// Returns the body of the queue entry for a message in text form.
pub(crate) async fn encoded(text: &[u8]) -> Bytes {
    let (store, _) = store_dead_letter(message::delivery(text)).await;
    let page = store.queue().unwrap().list(&QueueName::new(QUEUE).unwrap(), ListKind::Dead, None, 1).await;
    page.unwrap().entries.remove(0).body
}

pub(crate) fn dead_letter(delivery: Delivery) -> DeadLetter {
    DeadLetter::from_message(delivery, DeadLetterReason::Conflict, Timestamp::from_micros(1))
}

async fn store_dead_letter(delivery: Delivery) -> (MemoryStore, Jobs) {
    let store = MemoryStore::default();
    let jobs = jobs(store.clone());
    jobs.publish(dead_letter(delivery)).await.unwrap();
    (store, jobs)
}

fn jobs(store: MemoryStore) -> Jobs {
    Jobs::builder(store, "fuzz").prefix("jobs:").build().unwrap()
}

//! Cases for a queue's dead letters, and for listing its entries.

use std::collections::BTreeMap;
use std::time::Duration;

use einmal::store::queue::{Entry, History, ListKind, Listed};

use super::{
    Fixture, Harness, MINUTE, body_texts, dead_letter_verdict, entry, history, name, text, wait_verdict,
};

/// A dead letter retains the whole message, its reason and its history. Later entries with its ordering key can be
/// taken.
pub async fn dead_letter_retains_the_message_and_unblocks_its_key<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let sent = ["ready", "defer", "next"].map(|text| entry(1, text));
    test.push(sent.clone()).await;
    let holder = test.holder().await;
    let taken = holder.take().await;
    holder.apply(&taken[..1], dead_letter_verdict("attempts")).await;
    holder.apply(&taken[1..2], wait_verdict(Duration::ZERO)).await;
    for _ in 0..2 {
        holder.apply(&taken[1..2], dead_letter_verdict("too_old")).await;
    }
    assert_eq!(body_texts(&holder.take().await), ["next"]);
    let foreign = entry(2, "foreign");
    test.queue().bury(foreign.clone(), "attempts".to_owned(), history(2)).await.unwrap();

    let test = test.crash_if_durable().await;
    let dead = test.list(ListKind::Dead, 10).await;
    let seen: Vec<_> =
        dead.iter().map(|dead| (dead.id, text(&dead.body), dead.reason.as_deref().unwrap())).collect();
    assert_eq!(
        seen,
        [
            (sent[0].id, "ready", "attempts"),
            (sent[1].id, "defer", "too_old"),
            (foreign.id, "foreign", "attempts")
        ]
    );
    assert!(dead.iter().all(|dead| dead.history == history(2)));
    let counts = test.counts().await;
    assert_eq!(counts.dead, BTreeMap::from([("attempts".to_owned(), 2), ("too_old".to_owned(), 1)]));
    assert_eq!((counts.waiting, counts.bytes, counts.dead_bytes), (1, 4, 17));
}

/// A dead letter can be redriven with `resend`, or discarded, but only once.
pub async fn dead_letters_are_resent_or_discarded<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let long = "b".repeat(20_000);
    test.push(["a", &long, "c"].map(|text| entry(1, text))).await;
    let holder = test.holder().await;
    let taken = holder.take().await;
    holder.apply(&taken, dead_letter_verdict("rejected")).await;
    test.advance(10 * MINUTE).await;
    test.push([entry(1, "new")]).await;
    let numbers: Vec<_> = test.list(ListKind::Dead, 10).await.iter().map(|dead| dead.number).collect();
    assert_eq!(test.queue().resend(&name("other"), numbers.clone()).await.unwrap(), 0);
    assert_eq!(test.queue().resend(&name("q"), vec![numbers[1], numbers[0], numbers[1]]).await.unwrap(), 2);
    assert_eq!(test.queue().discard(&name("q"), numbers.clone()).await.unwrap(), 1);
    assert_eq!(test.queue().resend(&name("q"), numbers).await.unwrap(), 0);
    let again = holder.take().await;
    assert_eq!(body_texts(&again), ["new", &long, "a"]);
    assert_eq!((again[2].id, &again[2].history), (taken[0].id, &History::default()));
    assert!(again[2].age < 5 * MINUTE);
    let counts = test.counts().await;
    assert_eq!((counts.waiting, counts.bytes, counts.dead.len(), counts.dead_bytes), (3, 20_004, 0, 0));
}

/// Exactly the numbers of the existing dead letters are listed, and none is reused.
pub async fn dead_letters_are_listed_and_read_by_number<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let queue = name("q");
    assert!(test.queue().dead_letter_numbers(&queue, 0).await.unwrap().is_empty());
    test.push(["late", "waiting"].map(|text| entry(1, text))).await;
    let holder = test.holder().await;
    let taken = holder.take().await;
    test.queue().bury(entry(2, "removed"), "attempts".to_owned(), history(2)).await.unwrap();
    let removed = test.list(ListKind::Dead, 10).await[0].number;
    test.queue().discard(&queue, vec![removed]).await.unwrap();
    test.queue().bury(entry(2, &"b".repeat(20_000)), "attempts".to_owned(), history(2)).await.unwrap();
    holder.apply(&taken[..1], dead_letter_verdict("rejected")).await;

    let mut numbers = Vec::new();
    let mut from = 0;
    while let Some(&number) = test.queue().dead_letter_numbers(&queue, from).await.unwrap().first() {
        assert!(number >= from);
        numbers.push(number);
        from = number + 1;
    }
    let dead = test.list(ListKind::Dead, 10).await;
    assert_eq!(numbers, [dead[0].number, dead[1].number]);

    let wanted = vec![numbers[0], taken[1].place.number, removed, numbers[1], from + 100];
    let read = test.queue().read_dead_letters(&queue, wanted).await.unwrap();
    let without_age = |row: &Listed| Listed { age: Duration::ZERO, ..row.clone() };
    let read: Vec<_> = read.iter().map(|row| row.as_ref().map(without_age)).collect();
    assert_eq!(read, [Some(without_age(&dead[0])), None, None, Some(without_age(&dead[1])), None]);
    assert_eq!(test.queue().read_dead_letters(&name("other"), numbers).await.unwrap(), [None, None]);
}

/// Paging through a queue returns each entry once, whether it is ready, delayed, blocked or dead-lettered.
pub async fn queue_listing_is_paginated<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    assert_eq!(test.list(ListKind::Waiting, 3).await, []);
    let mut sent: Vec<_> = (0..20).map(|key| entry(key, "a")).collect();
    sent.extend((0..5).map(|key| Entry { delay: 10 * MINUTE, ..entry(key, "a") }));
    test.push(sent.clone()).await;
    let holder = test.holder().await;
    let taken = holder.take().await;
    holder.apply(&taken[..5], wait_verdict(MINUTE)).await;
    holder.apply(&taken[5..12], dead_letter_verdict("rejected")).await;
    for limit in [1, 3, 100] {
        let waiting = test.list(ListKind::Waiting, limit).await;
        let dead = test.list(ListKind::Dead, limit).await;
        assert_eq!((waiting.len(), dead.len()), (18, 7));
        assert!(
            dead.is_sorted_by_key(|dead| dead.number)
                && waiting.iter().all(|waiting| waiting.reason.is_none())
        );
        assert!(sent.iter().all(|sent| waiting.iter().chain(&dead).any(|listed| listed.id == sent.id)));
    }
}

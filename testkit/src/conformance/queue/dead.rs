//! Dead letters, and lists.

use std::collections::BTreeMap;
use std::time::Duration;

use einmal::store::queue::{Entry, History, Which};

use super::{Desk, Harness, MINUTE, bury, entry, history, name, text, texts, wait};

/// The whole message, its reason and its history.
pub async fn a_dead_letter_keeps_all_and_frees_its_key<H: Harness>(harness: &H) {
    let desk = Desk::open(harness).await;
    let sent = ["ready", "aside", "next"].map(|text| entry(1, text));
    desk.push(sent.clone()).await;
    let holder = desk.holder().await;
    let taken = holder.take().await;
    holder.apply(&taken[..1], bury("attempts")).await;
    holder.apply(&taken[1..2], wait(Duration::ZERO)).await;
    for _ in 0..2 {
        holder.apply(&taken[1..2], bury("too_old")).await;
    }
    assert_eq!(texts(&holder.take().await), ["next"]);
    let foreign = entry(2, "foreign");
    desk.queue().bury(foreign.clone(), "attempts".to_owned(), history(2)).await.unwrap();

    let desk = desk.crash_if_durable().await;
    let dead = desk.list(Which::Dead, 10).await;
    let seen: Vec<_> =
        dead.iter().map(|dead| (dead.id, text(&dead.body), dead.reason.as_deref().unwrap())).collect();
    assert_eq!(
        seen,
        [
            (sent[0].id, "ready", "attempts"),
            (sent[1].id, "aside", "too_old"),
            (foreign.id, "foreign", "attempts")
        ]
    );
    assert!(dead.iter().all(|dead| dead.history == history(2)));
    let counts = desk.counts().await;
    assert_eq!(counts.dead, BTreeMap::from([("attempts".to_owned(), 2), ("too_old".to_owned(), 1)]));
    assert_eq!((counts.waiting, counts.bytes, counts.dead_bytes), (1, 4, 17));
}

/// Each once.
pub async fn dead_letters_are_resent_or_discarded<H: Harness>(harness: &H) {
    let desk = Desk::open(harness).await;
    let long = "b".repeat(20_000);
    desk.push(["a", &long, "c"].map(|text| entry(1, text))).await;
    let holder = desk.holder().await;
    let taken = holder.take().await;
    holder.apply(&taken, bury("rejected")).await;
    desk.advance(10 * MINUTE).await;
    desk.push([entry(1, "new")]).await;
    let numbers: Vec<_> = desk.list(Which::Dead, 10).await.iter().map(|dead| dead.number).collect();
    assert_eq!(desk.queue().resend(&name("other"), numbers.clone()).await.unwrap(), 0);
    assert_eq!(desk.queue().resend(&name("q"), vec![numbers[1], numbers[0], numbers[1]]).await.unwrap(), 2);
    assert_eq!(desk.queue().discard(&name("q"), numbers.clone()).await.unwrap(), 1);
    assert_eq!(desk.queue().resend(&name("q"), numbers).await.unwrap(), 0);
    let again = holder.take().await;
    assert_eq!(texts(&again), ["new", &long, "a"]);
    assert_eq!((again[2].id, &again[2].history), (taken[0].id, &History::default()));
    assert!(again[2].age < 5 * MINUTE);
    let counts = desk.counts().await;
    assert_eq!((counts.waiting, counts.bytes, counts.dead.len(), counts.dead_bytes), (3, 20_004, 0, 0));
}

/// With each entry once, wherever it waits.
pub async fn lists_come_in_pages<H: Harness>(harness: &H) {
    let desk = Desk::open(harness).await;
    assert_eq!(desk.list(Which::Waiting, 3).await, []);
    let mut sent: Vec<_> = (0..20).map(|key| entry(key, "a")).collect();
    sent.extend((0..5).map(|key| Entry { delay: 10 * MINUTE, ..entry(key, "a") }));
    desk.push(sent.clone()).await;
    let holder = desk.holder().await;
    let taken = holder.take().await;
    holder.apply(&taken[..5], wait(MINUTE)).await;
    holder.apply(&taken[5..12], bury("rejected")).await;
    for limit in [1, 3, 100] {
        let (waiting, dead) = (desk.list(Which::Waiting, limit).await, desk.list(Which::Dead, limit).await);
        assert_eq!((waiting.len(), dead.len()), (18, 7));
        assert!(
            dead.is_sorted_by_key(|dead| dead.number)
                && waiting.iter().all(|waiting| waiting.reason.is_none())
        );
        assert!(sent.iter().all(|sent| waiting.iter().chain(&dead).any(|listed| listed.id == sent.id)));
    }
}

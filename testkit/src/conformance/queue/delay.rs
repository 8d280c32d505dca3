//! Cases for ending an entry's delay, and for the operator's actions that build on it.

use std::sync::Arc;
use std::time::Duration;

use einmal::DedupStore;
use einmal::claim::Token;
use einmal::jobs::{Job, Jobs, Status};
use einmal::operator::{Actor, EntryChange, Operator};
use einmal::outbox::{Message, Producer};
use einmal::relay::Outgoing;
use einmal::store::queue::{DelayEnd, EndDelayRequest, Entry, ListKind};

use super::{Fixture, Harness, Holder, MINUTE, Taken, body_texts, entry, name, text, wait_verdict};

const DELAY: Duration = Duration::from_secs(1800);

fn request(number: u64, end: DelayEnd) -> EndDelayRequest {
    EndDelayRequest { queue: name("q"), number, order: entry(1, "").order, remaining: 2 * DELAY, end }
}

async fn hold<'a>(store: &'a dyn DedupStore, queue: &str) -> Holder<'a> {
    let mut holder = Holder {
        queue: store.queue().unwrap(),
        name: name(queue),
        token: Token::random(),
        shards: Vec::new(),
    };
    holder.hold().await;
    holder
}

fn payloads(taken: &[Taken]) -> Vec<String> {
    let messages = taken.iter().map(|taken| Outgoing::decode(taken.id, &taken.body).unwrap());
    messages.map(|message| text(message.payload().unwrap()).to_owned()).collect()
}

/// The change is durable, keeps the statistics right, and works with a wrong hint.
pub async fn only_a_delayed_entry_without_a_key_has_its_delay_ended<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    assert!(!test.queue().end_delay(request(1, DelayEnd::Due)).await.unwrap());
    let delayed = |text| Entry { delay: DELAY, ..entry(1, text) };
    test.push([delayed("removed"), delayed("due"), delayed("dead"), entry(1, "ready")]).await;
    test.accept_entry(delayed("accepted")).await;
    for listed in test.list(ListKind::Waiting, 10).await {
        let (end, expected) = match text(&listed.body) {
            "due" => (DelayEnd::Due, true),
            "dead" => (DelayEnd::DeadLetter("why".to_owned()), true),
            other => (DelayEnd::Remove, other == "removed"),
        };
        assert_eq!(test.queue().end_delay(request(listed.number, end)).await.unwrap(), expected);
    }
    let test = test.crash_if_durable().await;
    let counts = test.counts().await;
    assert_eq!((counts.waiting, counts.bytes, counts.dead["why"], counts.dead_bytes), (3, 16, 1, 4));
    test.queue().resend(&name("q"), vec![test.list(ListKind::Dead, 10).await[0].number]).await.unwrap();
    let holder = test.holder().await;
    assert_eq!(body_texts(&holder.take().await), ["ready", "dead", "due"]);
    test.advance(DELAY + MINUTE).await;
    assert_eq!(body_texts(&holder.take().await), ["ready", "dead", "due", "accepted"]);
}

/// A message that runs early overtakes no due message of its key, and only a certain cancellation counts as applied.
pub async fn operator_cancels_and_hurries_outbox_messages<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let store: Arc<dyn DedupStore> = Arc::new(test.store);
    let actor = Actor::new("ada", "");
    let operator = Operator::new(Arc::clone(&store));
    let producer = Producer::new(Arc::clone(&store), ["q"]).unwrap();
    for (id, minutes) in
        [("urgent", 30), ("delayed", 30), ("overdue", 1), ("second", 1), ("ready", 0), ("first", 0)]
    {
        producer
            .send(id, Message::to("q").in_order_of("k").payload(id).after(minutes * MINUTE))
            .await
            .unwrap();
    }
    let page = store.queue().unwrap().list(&name("q"), ListKind::Waiting, None, 10).await.unwrap();
    let id = |payload: &str| {
        let mut messages = page.entries.iter().filter_map(Outgoing::from_listed);
        messages.find(|message| message.payload().unwrap() == payload).unwrap().id().to_string()
    };
    harness.advance(2 * MINUTE).await;
    for payload in ["delayed", "overdue", "ready"] {
        assert_eq!(operator.cancel_entry("q", &id(payload), &actor).await.unwrap(), EntryChange::Applied);
    }
    assert_eq!(operator.run_entry_now("q", &id("urgent"), &actor).await.unwrap(), EntryChange::Applied);
    let holder = hold(&*store, "q").await;
    holder.apply(&holder.take().await[..1], wait_verdict(DELAY)).await;
    assert_eq!(holder.take().await, []);
    assert_eq!(operator.run_entry_now("q", &id("first"), &actor).await.unwrap(), EntryChange::Applied);
    assert_eq!(payloads(&holder.take().await), ["first", "second", "urgent"]);
    assert_eq!(operator.cancel_entry("q", &id("first"), &actor).await.unwrap(), EntryChange::Requested);
    harness.advance(DELAY).await;
    assert_eq!(payloads(&holder.take().await), ["second", "urgent"]);
    assert_eq!(operator.overview().await.unwrap().queues[0].dead_letters["cancelled"], 4);
}

/// Jobs that were sent through the outbox are cancelled and run early just like enqueued ones.
pub async fn operator_cancels_and_hurries_jobs<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let store: Arc<dyn DedupStore> = Arc::new(test.store);
    let actor = Actor::new("ada", "");
    let operator = Operator::new(Arc::clone(&store));
    for kind in ["sent", "enqueued"] {
        let jobs = Jobs::builder(Arc::clone(&store), kind).build().unwrap();
        let queue = jobs.name();
        let producer = Producer::new(Arc::clone(&store), [jobs.name()]).unwrap();
        for (id, delay) in [("taken", Duration::ZERO), ("delayed", DELAY), ("urgent", DELAY)] {
            let job = Job::new(id, id).after(delay);
            if kind == "sent" {
                producer.send(id, jobs.message(job).unwrap()).await.unwrap();
            } else {
                jobs.enqueue(job).await.unwrap();
            }
        }
        let mut holder = hold(&*store, queue).await;
        assert_eq!(payloads(&holder.take().await), ["taken"]);
        for id in ["taken", "delayed"] {
            assert_eq!(operator.cancel_entry(queue, id, &actor).await.unwrap(), EntryChange::Applied);
            assert_eq!(jobs.status(id).await.unwrap(), Some(Status::Cancelled));
        }
        assert_eq!(operator.run_entry_now(queue, "urgent", &actor).await.unwrap(), EntryChange::Applied);
        assert_eq!(payloads(&holder.take().await), ["urgent"]);
        let counts = holder.hold().await.counts;
        assert_eq!((counts.waiting, counts.dead_letters()), (1, 0));
    }
}

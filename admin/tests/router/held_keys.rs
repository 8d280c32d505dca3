//! Tests of the pages for ordering keys that a retry or a dead letter holds.

use std::pin::Pin;
use std::time::Duration;

use einmal::jobs::{Job, Jobs};
use einmal::operator::{Actor, Decided, Decision, EntryState, QueueEntry};
use einmal::outbox::{Message, Producer};
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Relay, Undelivered};
use einmal::{Backoff, Context, Failure};
use einmal_admin::Role;
use einmal_services::wait::until_async;

use crate::fixture::{Fixture, as_reader, confirm, get, open, post, send};

const HOUR: Duration = Duration::from_secs(3600);
const TIMEOUT: Duration = Duration::from_secs(60);

/// A destination that fails every message, and so decides what holds its key.
#[derive(Clone, Copy)]
enum Holder {
    Retry,
    DeadLetter,
}

impl Destination for Holder {
    fn policy(&self) -> DeliveryPolicy {
        DeliveryPolicy { backoff: Backoff::doubling(HOUR, HOUR), ..DeliveryPolicy::default() }
    }

    fn deliver<'a, 'b, 'call>(
        &'a self,
        _: &'b Outgoing,
    ) -> Pin<Box<dyn Future<Output = Result<(), Undelivered>> + Send + 'call>>
    where
        'a: 'call,
        'b: 'call,
    {
        Box::pin(std::future::ready(Err(match self {
            Self::Retry => Undelivered::failed("out of stock"),
            Self::DeadLetter => Undelivered::rejected("no such article"),
        })))
    }
}

/// Sends three messages with the ordering key `order-7` to `out`. Returns the first, and the two that it holds.
async fn hold_key(fixture: &Fixture, holder: Holder) -> (QueueEntry, Vec<QueueEntry>) {
    let producer = Producer::new(fixture.store.clone(), ["out"]).unwrap();
    for id in ["first", "second", "third"] {
        producer
            .send(id, Message::to("out").key("order-7").in_order_of("order-7").payload(id))
            .await
            .unwrap();
    }
    let relay = Relay::builder(fixture.store.clone()).destination("out", holder).build().unwrap();
    tokio::spawn(async move { relay.run(Default::default()).await });
    let state = match holder {
        Holder::Retry => EntryState::Scheduled,
        Holder::DeadLetter => EntryState::Holding,
    };
    let entries = async || fixture.operator.entries("out", None, None, 9).await.unwrap().entries;
    until_async("the holder", TIMEOUT, async || entries().await.iter().any(|entry| entry.state == state))
        .await;
    let (mut first, held): (Vec<_>, Vec<_>) =
        entries().await.into_iter().partition(|entry| entry.state == state);
    assert_eq!(held.len(), 2);
    (first.remove(0), held)
}

/// Returns the target of the first link with this text.
fn link(page: &str, text: &str) -> String {
    let (before, _) = page.split_once(&format!("\">{text}</a>")).unwrap();
    format!("/{}", before.rsplit('"').next().unwrap().replace("&amp;", "&"))
}

#[tokio::test]
async fn holding_dead_letter_is_redriven_or_archived_from_its_queue() {
    let fixture = Fixture::new().await;
    hold_key(&fixture, Holder::DeadLetter).await;
    let router = fixture.router();
    let page = open(&router, "/queue?queue=out&state=holding").await;
    for action in ["Redrive", "Archive"] {
        let confirmation = open(&router, &link(&page.text, &format!("{action}…"))).await;
        confirmation.assert_shows(&[&format!("{action} 1 dead letter?"), "no such article"]);
    }
}

#[tokio::test]
async fn confirmations_say_how_many_held_messages_will_run() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    let (first, held) = hold_key(&fixture, Holder::Retry).await;
    for action in ["dead-letter", "cancel"] {
        let path = |entry: &QueueEntry| format!("/{action}?queue=out&entry={}", entry.handle);
        open(&router, &path(&first)).await.assert_shows(&["2 held messages will run now"]);
        open(&router, &path(held.first().unwrap()))
            .await
            .assert_shows(&["leaves a gap in its key", &first.id]);
    }

    let fixture = Fixture::new().await;
    let router = fixture.router();
    hold_key(&fixture, Holder::DeadLetter).await;
    open(&router, "/move?action=archive&scope=out").await.assert_shows(&["2 held messages will run now"]);
    open(&router, "/move?action=archive&scope=orders").await.assert_shows(&["releases no held messages"]);
}

#[tokio::test]
async fn search_for_an_ordering_key_leads_to_its_holder_which_lists_what_it_holds() {
    for holder in [Holder::Retry, Holder::DeadLetter] {
        let fixture = Fixture::new().await;
        let router = fixture.admin().show_payloads_to(Role::Operate).router().unwrap();
        let (first, held) = hold_key(&fixture, holder).await;
        let mut expected: Vec<_> = held.iter().map(|entry| entry.id.as_str()).collect();
        expected.push("Held: 2 messages.");

        for path in ["/search?id=order-7", "/search?id=order-7&scope=out"] {
            let page = open(&router, path).await;
            page.assert_shows(&expected);
            assert!(
                !page.text.contains("never arrived") && !page.text.contains("No record"),
                "{}",
                page.text
            );
            let holder_page = page.link_after("Held by");
            assert_eq!(holder_page, format!("/message?scope=out&id={}", first.id));
            open(&router, &holder_page).await.assert_shows(&expected);
        }
        if matches!(holder, Holder::DeadLetter) {
            open(&router, "/letter?scope=out").await.assert_shows(&expected);
        }
        for other in ["/search?id=order-8", "/search?id=ORDER-7"] {
            open(&router, other).await.assert_shows(&["nothing was found that holds it"]);
        }

        let page = send(&router, as_reader(get("/search?id=order-7")), "").await;
        page.assert_shows(&["Ordering keys were not searched"]);
        assert!(!page.text.contains(&first.id));
        let redirect = send(&router, as_reader(get("/search?id=order-7&scope=out")), "").await;
        let page = send(&router, as_reader(get(&format!("/{}", redirect.header("location")))), "").await;
        page.assert_shows(&["Ordering keys were not searched"]);
    }
}

#[tokio::test]
async fn holder_shows_its_dead_letter_and_each_count_appears_once() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    let (first, _) = hold_key(&fixture, Holder::DeadLetter).await;
    let queue = open(&router, "/queue?queue=out").await;
    queue.assert_shows(&["no such article", "Show the holding dead letters"]);
    assert!(!queue.visible().contains("einmal redrive") && !queue.visible().contains("holds this key"));
    assert_eq!(queue.link_after("held by"), format!("/message?scope=out&id={}", first.id));

    open(&router, "/letters").await.assert_shows(&["Held behind them: 2 messages"]);
    open(&router, "/move?action=redrive&scope=out").await.assert_shows(&["2 held messages will run too"]);
    assert!(open(&router, "/overview?wait=1").await.after(r#"id="waiting">"#).starts_with("2<"));
}

#[tokio::test]
async fn record_keys_are_listed_only_with_the_permission_and_an_audit_entry() {
    let fixture = Fixture::new().await;
    let router = fixture.admin().show_payloads_to(Role::Operate).router().unwrap();
    hold_key(&fixture, Holder::DeadLetter).await;
    let list = open(&router, "/letters").await;
    assert!(list.visible().contains("Show record keys") && !list.text.contains("order-7"));
    assert_eq!(send(&router, as_reader(post("/record-keys")), "").await.status, 403);
    send(&router, post("/record-keys"), "").await.assert_shows(&["Record key order-7"]);
    assert_eq!(fixture.operator.audit(1).await.unwrap()[0].what, "record keys of 3 dead letters");
}

/// Runs the jobs `first`, `second` and `third` of one key. `first` fails only once, and `second` always.
async fn hold_jobs(fixture: &Fixture) {
    let jobs = Jobs::builder(fixture.store.clone(), "mail").build().unwrap();
    for id in ["first", "second", "third"] {
        jobs.enqueue(Job::new(id, id).ordering_key("ada")).await.unwrap();
    }
    let has_failed = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let handler = move |context: Context| {
        let is_repaired = has_failed.swap(true, std::sync::atomic::Ordering::SeqCst);
        let succeeds = is_repaired && context.key().id().as_str() == "first";
        std::future::ready(if succeeds { Ok(()) } else { Err(Failure::reject("no such address")) })
    };
    let worker = jobs.worker().handle(handler).unwrap();
    tokio::spawn(async move { worker.run(Default::default()).await });
    until_holder_is(fixture, "first").await;
}

async fn until_holder_is(fixture: &Fixture, id: &str) {
    until_async("the holder", TIMEOUT, async || {
        let page = fixture.operator.entries("jobs:mail", Some(EntryState::Holding), None, 9).await.unwrap();
        page.entries.iter().any(|entry| entry.id == id)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn release_of_a_held_message_is_refused_with_the_name_of_its_holder() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    hold_jobs(&fixture).await;
    let message = open(&router, "/message?scope=jobs:mail&id=second").await;
    message.assert_shows(&["need no other delivery", "This is not possible: it is held by \"first\""]);
    let refusal = send(&router, get("/decide?scope=jobs:mail&id=second&action=release"), "").await;
    assert_eq!(refusal.status, 409);
    refusal.assert_shows(&["it is held by \"first\""]);

    let entry = fixture.operator.entry("jobs:mail", "second").await.unwrap().unwrap();
    let decided =
        fixture.operator.decide(&entry.key.unwrap(), Decision::Release, &Actor::new("ada", "")).await;
    assert!(matches!(decided.unwrap(), Decided::Refused(reason) if reason.contains("held")));

    let list = open(&router, "/keys?state=released&scope=jobs:mail").await;
    assert!(list.visible().contains("held by first") && !list.visible().contains("may run again"));
}

#[tokio::test(start_paused = true)]
async fn result_of_a_redrive_links_to_the_held_messages_that_have_failed_or_still_wait() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    hold_jobs(&fixture).await;
    confirm(&router, "/move?action=redrive&scope=jobs:mail", "").await;
    until_holder_is(&fixture, "second").await;
    until_async("the end of the redrive", TIMEOUT, async || {
        fixture.operator.redrives().await.unwrap()[0].state.has_ended()
    })
    .await;
    let overview = open(&router, "/overview?wait=1").await;
    overview.assert_shows(&["1 of 1 message completed", "since then: 1", "Still waiting in its queue: 1"]);
    assert!(overview.text.contains(r#"class="notice warn" data-alert="redrive""#), "{}", overview.text);
    open(&router, &overview.link_after(r#"id="failed-since""#)).await.assert_shows(&["second"]);
}

#[tokio::test]
async fn second_redrive_mentions_the_pending_one() {
    let router = Fixture::new().await.router();
    open(&router, "/move?action=redrive").await.assert_shows(&["started by test, has not ended"]);
}

#[tokio::test]
async fn invalid_cursor_is_the_fault_of_the_request() {
    let router = Fixture::new().await.router();
    assert_eq!(send(&router, get("/keys?after=____"), "").await.status, 400);
}

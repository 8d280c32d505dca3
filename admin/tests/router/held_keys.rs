//! Tests of the pages for ordering keys that a retry or a dead letter holds.

use std::pin::Pin;
use std::time::Duration;

use einmal::Backoff;
use einmal::operator::{EntryState, QueueEntry};
use einmal::outbox::{Message, Producer};
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Relay, Undelivered};
use einmal_admin::Role;
use einmal_services::wait::until_async;

use crate::fixture::{Fixture, as_reader, get, open, send};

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
        open(&router, &path(held.first().unwrap())).await.assert_shows(&["releases no held messages"]);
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
            assert!(!page.text.contains("never arrived"), "{}", page.text);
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
    }
}

//! Tests of the pages for one waiting message: finding it, its payload, and cancelling it. Tokio's clock is simulated.

use std::pin::Pin;
use std::time::Duration;

use axum::Router;
use einmal::Backoff;
use einmal::jobs::{Job, Jobs};
use einmal::operator::{Actor, QueueEntry};
use einmal::outbox::{Message, Producer};
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Relay, Undelivered};
use einmal_admin::Role;
use einmal_services::wait::until_async;

use crate::fixture::{Fixture, Reply, SECRET, as_reader, confirm, get, open, post, send, with_header};

const HOUR: Duration = Duration::from_secs(3600);
const TIMEOUT: Duration = Duration::from_secs(60);

struct Refusing;

impl Destination for Refusing {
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
        Box::pin(std::future::ready(Err(Undelivered::failed("out of stock"))))
    }
}

/// Returns a message that the destination `out` has refused, and the message that it holds.
async fn refused_messages(fixture: &Fixture) -> [QueueEntry; 2] {
    let producer = Producer::new(fixture.store.clone(), ["out"]).unwrap();
    for id in ["first", "held"] {
        let message =
            Message::to("out").in_order_of("a").header("card", SECRET).payload(format!("{id} {SECRET}"));
        producer.send(id, message).await.unwrap();
    }
    let relay = Relay::builder(fixture.store.clone()).destination("out", Refusing).build().unwrap();
    tokio::spawn(async move { relay.run(Default::default()).await });
    let entries = async || fixture.operator.entries("out", None, None, 9).await.unwrap().entries;
    until_async("the refusal", TIMEOUT, async || entries().await.iter().any(|entry| entry.held_by.is_some()))
        .await;
    entries().await.try_into().unwrap()
}

/// Searches for `id`, and follows the redirect to its only match.
async fn search(router: &Router, id: &str) -> Reply {
    let reply = send(router, get(&format!("/search?id={id}")), "").await;
    if reply.status == 200 { reply } else { open(router, &format!("/{}", reply.header("location"))).await }
}

#[tokio::test]
async fn search_finds_an_outbox_message_and_its_dead_letter() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    let [first, held] = refused_messages(&fixture).await;
    search(&router, &held.id).await.assert_shows(&["outbox message for out", "held by", &first.id]);
    let page = search(&router, &first.id).await;
    page.assert_shows(&["outbox message for out", "out of stock", "scheduled", "Run now…"]);

    confirm(&router, &format!("/cancel?queue=out&entry={}", first.handle), "").await;
    let page = search(&router, &first.id).await;
    page.assert_shows(&[&format!("dead letter {}", &first.id[..8]), "out of stock"]);
    assert!(!page.visible().contains("never delivered") && !page.text.contains(r#"id="stored""#));
}

#[tokio::test]
async fn payload_of_a_waiting_message_needs_permission_and_an_audit_entry() {
    let fixture = Fixture::new().await;
    let router = fixture.admin().show_payloads_to(Role::Operate).router().unwrap();
    let [first, held] = refused_messages(&fixture).await;
    let jobs = Jobs::builder(fixture.store.clone(), "emails").build().unwrap();
    jobs.enqueue(Job::new("welcome", format!("job {SECRET}"))).await.unwrap();
    for (id, queue, name) in
        [(&*first.id, "out", "first"), (&held.id, "out", "held"), ("welcome", "jobs:emails", "job")]
    {
        let page = search(&router, id).await;
        assert!(!page.text.contains(SECRET));
        assert!(!open(&router, &format!("/queue?queue={queue}")).await.text.contains(SECRET));
        let (_, query) = page.after(r#"action="look"#).split_once('?').unwrap();
        let query = query.split(['#', '"']).next().unwrap().replace("&amp;", "&");
        for action in ["look", "download"] {
            let path = &format!("/{action}?{query}");
            let before = fixture.state().await;
            let cross_site = with_header(post(path), "sec-fetch-site", "cross-site");
            for (request, status) in [(get(path), 405), (as_reader(post(path)), 403), (cross_site, 403)] {
                assert_eq!(send(&router, request, "").await.status, status);
            }
            assert_eq!(send(&fixture.router(), post(path), "").await.status, 403);
            assert_eq!(fixture.state().await, before);

            let reply = send(&router, post(path), "").await;
            let payload = format!("{name} {SECRET}");
            assert!(if action == "look" { reply.text.contains(&payload) } else { reply.text == payload });
            let entry = fixture.operator.audit(1).await.unwrap().pop().unwrap();
            assert!(entry.action == action && entry.what.contains(id), "{entry:?}");

            fixture.faults.settles_down(true);
            let reply = send(&router, post(path), "").await;
            assert!(reply.status == 503 && !reply.text.contains(SECRET), "{}", reply.status);
            fixture.faults.settles_down(false);
        }
    }
    assert!(!open(&router, "/audit").await.text.contains(SECRET));
    assert_eq!(send(&router, post("/look?queue=out&entry=unknown"), "").await.status, 404);
}

#[tokio::test(start_paused = true)]
async fn cancelling_the_only_copy_offers_dead_letter_and_is_not_called_a_dead_letter() {
    // A receiver in accept mode and an MQTT worker store their messages as jobs, with these prefixes.
    for prefix in ["webhook:", "mqtt:"] {
        let fixture = Fixture::new().await;
        let router = fixture.router();
        let jobs = Jobs::builder(fixture.store.clone(), "shop").prefix(prefix).build().unwrap();
        jobs.enqueue_all(["kept", "destroyed"].map(|id| Job::new(id, ""))).await.unwrap();
        let cancel = |id| format!("/cancel?queue={}&entry={id}", jobs.name());

        let page = open(&router, &cancel("kept")).await;
        page.assert_shows(&["only copy", "destroys it", "dead-letter it instead"]);
        confirm(&router, &page.link_after(r#"id="dead-letter-instead""#), "").await;
        assert!(fixture.operator.entry(jobs.name(), "kept").await.unwrap().unwrap().dead_letter_pending);

        confirm(&router, &cancel("destroyed"), "").await;
        assert_eq!(fixture.operator.entry(jobs.name(), "destroyed").await.unwrap(), None);
        let page = search(&router, "destroyed").await;
        page.assert_shows(&["was cancelled", "no copy"]);
        let visible = page.visible();
        for claim in ["is a dead letter", "its dead letter", "Its dead letter", "einmal collect"] {
            assert!(!visible.contains(claim), "{claim:?} is in: {visible}");
        }
    }
}

#[tokio::test]
async fn destination_is_not_called_paused_and_its_groups_are_not_dead_lettered() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    refused_messages(&fixture).await;
    let _ =
        fixture.operator.pause(&einmal::Scope::new("out").unwrap(), &Actor::new("ada", "")).await.unwrap();
    let queues = open(&router, "/queues").await.visible();
    assert!(queues.contains("active") && !queues.contains("paused"), "{queues}");

    let page = open(&router, "/queue?queue=out").await;
    assert!(page.text.contains("retry-group") && !page.text.contains("dead-letter-group"));
    let group = fixture.operator.retries("out").await.unwrap().groups.remove(0).id;
    let before = fixture.state().await;
    let path = format!("/dead-letter-group?queue=out&group={group}");
    for request in [get(&path), post(&path)] {
        assert_eq!(send(&router, request, "why=test").await.status, 400);
    }
    assert_eq!(fixture.state().await, before);
}

#[tokio::test]
async fn overview_counts_the_retries_of_each_error_and_what_they_hold() {
    let fixture = Fixture::new().await;
    refused_messages(&fixture).await;
    let page = open(&fixture.router(), "/overview?wait=1").await;
    let (card, _) = page.after(r#"id="retry-errors""#).split_once("</section>").unwrap();
    assert!(card.contains("out of stock") && card.contains("queue?queue=out&amp;group="), "{card}");
    for column in ["Messages", "Held"] {
        assert!(card.contains(&format!(r#"data-label="{column}" class="number"><div>1<"#)), "{card}");
    }
}

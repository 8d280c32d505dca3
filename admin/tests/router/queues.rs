//! Tests of the queue pages: states, paging, cancel and run-now.

use std::pin::Pin;
use std::time::Duration;

use axum::Router;
use einmal::jobs::{Job, Jobs};
use einmal::operator::{Actor, Operator, Reading};
use einmal::outbox::{Message, Producer};
use einmal::relay::{Destination, Outgoing, Relay, Undelivered};
use einmal::{Context, Delivery, Failure, MemoryStore, Position, Scope};
use einmal_admin::Admin;

use crate::fixture::{Fixture, NAME, READ_ONLY_TOKEN, TOKEN, as_reader, confirm, follow, get, post, send};

const QUEUE: &str = "/queue?queue=jobs%3Aemails";
const DAY: Duration = Duration::from_secs(86_400);

async fn setup(all: impl IntoIterator<Item = Job>) -> (Router, Jobs) {
    let store = MemoryStore::default();
    let jobs = Jobs::builder(store.clone(), "emails").build().unwrap();
    jobs.enqueue_all(all).await.unwrap();
    (
        Admin::new(Operator::new(store), NAME)
            .token(TOKEN)
            .read_only_token(READ_ONLY_TOKEN)
            .router()
            .unwrap(),
        jobs,
    )
}

/// Returns the target of the first link with this text.
fn link(page: &str, text: &str) -> Option<String> {
    let (before, _) = page.split_once(&format!("\">{text}</a>"))?;
    Some(format!("/{}", before.rsplit('"').next()?.replace("&amp;", "&")))
}

#[tokio::test]
async fn queue_is_paginated_and_filtered_by_state() {
    let waiting = (0..120).map(|id| Job::new(format!("<i>{id}"), ""));
    let (router, _) = setup(waiting.chain([Job::new("<i>later", "").after(DAY)])).await;
    assert!(send(&router, get("/queues"), "").await.text.contains(QUEUE.trim_start_matches('/')));
    for (state, expected) in [("", 121), ("waiting", 120), ("scheduled", 1), ("running", 0)] {
        let (mut next, mut found) = (Some(format!("{QUEUE}&state={state}")), 0);
        while let Some(path) = next {
            let page = send(&router, get(&path), "").await.text;
            found += page.matches("&lt;i&gt;").count();
            next = link(&page, "Next page");
        }
        assert_eq!(found, expected, "{state}");
    }
    for path in ["/queue", "/cancel", &format!("{QUEUE}&state=x"), &format!("{QUEUE}&after=!")] {
        assert_eq!(send(&router, get(path), "").await.status, 400, "{path}");
    }
}

#[tokio::test]
async fn cancelled_job_never_runs_and_scheduled_job_runs_now() {
    let (router, jobs) = setup([Job::new("unwanted", ""), Job::new("urgent", "").after(DAY)]).await;
    for (state, button) in [("waiting", "Cancel…"), ("scheduled", "Run now…")] {
        let list = format!("{QUEUE}&state={state}");
        let path = link(&send(&router, get(&list), "").await.text, button).unwrap();
        assert_eq!(link(&send(&router, as_reader(get(&list)), "").await.text, button), None);
        for request in [get(&path), post(&path)] {
            assert_eq!(send(&router, as_reader(request), "").await.status, 403);
        }
        let done = confirm(&router, &path, "").await;
        let page = follow(&router, &done).await.text;
        assert!(page.contains(r#"id="notice""#) && page.contains("No messages."), "{page}");
    }

    let (sender, runs) = std::sync::mpsc::channel();
    let handler = move |context: Context| {
        std::future::ready(sender.send(context.key().id().as_str().to_owned()).map_err(Failure::retry))
    };
    let worker = jobs.worker().handle(handler).unwrap();
    tokio::spawn(async move { worker.run(Default::default()).await });
    jobs.wait("urgent", Duration::from_secs(120)).await.unwrap();
    assert_eq!(runs.try_iter().collect::<Vec<_>>(), ["urgent"]);
    assert_eq!(send(&router, post("/cancel?queue=jobs:emails&entry=urgent"), "").await.status, 404);
}

/// Confirms the action behind the first such button on the page `list`, and returns the page that follows.
async fn click(router: &Router, list: &str, button: &str) -> String {
    let path = link(&send(router, get(list), "").await.text, button).unwrap();
    let done = confirm(router, &path, "").await;
    follow(router, &done).await.text
}

#[tokio::test]
async fn delayed_outbox_messages_and_jobs_are_cancelled_and_run_now() {
    let fixture = Fixture::new().await;
    let (router, jobs) = (fixture.router(), Jobs::builder(fixture.store.clone(), "emails").build().unwrap());
    let producer = Producer::new(fixture.store.clone(), ["out", jobs.name()]).unwrap();
    for id in ["a", "b"] {
        producer.send(id, Message::to("out").after(DAY)).await.unwrap();
        producer.send(id, jobs.message(Job::new(id, "").after(DAY)).unwrap()).await.unwrap();
    }
    for list in ["/queue?queue=out", QUEUE] {
        assert!(click(&router, list, "Cancel…").await.contains("The message is cancelled."));
        let page = click(&router, list, "Run now…").await;
        assert_eq!((page.matches("Cancel…").count(), link(&page, "Run now…")), (1, None), "{page}");
    }
}

struct Unresponsive;

impl Destination for Unresponsive {
    fn deliver<'a, 'b, 'call>(
        &'a self,
        _: &'b Outgoing,
    ) -> Pin<Box<dyn Future<Output = Result<(), Undelivered>> + Send + 'call>>
    where
        'a: 'call,
        'b: 'call,
    {
        Box::pin(std::future::pending())
    }
}

#[tokio::test(start_paused = true)]
async fn message_in_flight_is_shown_as_running_and_may_arrive_after_its_cancellation() {
    let fixture = Fixture::new().await;
    Producer::new(fixture.store.clone(), ["out"]).unwrap().send("a", Message::to("out")).await.unwrap();
    let relay = Relay::builder(fixture.store.clone()).destination("out", Unresponsive).build().unwrap();
    tokio::spawn(async move { relay.run(Default::default()).await });
    tokio::time::sleep(Duration::from_secs(1)).await;
    let page = click(&fixture.router(), "/queue?queue=out&state=running", "Cancel…").await;
    assert!(page.contains("may still arrive"), "{page}");
}

#[tokio::test]
async fn queue_with_a_hashed_name_belongs_to_its_scope() {
    let operator = Operator::new(MemoryStore::default());
    let [own, other] = ['a', 'b'].map(|last| Scope::new(format!("{}{last}", "s".repeat(254))).unwrap());
    let headers = [
        ("einmal-scope", own.as_str()),
        ("einmal-id", "a"),
        ("einmal-letter-id", "a"),
        ("einmal-reason", "attempts"),
    ];
    let headers = headers.into_iter().map(|(name, value)| (name.into(), Some(value.to_owned().into())));
    let dead_letter = Delivery::new(Position::in_log("dead", 0, 0), None).with_headers(headers.collect());
    operator.collect(&[dead_letter], None, Reading::Moves).await.unwrap();
    let queue = operator.overview().await.unwrap().queues.remove(0);
    assert!(!queue.name.ends_with(own.as_str()) && queue.belongs_to(&own) && !queue.belongs_to(&other));
}

#[tokio::test(start_paused = true)]
async fn paused_job_queue_is_called_paused_whatever_its_prefix() {
    for prefix in ["jobs:", "staging"] {
        let fixture = Fixture::new().await;
        let jobs = Jobs::builder(fixture.store.clone(), "emails").prefix(prefix).build().unwrap();
        fixture.operator.pause(&Scope::new(jobs.name()).unwrap(), &Actor::new("ada", "")).await.unwrap();
        jobs.enqueue(Job::new("welcome", "")).await.unwrap();
        let page = send(&fixture.router(), get("/queues"), "").await;
        page.assert_shows(&[&format!("{}paused", jobs.name())]);
        let overview = send(&fixture.router(), get("/overview"), "").await.visible();
        assert!(!overview.contains("no worker or relay"), "{overview}");
    }
}

#[tokio::test]
async fn queue_of_a_consumer_is_found_by_its_scope() {
    let reply = send(&Fixture::new().await.router(), get("/queue?queue=orders"), "").await;
    assert_eq!(reply.header("location"), "queue?queue=consumer%3Aorders");
}

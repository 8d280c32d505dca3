//! Tests of the overview: its response time, charts and alerts, and pausing a scope. Tokio's clock is simulated.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use einmal::__private::Deployment;
use einmal::jobs::{Job, Jobs};
use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal::worker::{CircuitBreaker, Worker, WorkerConfig};
use einmal::{Context, Failure, Idempotent, MemoryStore, Scope, Settings, Timestamp};
use einmal_admin::Admin;
use einmal_services::wait::until_async;
use einmal_testkit::{ManualClock, manual_source};

use crate::fixture::{Fixture, NAME, TOKEN, as_reader, confirm, get, post, send};

fn router(operator: Operator) -> Router {
    Admin::new(operator, NAME).token(TOKEN).router().unwrap()
}

#[tokio::test(start_paused = true)]
async fn overview_responds_within_a_second_without_worker_reports() {
    let router = Fixture::new().await.router();
    let page =
        tokio::time::timeout(Duration::from_secs(1), send(&router, get("/overview"), "")).await.unwrap();
    assert!(page.text.contains("2 messages failed.") && page.text.contains("Loading…"), "{}", page.text);
}

#[tokio::test(start_paused = true)]
async fn charts_show_when_each_error_began_and_new_errors_come_first() {
    let (fixture, clock) = (Fixture::new().await, ManualClock::new());
    let at = |hour: u64, minute: u64| ((20_000 * 24 + hour) * 60 + minute) * 60_000_000;
    let (old, new) = ("HTTP 402", "<i>HTTP 503");
    let all = [vec![(old, at(1, 20)); 4], vec![(new, at(2, 40)); 2], vec![(new, at(3, 0))]].concat();
    for (id, (error, at)) in all.into_iter().enumerate() {
        let fields = [("einmal-detail", error), ("einmal-last-at", &at.to_string())];
        fixture.add_dead_letter(&id.to_string(), "rejected", &fields).await;
    }
    clock.set_wall(Timestamp::from_micros(at(3, 0)));
    let router = router(fixture.operator.with_clock(Arc::new(clock)));

    let hour = send(&router, get("/overview"), "").await.text;
    assert!(hour.contains("from 02:40 to 03:00 UTC, with a peak of 2 per minute at 02:40"), "{hour}");
    assert!(hour.find("HTTP 503").unwrap() < hour.find("HTTP 402").unwrap());
    assert_eq!(hour.matches("<rect").count(), 2);
    assert!(!hour.contains("<i>") && !hour.contains("style="));

    let day = send(&router, get("/overview?period=day"), "").await.text;
    assert!(day.contains("01:15 UTC: 4<") && day.contains("02:30 UTC: 2<"), "{day}");
}

#[tokio::test(start_paused = true)]
async fn paused_scope_is_shown_without_workers_and_only_operators_resume_it() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    for (path, is_paused) in [("/pause?scope=orders", true), ("/resume?scope=orders", false)] {
        let before = fixture.state().await;
        assert_eq!(send(&router, get(path), "").await.status, 200);
        for request in [get(path), post(path)] {
            assert_eq!(send(&router, as_reader(request), "").await.status, 403);
        }
        assert_eq!(fixture.state().await, before);

        assert_eq!(confirm(&router, path, "").await.status, 303);
        let page = send(&router, get("/overview"), "").await.text;
        for text in ["Its redrive runs when you resume it.", "it is fixed", "resume?scope=orders"] {
            assert_eq!(page.contains(text), is_paused, "{text}");
        }
        assert!(!send(&router, as_reader(get("/overview")), "").await.text.contains("resume?"));
    }
}

#[tokio::test(start_paused = true)]
async fn routes_show_their_error_and_that_they_ignore_a_pause() {
    let (store, scope) = (MemoryStore::default(), Scope::new("http:").unwrap());
    let routes = einmal::Idempotent::without_handler(store.clone(), einmal::Settings::new(scope)).unwrap();
    let (endpoint, router) = (einmal::__private::monitor_routes(&routes, None), router(Operator::new(store)));
    (0..3).for_each(|_| endpoint.record_failure(&crate::fixture::key("a"), "<i>the bank is down"));
    let path = "/pause?scope=http:";
    assert!(
        send(&router, get(path), "").await.text.contains("Handlers keep running in its idempotent routes")
    );
    assert_eq!(confirm(&router, path, "").await.status, 303);
    let page = send(&router, get("/overview?wait=1"), "").await.text;
    assert!(page.contains("is only partly paused") && page.contains("&lt;i&gt;the bank is down"), "{page}");
}

#[tokio::test(start_paused = true)]
async fn stopped_consumer_keeps_its_row_and_raises_an_alert() {
    let store = MemoryStore::default();
    let settings = Settings::new(Scope::new("ledger").unwrap()).store_dead_letters();
    let consumer = Idempotent::new(store.clone(), |_: Context| async { Ok::<_, Failure>(()) }, settings);
    let worker = Worker::new(&consumer.unwrap(), WorkerConfig::default()).unwrap();
    let (_broker, source) = manual_source();
    let find_hazard = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        Deployment::new(&worker).stop("<i>reset the offsets".to_owned(), true);
    };
    tokio::join!(worker.run(source, Default::default()), find_hazard).0.unwrap_err();

    let page = send(&router(Operator::new(store)), get("/overview?wait=1"), "").await.text;
    let alert = page.split(r#"data-alert="stopped""#).nth(1).and_then(|rest| rest.split("</p>").next());
    assert!(alert.is_some_and(|alert| alert.contains("&lt;i&gt;reset the offsets")), "{page}");
    assert!(page.contains(">stopped</span>") && !page.contains("HTTP endpoints"), "{page}");
}

#[tokio::test(start_paused = true)]
async fn unattended_queue_and_open_breaker_raise_alerts() {
    let store = MemoryStore::default();
    let (router, jobs) =
        (router(Operator::new(store.clone())), Jobs::builder(store, "emails").build().unwrap());
    assert!(!send(&router, get("/overview"), "").await.text.contains("data-alert"));
    jobs.enqueue_all((0..10).map(|id| Job::new(id.to_string(), ""))).await.unwrap();
    assert!(send(&router, get("/overview"), "").await.text.contains("1 queue that no worker or relay reads"));

    let handler = |_: Context| async { Err::<(), _>(Failure::retry("<i>connection refused")) };
    let worker = jobs.worker().circuit_breaker(CircuitBreaker::default()).handle(handler).unwrap();
    tokio::spawn(async move { worker.run(Default::default()).await });
    tokio::time::sleep(Duration::from_secs(1)).await;
    let page = send(&router, get("/overview?wait=1"), "").await.text;
    let alert = page.split(r#"data-alert="breaker""#).nth(1).and_then(|rest| rest.split("</p>").next());
    assert!(alert.is_some_and(|alert| alert.contains("&lt;i&gt;connection refused")), "{page}");
    assert!(!page.contains("<i>") && !page.contains("no worker or relay"));
}

#[tokio::test(start_paused = true)]
async fn finished_redrive_warns_if_its_dead_letters_were_gone() {
    for is_archived in [false, true] {
        let (store, actor) = (MemoryStore::default(), Actor::new("ada", ""));
        let (operator, jobs) =
            (Operator::new(store.clone()), Jobs::builder(store, "emails").build().unwrap());
        let is_fixed = AtomicBool::new(false);
        let handler = move |_: Context| {
            std::future::ready(
                is_fixed.swap(true, Ordering::SeqCst).then_some(()).ok_or_else(|| Failure::reject("bug")),
            )
        };
        let worker = jobs.worker().handle(handler).unwrap();
        jobs.enqueue(Job::new("a", "")).await.unwrap();
        tokio::spawn(async move { worker.run(Default::default()).await });
        tokio::time::sleep(Duration::from_secs(2)).await;
        let selection = operator.select(&Filter::default()).await.unwrap();
        if is_archived {
            operator.archive(&selection, &actor).await.unwrap();
        }
        operator.redrive(&selection, &RedriveOptions::default(), &actor).await.unwrap();
        tokio::time::sleep(Duration::from_secs(10)).await;

        let page = send(&router(operator), get("/overview"), "").await.text;
        let (before, after) = page.split_once("The last redrive finished.").unwrap();
        assert_eq!(after.contains("1 had already been redriven, archived or deleted."), is_archived);
        let classes = before.rsplit_once("class=").unwrap().1;
        assert!(classes.contains(if is_archived { "warn" } else { "good" }), "{classes}");
    }
}

#[tokio::test(start_paused = true)]
async fn messages_in_flight_are_explained_only_during_a_pause() {
    for (job_count, is_paused, is_explained) in [(1, true, true), (1, false, false), (0, true, false)] {
        let store = MemoryStore::default();
        let (operator, jobs) =
            (Operator::new(store.clone()), Jobs::builder(store, "emails").build().unwrap());
        let worker =
            jobs.worker().handle(|_: Context| std::future::pending::<Result<(), Failure>>()).unwrap();
        jobs.enqueue_all((0..job_count).map(|id| Job::new(id.to_string(), ""))).await.unwrap();
        tokio::spawn(async move { worker.run(Default::default()).await });
        tokio::time::sleep(Duration::from_secs(1)).await;
        if is_paused {
            operator.pause(&Scope::new("jobs:emails").unwrap(), &Actor::new("ada", "")).await.unwrap();
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
        let page = send(&router(operator), get("/overview?wait=1"), "").await.text;
        assert_eq!(page.contains("Messages in flight wait"), is_explained, "{page}");
    }
}

#[tokio::test(start_paused = true)]
async fn overview_says_that_no_worker_is_running_while_only_routes_run() {
    let store = MemoryStore::default();
    let settings = einmal::Settings::new(Scope::new("http:").unwrap());
    let routes = einmal::Idempotent::without_handler(store.clone(), settings).unwrap();
    let endpoint = einmal::__private::monitor_routes(&routes, None);
    (0..3).for_each(|_| endpoint.record_failure(&crate::fixture::key("a"), "the bank is down"));
    let page = send(&router(Operator::new(store)), get("/overview?wait=1"), "").await;
    page.assert_shows(&["the bank is down", "No worker is running. A redrive waits"]);
}

#[tokio::test(start_paused = true)]
async fn redrive_in_which_everything_failed_has_a_red_badge() {
    let store = MemoryStore::default();
    let operator = Operator::new(store.clone());
    let jobs = Jobs::builder(store, "emails").build().unwrap();
    let worker = jobs.worker().handle(|_: Context| async { Err::<(), _>(Failure::reject("bug")) }).unwrap();
    jobs.enqueue(Job::new("a", "")).await.unwrap();
    tokio::spawn(async move { worker.run(Default::default()).await });
    let timeout = Duration::from_secs(60);
    let select = async || operator.select(&Filter::default()).await.unwrap();
    until_async("the dead letter", timeout, async || !select().await.is_empty()).await;
    operator.redrive(&select().await, &RedriveOptions::default(), &Actor::new("ada", "")).await.unwrap();
    let has_ended = async || operator.redrives().await.unwrap().iter().any(|one| one.state.has_ended());
    until_async("the redrive", timeout, has_ended).await;

    let page = send(&router(operator.clone()), get("/overview"), "").await;
    assert!(page.after(r#"id="finished""#).contains(r#""badge bad">failed<"#), "{}", page.text);
}

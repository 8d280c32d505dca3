//! Tests that the pages say what is true to someone on call, and always offer a way to continue.

use std::time::Duration;

use axum::Router;
use einmal::jobs::{Job, Jobs};
use einmal::operator::{Actor, Decided, Decision};
use einmal::{Backoff, Context, Failure, Policy};
use einmal_services::wait::until_async;

use crate::fixture::{Fixture, confirm, get, open, post, send};

const DAY: Duration = Duration::from_secs(86_400);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a fixture whose queue `jobs:invoices` has this job, and no worker.
async fn with_job(job: Job) -> Fixture {
    let fixture = Fixture::new().await;
    Jobs::builder(fixture.store.clone(), "invoices").build().unwrap().enqueue(job).await.unwrap();
    fixture
}

#[tokio::test]
async fn audit_log_names_the_action_and_labels_the_previous_state() {
    let router = Fixture::new().await.router();
    confirm(&router, "/decide?scope=orders&id=done&action=force", "").await;
    confirm(&router, "/decide?scope=orders&id=done&action=fail", "").await;
    open(&router, "/audit").await.assert_shows(&[
        "let the message run again; previous state: completed",
        "mark the message as failed; previous state: waiting to run",
    ]);
}

#[tokio::test]
async fn cancelled_job_is_shown_as_cancelled() {
    let router = with_job(Job::new("later", "").after(DAY)).await.router();
    confirm(&router, "/cancel?queue=jobs:invoices&entry=later", "").await;
    for (path, start) in
        [("/message?scope=jobs:invoices&id=later", "<h1>"), ("/keys?state=failed", "<tbody>")]
    {
        let page = open(&router, path).await;
        let html = page.after(start);
        assert!(html.contains(">cancelled</span>"), "{html}");
        assert!(!html.contains(">failed</span>") && !html.contains("Rejected"), "{html}");
    }
}

#[tokio::test]
async fn release_of_a_delayed_job_is_refused_because_it_would_not_run() {
    let fixture = with_job(Job::new("later", "").after(DAY)).await;
    let refusal =
        send(&fixture.router(), get("/decide?scope=jobs:invoices&id=later&action=release"), "").await;
    refusal.assert_shows(&["Nothing was changed: it has not run yet"]);
    let key = fixture.operator.entry("jobs:invoices", "later").await.unwrap().unwrap().key.unwrap();
    let decided = fixture.operator.decide(&key, Decision::Release, &Actor::new("ada", "")).await.unwrap();
    assert!(matches!(decided, Decided::Refused(_)), "{decided:?}");
}

#[tokio::test(start_paused = true)]
async fn run_now_in_a_paused_queue_says_that_nothing_runs() {
    let router = with_job(Job::new("later", "").after(DAY)).await.router();
    for (action, is_paused) in [("pause", true), ("resume", false)] {
        let path = format!("/{action}?scope=jobs:invoices");
        assert_eq!(confirm(&router, &path, "").await.status, 303);
        for path in ["/run-now?queue=jobs:invoices&entry=later", "/queue?queue=jobs:invoices"] {
            let text = open(&router, path).await.visible();
            assert_eq!(text.contains("Nothing in this queue runs"), is_paused, "{text}");
        }
    }
}

/// Returns a fixture whose job `stuck` has failed, and waits long for its retry.
async fn with_retrying_job() -> Fixture {
    let clock = einmal_test_support::clock::SkippingClock::default();
    let store = einmal::MemoryStore::new(einmal::MemoryConfig::default(), clock.shared());
    let operator = einmal::operator::Operator::new(store.clone()).with_clock(clock.shared());
    let jobs = Jobs::builder(store.clone(), "invoices").clock(clock.shared()).build().unwrap();
    jobs.enqueue(Job::new("stuck", "")).await.unwrap();
    let fixture = Fixture { store, operator, ..Fixture::new().await };
    let handler = |_: Context| async { Err::<(), _>(Failure::retry("the bank is down")) };
    let backoff = Backoff::doubling(DAY / 24, DAY / 24);
    let worker =
        jobs.worker().policy(Policy::builder().backoff(backoff).build().unwrap()).handle(handler).unwrap();
    tokio::spawn(async move { worker.run(Default::default()).await });
    let has_failed = async || !fixture.operator.retries("jobs:invoices").await.unwrap().groups.is_empty();
    until_async("the failure", TIMEOUT, has_failed).await;
    fixture
}

#[tokio::test(start_paused = true)]
async fn paused_scope_keeps_its_error_with_the_time_of_the_pause() {
    let router = with_retrying_job().await.router();
    confirm(&router, "/pause?scope=jobs:invoices", "").await;
    // A wait becomes a health issue after 20 seconds of the simulated clock.
    tokio::time::sleep(Duration::from_secs(45)).await;
    let page = open(&router, "/overview?wait=1").await.visible();
    let (text, _) = page.split_once("Show each worker").unwrap();
    assert!(text.contains("before the pause at "), "{text}");
    assert!(text.matches("1 retrying").count() == 1 && !text.contains("einmal queue"), "{text}");
    assert!(text.contains("Z, the most common error was: the bank is down"), "{text}");
}

#[tokio::test]
async fn filters_are_trimmed_and_find_a_job_queue_by_its_own_name() {
    let fixture = with_job(Job::new("later", "").after(DAY)).await;
    fixture.add_dead_letter("job", "rejected", &[("einmal-scope", "jobs:invoices")]).await;
    fixture.complete("spaced ").await;
    let router = fixture.router();
    for query in ["scope=invoices", "scope=invoices+", "scope=+jobs:invoices", "reason=rejected+", "id=job+"]
    {
        let page = open(&router, &format!("/letters?{query}")).await;
        assert!(page.text.contains(r#"id="total">1<"#), "{query}");
    }
    for (query, location) in [
        ("id=done+", "search?id=done"),
        ("id=spaced+", "message?scope=orders&id=spaced+"),
        ("id=later&scope=invoices+", "message?scope=jobs%3Ainvoices&id=later"),
    ] {
        assert_eq!(send(&router, get(&format!("/search?{query}")), "").await.header("location"), location);
    }

    let location = send(&router, get("/queue?queue=invoices+"), "").await.header("location").to_owned();
    assert_eq!(location, "queue?queue=jobs%3Ainvoices");

    // A scope that has the name itself takes precedence.
    fixture.add_dead_letter("own", "parked", &[("einmal-scope", "invoices")]).await;
    let page = open(&router, "/letters?scope=invoices").await;
    assert!(page.text.contains("letter=own") && !page.text.contains("letter=job"), "{}", page.text);
}

#[tokio::test]
async fn unknown_path_and_wrong_method_lead_back_to_the_overview() {
    let admin = Fixture::new().await.router();
    for router in [Router::new().nest_service("/admin", admin.clone()), Router::new().nest("/admin", admin)] {
        for (path, status) in
            [("/admin/not-found", 404), ("/admin/look?letter=a", 405), ("/admin/logout", 405)]
        {
            let page = send(&router, get(path), "").await;
            assert_eq!((page.status, page.header("x-frame-options")), (status, "DENY"), "{path}");
            assert!(page.text.contains(r#"href="overview">Back to the overview"#), "{path}");
        }
        assert_eq!(send(&router, get("/admin/a/b/c"), "").await.header("location"), "../../not-found");
    }
}

#[tokio::test]
async fn waiting_job_is_not_called_overdue_and_has_no_expiry_when_forced() {
    let router = with_job(Job::new("now", "")).await.router();
    let text = open(&router, "/queue?queue=jobs:invoices").await.visible();
    assert!(text.contains("waiting for ") && !text.contains(" ago"), "{text}");
    assert_eq!(confirm(&router, "/decide?scope=jobs:invoices&id=now&action=force", "").await.status, 303);
    let text = open(&router, "/message?scope=jobs:invoices&id=now").await.visible();
    assert!(!text.contains("Record expires"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn message_shows_the_actions_on_its_group() {
    let fixture = with_retrying_job().await;
    for (id, reason) in [("a", "attempts"), ("b", "attempts"), ("other", "rejected")] {
        fixture.add_dead_letter(id, reason, &[]).await;
    }
    let router = fixture.router();
    confirm(&router, "/move?action=archive&reason=attempts", "").await;
    let group = fixture.operator.retries("jobs:invoices").await.unwrap().groups.remove(0).id;
    confirm(&router, &format!("/retry-group?queue=jobs:invoices&group={group}"), "").await;
    for (query, is_archived, is_retried) in [
        ("scope=orders&id=b", true, false),
        ("scope=orders&id=other", false, false),
        ("scope=jobs:invoices&id=stuck", false, true),
    ] {
        let text = open(&router, &format!("/message?{query}")).await.visible();
        assert_eq!(text.contains("2 dead letters with"), is_archived, "{text}");
        assert_eq!(text.contains(&format!("the group {group}")), is_retried, "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn second_pause_names_the_first_operator_and_second_resume_does_nothing() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    let scope = einmal::Scope::new("orders").unwrap();
    let ada = einmal::operator::Actor::new("ada", "");
    assert!(fixture.operator.pause(&scope, &ada).await.unwrap());
    confirm(&router, "/pause?scope=orders", "")
        .await
        .assert_shows(&["Already paused by ada", "Nothing was done"]);

    let (path, body) = open(&router, "/resume?scope=orders").await.confirm_request();
    assert!(fixture.operator.resume(&scope, &ada).await.unwrap());
    send(&router, post(&path), &body).await.assert_shows(&["no longer paused", "Nothing was done"]);
}

#[tokio::test]
async fn reason_of_spaces_is_refused() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    let before = fixture.state().await;
    for page in fixture.confirmation_paths().await {
        let (path, body) = open(&router, &page).await.confirm_request();
        let reply = send(&router, post(&path), &body.replace("it+is+fixed", "+++")).await;
        assert_eq!(reply.status, 400, "{page}");
    }
    assert_eq!(fixture.state().await, before);
}

#[tokio::test]
async fn deleted_dead_letter_is_not_said_to_be_in_a_broker() {
    for (ids, explanation) in
        [(&["x"][..], "has deleted its dead letter"), (&["x", "y"][..], "may be among those")]
    {
        let fixture = Fixture::new().await;
        let router = fixture.router();
        let jobs = Jobs::builder(fixture.store.clone(), "invoices").build().unwrap();
        jobs.enqueue_all(ids.iter().map(|id| Job::new(*id, ""))).await.unwrap();
        let worker =
            jobs.worker().handle(|_: Context| async { Err::<(), _>(Failure::reject("bug")) }).unwrap();
        tokio::spawn(async move { worker.run(Default::default()).await });
        let is_empty = async || {
            fixture.operator.entries("jobs:invoices", None, None, 9).await.unwrap().entries.is_empty()
        };
        until_async("the dead letters", TIMEOUT, is_empty).await;
        confirm(&router, "/move?action=archive&scope=jobs:invoices", "").await;
        confirm(&router, "/move?action=delete&archived=1&scope=jobs:invoices", "").await;

        let page = open(&router, "/message?scope=jobs:invoices&id=x").await;
        page.assert_shows(&[explanation]);
        let archive = open(&router, "/letters?archived=1&scope=jobs:invoices").await;
        assert!(!page.text.contains("einmal collect") && !archive.text.contains("einmal collect"));
    }
}

#[tokio::test(start_paused = true)]
async fn next_attempt_of_a_retry_is_shown_as_a_limit() {
    let router = with_retrying_job().await.router();
    open(&router, "/queue?queue=jobs:invoices")
        .await
        .assert_shows(&["At the latest in ", "due at the latest in "]);
}

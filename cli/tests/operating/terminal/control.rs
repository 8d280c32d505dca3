//! Tests the commands that show and control running work: `stats`, `pause`, `resume` and `queue`.

use std::sync::Arc;
use std::time::Duration;

use einmal::__private::IssueKind;
use einmal::jobs::{Job, Jobs};
use einmal::operator::{Actor, Operator};
use einmal::worker::CircuitBreaker;
use einmal::{Context, Failure, Scope};
use serde_json::json;

use super::{TestWorker, assert_contains};
use crate::harness::until;

#[test]
fn pause_holds_messages_and_redrives_until_resume() {
    let mut worker = TestWorker::with_dead_letters(&["a-1"]);
    worker.fix();
    until("a report", || worker.json(0, "stats")["workers"] != json!([]));
    assert_contains(&worker.expect_exit(1, "pause order --yes"), &["Nothing was changed", "scopes: orders"]);
    assert_contains(
        &worker.expect_exit(2, "pause order --without-workers"),
        &["no running worker", "scopes: orders", "pass --yes"],
    );
    assert_eq!(worker.json(0, "pause orders --yes --who ada --why outage")["changed"], true);
    assert_eq!(worker.json(0, "pause orders --yes")["changed"], false);
    until("the worker to pause", || worker.json(0, "stats")["workers"][0]["paused"] == true);

    let held = worker.push("a-2");
    assert_contains(&worker.expect_exit(3, "redrive --yes"), &["is paused", "einmal resume orders"]);
    assert_contains(&worker.expect_exit(0, "stats"), &["paused by ada", "(outage)", "einmal resume orders"]);
    assert_contains(&worker.expect_exit(1, "resume order --yes"), &["\"orders\" was paused"]);
    assert_contains(&worker.expect_exit(2, "resume orders"), &["will run redrive", "no rate for"]);
    assert!(worker.effects().is_empty());

    worker.expect_exit(0, "resume orders --yes");
    worker.expect_exit(0, "redrive status --wait");
    worker.runtime.block_on(held.wait());
    assert_eq!(worker.effects(), ["a-1", "a-2"]);
    let audit = worker.json(0, "audit");
    let actions: Vec<_> = audit.as_array().unwrap().iter().map(|entry| &entry["action"]).collect();
    assert_eq!(actions, ["resume", "redrive", "pause"]);
}

#[test]
fn stats_show_an_open_circuit_breaker_and_consumer_lag() {
    let worker = TestWorker::with_dead_letters(&[]);
    let _entered = worker.runtime.enter();
    let jobs = Jobs::builder(worker.sled.clone().unwrap(), "mail").build().unwrap();
    let handler = async |_: Context| Err::<(), _>(Failure::retry("connection refused"));
    let failing =
        jobs.worker().circuit_breaker(CircuitBreaker::default().failures(2)).handle(handler).unwrap();
    failing.health().set_lag(Some(4711), true);
    let health = failing.health().clone();
    worker.run_jobs(failing, ["m-1", "m-2"].map(|id| Job::new(id, "")));
    let mut shown = String::new();
    until("the breaker to open", || {
        shown = worker.expect_exit(0, "stats");
        shown.contains("connection refused")
    });
    assert_contains(&shown, &["circuit breaker open", "LAG", "4711 (shared)"]);

    health.issue(IssueKind::Broker).fail_readiness("the broker is down");
    until("the issue to be reported", || worker.expect_exit(0, "stats").contains("the broker is down"));
    assert_contains(&worker.expect_exit(0, "doctor"), &["WARNING    worker", "the broker is down"]);
}

#[test]
fn queue_entries_are_listed_cancelled_and_run_early() {
    let worker = TestWorker::with_dead_letters(&[]);
    let _entered = worker.runtime.enter();
    let jobs = Jobs::builder(worker.sled.clone().unwrap(), "mail").build().unwrap();
    let effects = Arc::clone(&worker.effects);
    let handler = move |context: Context| {
        effects.lock().unwrap().push(context.key().id().as_str().to_owned());
        std::future::pending::<Result<(), Failure>>()
    };
    let scheduled = ["m-1", "m-2", "m-3"].map(|id| Job::new(id, "hunter2").after(Duration::from_secs(3600)));
    worker.run_jobs(jobs.worker().handle(handler).unwrap(), scheduled);
    let ids = |state: &str| {
        let entries = worker.json(0, &format!("queue list jobs:mail --state {state}"));
        entries.as_array().unwrap().iter().map(|entry| entry["id"].clone()).collect::<Vec<_>>()
    };
    assert_contains(&worker.expect_exit(0, "queue"), &["jobs:mail  3"]);
    assert_contains(&worker.expect_exit(0, "queue list mails"), &["have entries: jobs:mail"]);
    assert_contains(&worker.expect_exit(0, "queue list mail"), &["m-1", "scheduled"]);
    assert_contains(
        &worker.expect_exit(0, "queue list jobs:mail --limit 2"),
        &["scheduled", "DUE", "first 2"],
    );

    assert_contains(&worker.expect_exit(2, "queue cancel jobs:mail m-3"), &["can't be undone", "pass --yes"]);
    assert_eq!(worker.json(0, "queue cancel jobs:mail m-1 --yes")["result"], "done");
    assert_eq!(worker.json(1, "queue run-now jobs:mail m-1 --yes")["result"], "absent");
    worker.expect_exit(0, "queue run-now jobs:mail m-2 --yes");
    until("the job to start", || !worker.effects().is_empty());
    assert_eq!(worker.effects(), ["m-2"]);
    assert_eq!([ids("running"), ids("scheduled")], [["m-2"], ["m-3"]]);
    assert_eq!(worker.json(1, "queue run-now jobs:mail m-2 --yes")["result"], "refused");
    assert_contains(&worker.expect_exit(2, "queue cancel jobs:mail m-2"), &["Context::cancel_requested"]);
    assert_eq!(worker.json(0, "queue cancel jobs:mail m-2 --yes")["result"], "requested");
    assert_contains(&worker.expect_exit(0, "audit"), &["cancel", "run-now"]);
}

#[test]
fn stats_use_the_labels_of_the_page() {
    let worker = TestWorker::with_dead_letters(&[]);
    until("a report", || worker.json(0, "stats")["workers"] != json!([]));
    assert_contains(&worker.expect_exit(0, "stats"), &[" running ", "SUCCEEDED", "DEAD-LETTERED"]);
}

#[test]
fn queue_name_is_accepted_as_a_scope() {
    let worker = TestWorker::with_dead_letters(&["a-1"]);
    for line in
        ["dead-letters --list", "list failed", "redrive --dry-run", "archive --yes", "unarchive --yes"]
    {
        assert_contains(&worker.expect_exit(0, &format!("{line} --scope consumer:orders")), &["no rate for"]);
    }
    worker.expect_exit(0, "get consumer:orders a-1");
    worker.expect_exit(0, "force consumer:orders a-1 --yes");
    for action in ["pause", "resume"] {
        assert_eq!(worker.json(0, &format!("{action} consumer:orders --yes"))["scope"], "orders");
    }

    // A scope that really has this name takes precedence.
    let (operator, scope) =
        (Operator::new(worker.sled.clone().unwrap()), Scope::new("consumer:orders").unwrap());
    worker.runtime.block_on(operator.pause(&scope, &Actor::new("ada", ""))).unwrap();
    worker.expect_exit(1, "archive --yes --scope consumer:orders");
}

#[test]
fn get_shows_the_failure_that_a_redrive_resolved() {
    let mut worker = TestWorker::with_dead_letters(&["a-1", "evil"]);
    worker.fix();
    worker.expect_exit(0, "redrive --yes --who ada --why fixed");
    worker.deliver("a-2");
    assert_contains(
        &worker.expect_exit(0, "get a-1"),
        &["completed", "failed earlier", "rejected: no rate for a-1", "by ada: fixed"],
    );
    assert_contains(&worker.expect_exit(0, "get evil"), &["<script>"]);
    assert_eq!(worker.json(0, "get a-2")[0]["past_redrives"], json!([]));
}

#[test]
fn archive_and_delete_warn_about_a_pending_redrive() {
    let mut worker = TestWorker::with_dead_letters(&["a-1", "a-2", "a-3"]);
    worker.stop();
    worker.expect_exit(0, "redrive --id a-1 --id a-2 --yes --detach --who ada");
    assert!(!worker.expect_exit(2, "archive --id a-3").contains("by ada"));
    assert_contains(
        &worker.expect_exit(0, "archive --id a-2 --id a-3 --yes"),
        &["by ada, has yet to run 1 of"],
    );
    assert_contains(&worker.expect_exit(2, "delete"), &["by ada", "will not run these"]);
    worker.expect_exit(0, "redrive stop --yes");
    assert!(!worker.expect_exit(2, "archive").contains("by ada"));
}

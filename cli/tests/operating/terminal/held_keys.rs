//! Tests that the commands tell the truth about holding dead letters, and that the commands which they print work.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use einmal::__private::with_dead_letter_hook;
use einmal::jobs::Jobs;
use einmal::worker::{DurableRetries, Lanes, WorkerBuilder, WorkerConfig};
use einmal::{Context, Failure};
use einmal_testkit::manual_source;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::retries::{NoBroker, open_store};
use super::{TestWorker, assert_contains};
use crate::harness::{Deployment, StoreKind, until};

const HOUR: Duration = Duration::from_hours(1);

fn deployments() -> impl Iterator<Item = Deployment> {
    [StoreKind::Sled, StoreKind::Postgres, StoreKind::Redis].into_iter().filter_map(Deployment::new)
}

/// The first word of an ID says what happens to its message.
async fn handle(context: &Context, is_fixed: bool) -> Result<(), Failure> {
    match context.key().id().as_str().split('-').next().unwrap() {
        "invalid" | "snoozing" if !is_fixed => Err(Failure::reject("no such account")),
        "snoozing" => Err(Failure::snooze(HOUR)),
        "retry" => Err(Failure::retry_after(HOUR).because("no rate")),
        "step" => {
            let ship = async |_| Err::<(), _>(Failure::reject("timed out"));
            Ok(context.steps().run_at_most_once("ship", ship).await?)
        }
        _ => Ok(()),
    }
}

/// Starts an ordered worker, and delivers `ids`. The last letter of an ID is its ordering key.
fn deploy(deployment: &Deployment, has_hook: bool, ids: &[&str]) -> TestWorker {
    let mut test = TestWorker::empty();
    test.address.clone_from(&deployment.address);
    let (is_fixed, effects) = (Arc::clone(&test.is_fixed), Arc::clone(&test.effects));
    let handler = move |context: Context| {
        let (is_fixed, effects) = (is_fixed.load(Ordering::SeqCst), Arc::clone(&effects));
        async move {
            handle(&context, is_fixed).await?;
            effects.lock().unwrap().push(context.key().id().as_str().to_owned());
            Ok::<_, Failure>(())
        }
    };
    let worker = test.runtime.block_on(async {
        let store = open_store(deployment).await;
        let hook = has_hook.then(|| Jobs::builder(Arc::clone(&store), "failed").build().unwrap());
        let builder = WorkerBuilder::new(NoBroker, WorkerConfig::default()).lanes(Lanes::Key);
        let builder = builder.durable_retries(DurableRetries::default().dead_letter_holds_key(true));
        with_dead_letter_hook(builder, hook.as_ref()).build(store, handler).unwrap()
    });
    let ((controller, source), stop) = (manual_source(), CancellationToken::new());
    let stopped = stop.clone();
    let task = test.runtime.spawn(async move { drop(worker.run(source, stopped).await) });
    test.running = Some((controller, stop, task));
    for id in ids {
        test.deliver_record(id, &id[id.len() - 1..], "{}");
    }
    test
}

#[test]
fn holding_dead_letters_are_neither_retrying_nor_scheduled() {
    for deployment in deployments() {
        let ids = ["retry-a", "good-a", "invalid-b", "good-b", "invalid-c", "good-c"];
        let test = deploy(&deployment, false, &ids);
        let shown = test.expect_exit(0, "queue retries");
        assert_contains(&shown, &[": 1 retrying", "2 holding dead letters", "3 held"]);
        let retries = &test.json(0, "queue retries")[0];
        assert_eq!([&retries["retrying"], &retries["holding"], &retries["held"]], [1, 2, 3]);
        let [group] = &retries["groups"].as_array().unwrap()[..] else { panic!("{retries}") };
        assert_eq!([&group["count"], &group["held"]], [1, 1]);

        assert_contains(&test.expect_exit(0, "queue list orders"), &["holding dead letter"]);
        assert_eq!(test.json(0, "queue list orders --state scheduled").as_array().unwrap().len(), 1);
        let holding = test.json(0, "queue list orders --state holding");
        assert_eq!(holding.as_array().unwrap().len(), 2);
        assert_eq!([&holding[0]["state"], &holding[0]["due_at"]], [&json!("holding"), &json!(null)]);
        let changed = test.json(0, "queue run-now orders --all --yes");
        assert_eq!([&changed["changed"], &changed["skipped"]], [1, 0]);
    }
}

#[test]
fn erasure_counts_the_held_messages_that_it_releases_but_not_those_that_it_cancels() {
    for deployment in deployments() {
        let ids = ["invalid-ada-a", "good-ada-a", "good-a", "retry-ada-b", "good-b", "invalid-c", "good-c"];
        let test = deploy(&deployment, false, &ids);
        let preview = "erase ada --within-words --dry-run";
        assert_contains(&test.expect_exit(0, preview), &["2 held messages are released"]);
        let report = test.json(0, &format!("{preview} --cancel-pending"));
        assert_eq!([&report["cancelled"], &report["released"]], [2, 2]);

        let report = test.json(3, "erase ada --within-words --cancel-pending --yes");
        assert_eq!([&report["cancelled"], &report["released"]], [2, 2]);
        until("the released messages", || test.effects().len() == 2);
        let mut effects = test.effects();
        effects.sort();
        assert_eq!(effects, ["good-a", "good-b"]);
    }
}

#[test]
fn archive_leaves_a_dead_letter_whose_redrive_snoozes_and_says_how_to_stop_it() {
    for deployment in deployments() {
        // The hash of its key decides whether a search meets a placeholder or the redriven message first.
        let snoozing = ["snoozing-a", "snoozing-b", "snoozing-c"];
        let ids = [&snoozing[..], &["invalid-d", "good-a", "good-b", "good-c", "good-d"]].concat();
        let test = deploy(&deployment, false, &ids);
        test.fix();
        test.expect_exit(0, "redrive --id snoozing-a --id snoozing-b --id snoozing-c --yes --detach");
        until("the snoozes", || {
            test.json(0, "queue list orders --state scheduled").as_array().unwrap().len() == 3
        });

        let refusal = test.expect_exit(1, "archive --id snoozing-a --yes");
        assert_contains(&refusal, &["can't be archived", "`einmal fail orders snoozing-a`"]);
        assert!(!refusal.contains("do not run"), "{refusal}");
        assert_contains(&test.expect_exit(0, "stats"), &["\"snoozing-a\" is running again"]);
        assert_contains(&test.expect_exit(3, "archive --yes"), &["Archived 1 dead letter", "3 of these"]);
        until("the key of the archived dead letter", || test.effects() == ["good-d"]);

        test.expect_exit(0, "fail orders snoozing-a --yes");
        test.expect_exit(0, "fail orders snoozing-b --yes");
        test.expect_exit(0, "queue dead-letter orders snoozing-c --yes");
        test.expect_exit(3, "redrive status --wait");
        test.expect_exit(0, "archive --yes");
        until("the other keys", || test.effects() == ["good-a", "good-b", "good-c", "good-d"]);
    }
}

#[test]
fn every_hint_for_a_holder_with_a_hook_prints_the_redrive_that_runs_it() {
    for deployment in deployments() {
        let test = deploy(&deployment, true, &["step-a", "good-a"]);
        let redrive = "redrive --scope orders --id step-a --include-hooked";
        let complete = "complete-step orders step-a ship --result null";
        // Without `--yes`, a command prints only what precedes its question.
        for (code, command) in
            [(2, complete), (2, "force orders step-a"), (0, "get step-a"), (0, "queue retries")]
        {
            assert_contains(&test.expect_exit(code, command), &[redrive, "on_dead_letter"]);
        }
        assert_contains(&test.expect_exit(3, &format!("{complete} --yes")), &["was not redriven", redrive]);
        assert_eq!(test.json(1, "redrive status"), json!([]));
        test.expect_exit(0, &format!("{redrive} --yes"));
        until("the held message", || test.effects() == ["good-a", "step-a"]);
    }
}

#[test]
fn hints_for_the_correction_of_a_holder_name_replace_payload() {
    let deployment = Deployment::new(StoreKind::Sled).unwrap();
    let mut test = deploy(&deployment, false, &["invalid-a", "good-a"]);
    test.deliver_record("invalid-a", "a", r#"{"corrected":true}"#);
    for command in ["stats", "queue retries", "dead-letters", "get invalid-a"] {
        assert_contains(&test.expect_exit(0, command), &["--replace-payload"]);
    }
}

#[test]
fn prompts_say_how_many_held_messages_will_run() {
    for deployment in deployments() {
        let ids = ["retry-a", "good-a", "good-2-a", "invalid-b", "good-b", "invalid-c"];
        let test = deploy(&deployment, false, &ids);
        for (command, expected) in [
            ("queue dead-letter orders retry-a", "2 held messages will run now"),
            ("queue dead-letter orders --all", "2 held messages will run now"),
            ("fail orders retry-a", "2 held messages will run now"),
            ("queue dead-letter orders good-a", "a gap in its key: when \"retry-a\" no longer holds"),
            ("fail orders good-a", "a gap in its key"),
            ("redrive", "1 held message will run too"),
            ("archive", "1 held message will run now"),
            ("archive --id invalid-c", "releases no held messages"),
        ] {
            // Without `--yes`, a command prints only what precedes its question.
            assert_contains(&test.expect_exit(2, command), &[expected]);
        }
        test.expect_exit(0, "pause orders --yes");
        for command in ["queue dead-letter orders retry-a", "queue dead-letter orders --all", "archive"] {
            assert_contains(&test.expect_exit(2, command), &["will run when the paused scope is resumed"]);
        }
    }
}

#[test]
fn held_message_is_shown_with_its_holder_and_is_not_released() {
    for deployment in deployments() {
        let test = deploy(&deployment, false, &["retry-a", "good-a", "invalid-b", "good-b"]);
        for (id, holder) in [("good-a", "retry-a"), ("good-b", "invalid-b")] {
            let refusal = test.expect_exit(1, &format!("release orders {id} --yes"));
            assert_contains(&refusal, &[&format!("it is held by \"{holder}\"")]);
            assert_contains(&test.expect_exit(0, "list released"), &[&format!("held by {holder}")]);
        }
        assert_contains(&test.expect_exit(2, "release orders retry-a"), &["a worker runs it"]);

        let holding = test.json(0, "queue list orders --state holding");
        let dead_letters = test.json(0, "dead-letters --list");
        assert_eq!(holding[0]["last_error"], dead_letters[0]["error"]);
        assert_eq!(holding[0]["failed_attempts"], dead_letters[0]["attempts"]);
    }
}

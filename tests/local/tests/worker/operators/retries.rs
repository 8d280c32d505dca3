//! Tests of how messages that wait in the store are reported, and of an operator's actions on them.

use einmal::jobs::{Job, Jobs};
use einmal::names;
use einmal::operator::{Decision, EntryChange, RetryAction};
use einmal::worker::DurableRetries;
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use tokio_util::sync::CancellationToken;

use super::pause::setup;
use super::*;
use crate::common::controlled::*;

fn queue() -> String {
    format!("consumer:{SCOPE}")
}

/// Starts a worker whose dependency is down.
fn outage(lanes: Lanes, failure: fn() -> Failure) -> (Rig, RunningWorker, Operator) {
    let (rig, store, operator) = setup();
    rig.set_down(true);
    let builder = rig.builder(lanes).durable_retries(DurableRetries::default());
    let running = run(builder.build(store, rig.handler(failure)).unwrap());
    (rig, running, operator)
}

#[tokio::test]
async fn health_and_metrics_report_waiting_messages_within_a_minute() {
    for failure in [plain_error, unavailable, || Failure::retry_after(4 * MINUTE)] {
        let recorder = DebuggingRecorder::new();
        let _metrics = metrics::set_default_local_recorder(&recorder);
        let (rig, mut running, operator) = outage(Lanes::Key, failure);
        rig.process(&mut running, "m", 2, 1).await;
        rig.process(&mut running, "independent", 50, 1).await;
        rig.wait(40 * SECOND).await;
        assert_degraded(&running, &["2 retrying (the oldest for", "10 held"]);
        assert!(!health(&running).reasons.concat().contains("overtake"));
        let exported = recorder.snapshotter().snapshot().into_vec();
        let gauge = |name| match exported.iter().find(|(key, ..)| key.key().name() == name) {
            Some((.., DebugValue::Gauge(value))) => value.0,
            _ => panic!("{name} is missing"),
        };
        assert_eq!((gauge(names::RETRYING), gauge(names::HELD)), (2.0, 10.0));
        assert!(gauge(names::RETRYING_OLDEST) >= 20.0 && gauge(names::BLOCKED_OLDEST) >= 20.0);

        rig.process(&mut running, "more", 100, 1).await;
        rig.wait(3 * MINUTE).await;
        assert_degraded(&running, &["10 retrying", "102 held", "DurableRetries::overtake"]);

        rig.set_down(false);
        let result = operator.change_retries(&queue(), None, RetryAction::RetryNow, &ada()).await.unwrap();
        rig.wait(3 * SECOND).await;
        assert_eq!((result.changed, running.worker.summary().ran_ok), (10, 152));
        rig.wait(12 * SECOND).await;
        assert!(!health(&running).reasons.concat().contains("retrying"));
    }
}

#[tokio::test]
async fn snoozed_messages_are_no_health_issue_and_obey_decisions() {
    let (rig, mut running, operator) = outage(Lanes::Key, || Failure::snooze(60 * MINUTE));
    rig.process(&mut running, "m", 12, 1).await;
    rig.wait(MINUTE).await;
    let counts = operator.retries(&queue()).await.unwrap().counts;
    assert_eq!(
        (counts.retrying, counts.postponed, counts.held, health(&running).reasons),
        (0, 10, 2, vec![])
    );
    rig.set_down(false);
    assert_eq!(operator.dead_letter_entry(&queue(), "m10", &ada()).await.unwrap(), EntryChange::Applied);
    operator.decide(&key("m0"), Decision::Release, &ada()).await.unwrap();
    rig.wait(3 * SECOND).await;
    operator.decide(&key("m1"), Decision::Fail, &ada()).await.unwrap();
    rig.wait(3 * SECOND).await;
    assert_eq!(rig.calls.lines()[10..], ["m0", "m11"]);
    assert_eq!(rig.dead_ids(), ["m10", "m1"]);
}

#[tokio::test]
async fn large_backlog_is_sampled_but_listed_and_changed_in_full() {
    let (rig, mut running, operator) = outage(Lanes::None, || Failure::retry_after(60 * MINUTE));
    let _handles = push_many(&mut running, "m", 700, 1);
    rig.wait(45 * SECOND).await;
    assert_degraded(&running, &["about 700 retrying", "0 held"]);
    let group = operator.retries(&queue()).await.unwrap().groups.remove(0);
    let first = operator.group_entries(&queue(), &group.id, None, 400).await.unwrap();
    let rest = operator.group_entries(&queue(), &group.id, first.next.as_deref(), 400).await.unwrap();
    assert_eq!((group.count, first.entries.len(), rest.entries.len(), rest.next), (700, 400, 300, None));
    operator.change_retries(&queue(), Some(&group.id), RetryAction::DeadLetter, &ada()).await.unwrap();
    rig.wait(20 * SECOND).await;
    assert_eq!(
        (rig.dead_ids().len(), rig.call_count(), operator.audit(9).await.unwrap().len()),
        (700, 700, 1)
    );
}

#[tokio::test]
async fn retried_job_keeps_its_position_and_is_not_dead_lettered_while_it_runs() {
    let ((rig, store, operator), gates) = (setup(), Gates::default());
    let jobs = Jobs::builder(store, "mail").clock(rig.clock.shared()).build().unwrap();
    jobs.enqueue_all(["a", "b"].map(|id| Job::new(id, "").ordering_key("k"))).await.unwrap();
    let (calls, handler_gates) = (rig.calls.clone(), gates.clone());
    let handler = move |context: Context| {
        calls.append(context.key().id().as_str());
        let (is_first, gates) = (calls.lines().len() == 1, handler_gates.clone());
        async move {
            gates.wait("all").await;
            if is_first { Err(Failure::retry_after(4 * MINUTE)) } else { Ok(()) }
        }
    };
    let worker = jobs.worker().durable_retries(DurableRetries::default()).handle(handler).unwrap();
    tokio::spawn(async move { worker.run(CancellationToken::new()).await });
    rig.wait(3 * SECOND).await;
    let counts = operator.retries(jobs.name()).await.unwrap().counts;
    assert_eq!((counts.retrying, counts.held), (1, 1));
    gates.close("all");
    assert_eq!(operator.run_entry_now(jobs.name(), "a", &ada()).await.unwrap(), EntryChange::Applied);
    rig.wait(3 * SECOND).await;
    let result = operator.change_retries(jobs.name(), None, RetryAction::DeadLetter, &ada()).await.unwrap();
    assert_eq!((result.changed, result.skipped), (0, 1));
    gates.open("all");
    rig.wait(3 * SECOND).await;
    assert_eq!(rig.calls.lines(), ["a", "a", "b"]);
}

#[tokio::test]
async fn group_names_its_host_if_only_one_host_fails() {
    let (rig, mut running, operator) =
        outage(Lanes::Key, || std::io::Error::other("acme.com is down").into());
    rig.process(&mut running, "m", 2, 1).await;
    rig.wait(40 * SECOND).await;
    assert_eq!(operator.retries(&queue()).await.unwrap().groups[0].cause(), "acme.com is down");
}

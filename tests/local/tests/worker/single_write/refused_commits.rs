//! Tests that a commit which the database refuses is a failed attempt like any other, in every inbox mode.

use std::sync::atomic::Ordering;
use std::time::Duration;

use einmal::operator::{Operator, Period};
use einmal::worker::{CircuitBreaker, Lanes};
use einmal::{InboxMode, Policy};
use einmal_test_support::logs::TraceCapture;

use super::fixture::{Probe, Server, Style, variants};
use crate::common::controlled::*;
use crate::common::*;

const MODES: [InboxMode; 2] = [InboxMode::ClaimFirst, InboxMode::SingleWrite];

/// Starts a worker whose commits are refused.
fn start_refused(
    mode: InboxMode,
    (style, lanes): (Style, Lanes),
    breaker: Option<CircuitBreaker>,
) -> (Rig, Server, Probe, RunningWorker) {
    let (server, mut rig) = (Server::new(mode), Rig::default());
    rig.clock = server.clock.clone();
    let (store, probe) = server.connect();
    probe.refuses_commits.store(true, Ordering::Relaxed);
    let policy =
        Policy::builder().batch(32, Duration::ZERO).shared_tx(if style == Style::Shared { 32 } else { 1 });
    let builder =
        rig.builder(lanes).policy(policy.build().unwrap()).inbox_mode(mode).circuit_breaker(breaker);
    let worker = match style {
        Style::Batch => builder.build_batch_in_tx(store, probe.clone()),
        _ => builder.build_in_tx(store, probe.clone()),
    };
    (rig, server, probe, run(worker.unwrap()))
}

#[tokio::test]
async fn refused_commits_open_the_breaker_and_lose_no_message() {
    for mode in MODES {
        for variant in variants() {
            let (rig, server, probe, mut running) =
                start_refused(mode, variant, Some(CircuitBreaker::default()));
            let handles = push_many(&mut running, "m", 12, 3);
            rig.wait(30 * SECOND).await;
            assert_eq!(rig.dead_ids(), [""; 0], "{mode:?} {variant:?}");
            assert_degraded(&running, &["circuit breaker", "a deferred trigger failed"]);
            probe.refuses_commits.store(false, Ordering::Relaxed);
            rig.settle(&running, &handles).await;
            rig.wait(2 * SECOND).await;
            assert_eq!(server.database.durable_rows().len(), 12, "{mode:?} {variant:?}");
            assert_eq!(health(&running).reasons, [""; 0], "{mode:?} {variant:?}");
        }
    }
}

#[tokio::test]
async fn history_counts_each_failed_attempt_once_if_commits_are_refused() {
    for mode in MODES {
        for variant in variants() {
            let (rig, server, _, mut running) = start_refused(mode, variant, None);
            let handles = [(0, "a"), (1, "reject"), (2, "b")]
                .map(|(offset, id)| running.source.push(delivery(offset, id)));
            rig.settle(&running, &handles).await;
            running.shutdown.cancel();
            with_timeout(running.ended()).await.unwrap();
            let operator = Operator::new(server.connect().0).with_clock(rig.clock.shared());
            let points = operator.activity(Period::Hour).await.unwrap().remove(0).points;
            let failed: u64 = points.iter().map(|point| point.failed_attempts).sum();
            assert_eq!(failed, 5 + 1 + 5, "{mode:?} {variant:?}");
        }
    }
}

#[tokio::test]
async fn refused_commit_marks_the_span_of_its_attempt() {
    for mode in MODES {
        let (server, capture) = (Server::new(mode), TraceCapture::start());
        let settings = server.settings().on_span(|_, _| ());
        let (mut process, probe) = server.start_with(Style::Single, Lanes::Partition, settings);
        process.consume("a").await;
        assert_eq!(capture.recorded.lock().unwrap().get("error.type"), None);
        probe.refuses_commits.store(true, Ordering::Relaxed);
        process.push("b").await;
        assert_eq!(capture.recorded.lock().unwrap()["error.type"], "commit_refused");
    }
}

//! Tests that the worker's counters add up and match its metrics, and that stalls and a missing relay are reported.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a test reports a fault by failing"
)]

use std::collections::BTreeMap;

use bytes::Bytes;
use common::*;
use einmal::relay::Undelivered;
use einmal::worker::{CircuitBreaker, Lanes, Limits, PauseSwitch, WorkerConfig};
use einmal::{Clock, Context, Delivery, Position, names};
use einmal_test_support::logs::{TraceCapture, take_lines};
use einmal_test_support::worker as common;
use einmal_testkit::{Fault, ManualClock, Method, Settlement};
use metrics_util::debugging::{DebugValue, DebuggingRecorder};

#[tokio::test]
async fn counters_add_up_for_every_kind_of_result() {
    for lanes in [Lanes::Partition, Lanes::Key, Lanes::None] {
        let recorder = DebuggingRecorder::new();
        let snapshotter = recorder.snapshotter();
        let _metrics = metrics::set_default_local_recorder(&recorder);
        let (clock, gates, dead_letters) =
            (ManualClock::new(), Gates::default(), MemoryDeadLetters::default());
        let store = store(&clock);
        store.faults().seeded(1, 0.1, &Fault::ALL);
        dead_letters.fail_next(3);
        gates.close("held0");
        let limits = Limits { handlers: 4, deliveries: 40, ..Limits::default() };
        let new_settings = || settings(&clock, &dead_letters);
        let mut running =
            start(store.clone(), scripted_handler(&gates), new_settings(), with_limits(lanes, limits));
        let kinds = ["ok", "retry", "fails", "reject", "park", "ignore", "panic", "slow", "long", "ok"];
        let mut handles = Vec::new();
        for round in 0..2 {
            for (offset, kind) in (0..).zip(kinds) {
                let message = |id: &str, payload: &str| {
                    Delivery::new(
                        Position::in_log("topic", offset % 3, i64::from(offset + 20 * round)),
                        Some(Bytes::copy_from_slice(payload.as_bytes())),
                    )
                    .with_key(Some(Bytes::copy_from_slice(id.as_bytes())))
                    .with_headers(vec![header("message-id", id)])
                };
                let id = format!("{kind}{offset}");
                handles.push(running.source.push(message(&id, "content")));
                if offset == 0 {
                    handles.push(running.source.push(message(&id, "different content")));
                }
                if offset == 1 {
                    handles.push(running.source.push(message("", "no id")));
                }
            }
        }
        for handle in &handles {
            drive(&clock, async {
                // The counters must also add up while messages are in flight.
                assert_counters_add_up(running.worker.summary());
                handle.wait().await
            })
            .await;
        }
        // The shutdown leaves three deliveries unsettled: one outlasts the drain time, and two duplicates wait for
        // it.
        store.faults().clear();
        let held = running.source.push(delivery(100, "held0"));
        let duplicates =
            [running.source.push(delivery(101, "held0")), running.source.push(delivery(102, "held0"))];
        drive(&clock, running.source.wait_taken(handles.len() + 3)).await;
        run_until_idle().await;
        running.shutdown.cancel();
        let summary = drive(&clock, running.ended()).await.unwrap();
        assert_counters_add_up(summary);
        assert_eq!((held.fate(), summary.in_flight), (Settlement::Dropped, 0));
        assert!(duplicates.iter().all(|duplicate| duplicate.fate() == Settlement::Dropped));
        assert_eq!((summary.received, summary.unsettled), (handles.len() as u64 + 3, 3), "{lanes:?}");
        assert_eq!((summary.conflict, summary.rejected_before_claim, summary.ignored), (2, 2, 2));
        // The successful kinds are "ok" (twice), "retry", "long", and "slow" on its second attempt.
        assert_eq!((summary.ran_ok, summary.duplicate), (5, 9), "{lanes:?}");
        let dead_lettered = summary.ran_failed + summary.parked + summary.dead_lettered_without_run;
        assert_eq!(dead_lettered, 4, "{summary:?}");

        // The metrics must agree with the summary.
        let mut counted: BTreeMap<String, u64> = BTreeMap::new();
        for (key, _, _, value) in snapshotter.snapshot().into_vec() {
            if let DebugValue::Counter(count) = value {
                let result = key.key().labels().find(|label| label.key() == "answer");
                let result = result.map(|label| label.value().to_owned()).unwrap_or_default();
                *counted.entry(format!("{}{result}", key.key().name())).or_default() += count;
            }
        }
        assert_eq!(counted["einmal_received_total"], summary.received);
        assert_eq!(counted["einmal_answered_totalran_ok"], summary.ran_ok);
        assert_eq!(counted["einmal_answered_totalunsettled"], 3);
        let results = counted.iter().filter(|(name, _)| name.starts_with("einmal_answered")).map(|(_, n)| n);
        assert_eq!(results.sum::<u64>(), summary.received, "each delivery has exactly one final result");
    }
}

/// A hanging purge call must not stop the check for stalled deliveries.
#[tokio::test]
async fn stalled_delivery_is_reported_while_the_purge_hangs() {
    let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
    let store = store(&clock);
    (1..=100).for_each(|nth| store.faults().at(Method::PurgeExpired, nth, Fault::HangBefore));
    gates.close("stuck");
    let config = WorkerConfig { stalled_after: 60 * SECOND, ..config(Lanes::None) };
    let settings = settings(&clock, &MemoryDeadLetters::default());
    let mut running = start(store.clone(), gated_handler(&journal, &gates), settings, config);
    let handle = running.source.push(delivery(7, "stuck"));
    journal.wait_count("run stuck", 1).await;
    advance_time(&clock, 50 * SECOND).await;
    assert!(running.worker.health().read().ready, "the stall limit is not reached yet");
    advance_time(&clock, 40 * SECOND).await;
    let health = running.worker.health().read();
    assert!(health.live && !health.ready, "{health:?}");
    assert!(health.reasons[0].contains("@7 has been in flight for"), "{health:?}");
    gates.open("stuck");
    assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
    advance_time(&clock, 30 * SECOND).await;
    assert!(running.worker.health().read().ready);
    assert!(
        store.faults().injected(Method::PurgeExpired, Fault::HangBefore) > 1,
        "the purge must be retried"
    );
}

#[tokio::test]
async fn missing_relay_is_logged_and_a_relay_emits_metrics_and_spans_without_content() {
    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let (capture, recorder) = (TraceCapture::start(), DebuggingRecorder::new());
    let (snapshotter, _metrics) = (recorder.snapshotter(), metrics::set_default_local_recorder(&recorder));
    let clock = ManualClock::new();
    let store = outbox::store(&clock);
    let handler = |context: Context| async move {
        ["SECRET-good", "SECRET-bad"]
            .iter()
            .try_for_each(|text| context.send(outbox::message(text)).map(drop))
    };
    let mut running = start(store.clone(), handler, outbox::outbox_settings(&clock), config(Lanes::None));
    running
        .source
        .push(delivery(0, "a").with_headers(vec![header("message-id", "a"), header("traceparent", PARENT)]));
    outbox::run_for(&clock, 60 * SECOND).await;
    let lines = || format!("{:?}", capture.events.lock().unwrap());
    assert_eq!(lines().matches("no relay is running for them").count(), 1);
    let gauges = snapshotter.snapshot().into_vec();
    let named = |name| gauges.iter().filter(move |(key, ..)| key.key().name() == name);
    assert!(
        named(names::QUEUE_OLDEST).any(|(.., value)| matches!(value, DebugValue::Gauge(age) if age.0 > 0.0))
    );
    assert_eq!(named(names::QUEUE_WAITING).count(), 0, "released alerts rely on its absence");

    let destination = outbox::ScriptedDestination::new(&clock);
    destination
        .respond_with(|text| if text.ends_with("bad") { Err(Undelivered::failed("no")) } else { Ok(()) });
    let _relay = outbox::RunningRelay::for_destination(&store, &clock, &destination);
    outbox::run_for(&clock, 60 * SECOND).await;
    assert_eq!(lines().matches("no relay is running for them").count(), 1);
    let spans = capture.spans("einmal.deliver");
    assert!(
        spans.len() == 6
            && spans.iter().all(|span| span["traceparent"] == PARENT && span["destination"] == "out")
    );
    assert!(
        take_lines().contains("ERROR the message becomes a dead letter")
            && !format!("{} {spans:?}", lines()).contains("SECRET")
    );
    let values: BTreeMap<_, _> = snapshotter
        .snapshot()
        .into_vec()
        .into_iter()
        .filter(|(key, ..)| key.key().labels().any(|label| label.value() == "out"))
        .map(|(key, _, _, value)| (key.key().name().to_owned(), value))
        .collect();
    for (name, count) in [(names::RELAY_SENT, 1), (names::RELAY_FAILED, 5), (names::RELAY_BURIED, 1)] {
        assert_eq!(values[name], DebugValue::Counter(count), "{name}");
    }
    // The dead letter holds its key, so its placeholder waits.
    for (name, value) in [(names::QUEUE_WAITING, 1.0), (names::QUEUE_DEAD, 1.0)] {
        assert_eq!(values[name], DebugValue::Gauge(value.into()), "{name}");
    }
}

#[tokio::test]
async fn missing_relay_is_logged_after_a_single_run_sending_call() {
    let (capture, clock) = (TraceCapture::start(), ManualClock::new());
    let idempotent =
        einmal::Idempotent::without_handler(outbox::store(&clock), outbox::outbox_settings(&clock)).unwrap();
    let work = async |sender: einmal::outbox::Sender| sender.send(outbox::message("a")).map(drop);
    let _ = idempotent.run_sending(&key("a"), None, work).await.unwrap();
    outbox::run_for(&clock, 16 * SECOND).await;
    assert!(format!("{:?}", capture.events.lock().unwrap()).contains("no relay is running for them"));
}

#[tokio::test]
async fn gauges_show_a_pause_and_when_the_breaker_opened() {
    let recorder = DebuggingRecorder::new();
    let _metrics = metrics::set_default_local_recorder(&recorder);
    let gauges = || {
        let snapshot = recorder.snapshotter().snapshot().into_vec();
        [names::BREAKER_OPEN_SINCE, names::PAUSED].map(|name| {
            let (.., value) = snapshot.iter().find(|(key, ..)| key.key().name() == name).unwrap();
            let DebugValue::Gauge(value) = value else { panic!("{name} is not a gauge") };
            value.0 as u64
        })
    };
    let (rig, switch) = (controlled::Rig::default(), PauseSwitch::default());
    let builder = rig.builder(Lanes::None).circuit_breaker(CircuitBreaker::default());
    let mut running = rig.start(builder.pause_switch(switch.clone()), controlled::plain_error);
    let opened_at = rig.clock.wall().as_micros() / 1_000_000;
    rig.set_down(true);
    let handles = controlled::push_many(&mut running, "m", 10, 1);
    run_until_idle().await;
    switch.pause();
    rig.wait(10 * SECOND).await;
    assert_eq!(gauges(), [opened_at, 1]);
    rig.set_down(false);
    switch.resume();
    rig.settle(&running, &handles).await;
    rig.wait(2 * SECOND).await;
    assert_eq!(gauges(), [0, 0]);
}

#[tokio::test]
async fn relay_is_not_stalled_by_one_dead_address() {
    let (dead_address, outage) =
        (|| Undelivered::failed("HTTP 503").retry_after(600 * SECOND), || Undelivered::down("no route"));
    let cases: [(_, fn() -> Undelivered, _); 3] =
        [(Some(4), dead_address, false), (Some(4), outage, true), (None, dead_address, true)];
    for (max_per_address, error, is_stalled) in cases {
        let (recorder, clock) = (DebuggingRecorder::new(), ManualClock::new());
        let _metrics = metrics::set_default_local_recorder(&recorder);
        let stalled_for = || {
            let mut all = recorder.snapshotter().snapshot().into_vec().into_iter();
            match all.find(|(key, ..)| key.key().name() == names::RELAY_STALLED) {
                Some((.., DebugValue::Gauge(seconds))) => seconds.0,
                other => panic!("{other:?}"),
            }
        };
        let (store, mut destination) = (outbox::store(&clock), outbox::ScriptedDestination::new(&clock));
        destination.max_per_address = max_per_address;
        destination.respond_with(move |_| Err(error()));
        outbox::send(&store, &clock, [outbox::message("a")]).await;
        let relay = outbox::RunningRelay::for_destination(&store, &clock, &destination);
        outbox::run_for(&clock, 1000 * SECOND).await;
        assert_eq!(stalled_for() > 900.0, is_stalled, "{max_per_address:?}, {}", error());
        relay.shutdown.cancel();
        relay.task.await.unwrap().unwrap();
        assert!(stalled_for().is_infinite());
    }
}

#[tokio::test]
async fn ordering_key_that_independent_addresses_share_is_logged_once() {
    for (max_per_address, is_shared, warnings) in [(Some(4), true, 1), (Some(4), false, 0), (None, true, 0)] {
        let (capture, clock) = (TraceCapture::start(), ManualClock::new());
        let (store, mut destination) = (outbox::store(&clock), outbox::ScriptedDestination::new(&clock));
        destination.max_per_address = max_per_address;
        let messages = ["ann", "bob", "ann"].map(|address| outbox::message("a").address(address));
        let messages =
            messages.map(|message| if is_shared { message } else { message.in_order_per_address("a") });
        outbox::send(&store, &clock, messages).await;
        let _relay = outbox::RunningRelay::for_destination(&store, &clock, &destination);
        outbox::run_until(&clock, async || destination.confirmed_count() == 3).await;
        let lines = format!("{:?}", capture.events.lock().unwrap());
        assert_eq!(lines.matches("`in_order_per_address`").count(), warnings);
    }
}

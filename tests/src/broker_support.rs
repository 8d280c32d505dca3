//! Handlers and checks that the tests of all brokers share.

#![allow(
    missing_docs,
    missing_debug_implementations,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::missing_panics_doc,
    clippy::missing_errors_doc,
    clippy::must_use_candidate,
    reason = "this is test code, which reports a fault by panicking"
)]

pub mod relay;

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::process::Child;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use einmal::{Context, Failure, Handler};

use crate::kill_points::KillPoint;
use crate::kill_test::KillTest;
use crate::log_broker::{id_of, is_rejected};
use crate::running::Runs;

const SIGKILL: i32 = 9;

/// Returns a handler that records its start in `runs`, and then sleeps for `duration`.
pub fn sleeping(duration: Duration, runs: &Runs) -> impl Handler + use<> {
    let runs = runs.clone();
    move |context: Context| {
        runs.note(context.key().id().as_str());
        async move {
            tokio::time::sleep(duration).await;
            Ok::<(), Failure>(())
        }
    }
}

/// Returns a handler that records its end in `runs`. Each run sleeps for `duration`, until `faults_ended` is set. So
/// the worker is under load during all faults, and finishes quickly afterwards.
pub fn slow_until(faults_ended: &Arc<AtomicBool>, duration: Duration, runs: &Runs) -> impl Handler + use<> {
    let (runs, faults_ended) = (runs.clone(), Arc::clone(faults_ended));
    move |context: Context| {
        let (runs, faults_ended) = (runs.clone(), Arc::clone(&faults_ended));
        async move {
            if !faults_ended.load(Ordering::SeqCst) {
                tokio::time::sleep(duration).await;
            }
            runs.note(context.key().id().as_str());
            Ok::<(), Failure>(())
        }
    }
}

/// Returns a handler that rejects any payload that is not JSON.
pub fn parses_json(runs: &Runs) -> impl Handler + use<> {
    let runs = runs.clone();
    move |context: Context| {
        runs.note(context.key().id().as_str());
        std::future::ready(context.json::<serde_json::Value>().map(drop))
    }
}

/// Returns a handler that rejects the first run of each ID and then succeeds, as if a bug had been fixed.
pub fn rejects_first_run(runs: &Runs) -> impl Handler + use<> {
    let runs = runs.clone();
    move |context: Context| {
        let id = context.key().id().as_str();
        runs.note(id);
        std::future::ready(if runs.count(id) == 1 {
            Err(Failure::reject("a bug"))
        } else {
            Ok::<(), Failure>(())
        })
    }
}

/// Shuts a worker process down by closing its standard input, and asserts that it exits successfully.
pub fn stop_gracefully(mut worker: Child) {
    drop(worker.stdin.take());
    assert!(worker.wait().unwrap().success());
}

/// Starts three workers in turn. Each is killed the nth time that it reaches `point`, with n taken from
/// `occurrences`.
pub fn kill_at(kill_test: &KillTest, point: KillPoint, occurrences: [usize; 3]) {
    for nth in occurrences {
        let mut worker = kill_test.spawn(Some((point, nth))).unwrap();
        // `wait` would close standard input, which shuts the worker down.
        let _stdin = worker.stdin.take();
        let status = worker.wait().unwrap();
        assert_eq!(status.signal(), Some(SIGKILL), "{point:?}: {status}");
    }
}

/// Returns how often the handler has started for each ID.
pub fn run_counts(kill_test: &KillTest) -> HashMap<String, usize> {
    let mut runs = HashMap::new();
    for start in kill_test.dir.read_starts().unwrap() {
        *runs.entry(start.id).or_default() += 1;
    }
    runs
}

pub fn assert_each_id_ran_once(kill_test: &KillTest, messages: usize) {
    let runs = run_counts(kill_test);
    assert!((0..messages).all(|number| runs.get(&id_of(number)) == Some(&1)), "each ID must run once");
}

/// Checks the dead letters that `arrived` after the three kills of [`kill_at`]. Each rejected message must have a
/// dead letter with a stable ID, and neither its handler nor any effect may be repeated. `header` reads a header as text.
pub fn check_dead_letters_after_kills<M>(
    kill_test: &KillTest,
    point: KillPoint,
    messages: usize,
    arrived: &[M],
    header: impl Fn(&M, &str) -> Option<String>,
) {
    let rejected: HashSet<_> = (0..messages).map(id_of).filter(|id| is_rejected(id)).collect();
    let mut dead_letter_ids: HashMap<String, HashSet<String>> = HashMap::new();
    for dead_letter in arrived {
        assert_eq!(header(dead_letter, "einmal-reason").unwrap(), "rejected");
        let id = header(dead_letter, "einmal-id").unwrap();
        dead_letter_ids.entry(id).or_default().insert(header(dead_letter, "einmal-letter-id").unwrap());
    }
    assert_eq!(dead_letter_ids.keys().cloned().collect::<HashSet<_>>(), rejected, "{point:?}");
    assert!(dead_letter_ids.values().all(|ids| ids.len() == 1), "an ID is not stable: {dead_letter_ids:?}");
    // Each kill after a publish duplicates that dead letter. A kill before the publish does not.
    let duplicates = if point == KillPoint::AfterPublish { 3 } else { 0 };
    assert_eq!(arrived.len(), rejected.len() + duplicates, "{point:?}");
    let runs = run_counts(kill_test);
    assert!(rejected.iter().all(|id| runs[id] == 1), "{point:?}: a handler ran again");
    let rows = kill_test.rows().unwrap();
    assert!(rows.values().all(|count| *count == 1));
    assert_eq!(rows.len(), KillTest::distinct(messages) - rejected.len());
}

/// Runs a worker at trace level until `wait_until_done` returns, and returns its log.
pub fn trace_log(kill_test: &KillTest, wait_until_done: impl FnOnce(&mut Child)) -> String {
    let path = kill_test.dir.0.join("log");
    // The trace output of these libraries shows payloads, as docs/operations/monitoring.md explains.
    let logging = ("trace,sled=warn,async_nats=warn,aws_=warn", File::create(&path).unwrap());
    let mut worker = kill_test.spawn_with_log(None, Some(logging)).unwrap();
    wait_until_done(&mut worker);
    stop_gracefully(worker);
    std::fs::read_to_string(path).unwrap()
}

/// Checks that `log` contains no payload, and names the ID, scope, position and attempt of each rejected message.
pub fn check_log(log: &str, messages: usize) {
    assert!(!log.contains("payload of"), "a payload is in the log");
    for id in (0..messages).map(id_of).filter(|id| is_rejected(id)) {
        for text in ["the handler rejected the message", "dead letter published"] {
            let line = log.lines().find(|line| line.contains(text) && line.contains(&id));
            let line = line.unwrap_or_else(|| panic!("{id}: no line \"{text}\""));
            assert!(["kill", "position=", "attempt"].into_iter().all(|field| line.contains(field)), "{line}");
        }
    }
}

//! The order and deadline of a shutdown, failures of parts, and the settings that a service refuses.

use std::future::pending;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use einmal::{Context, DedupStore, Failure, MemoryStore, StoreErrorKind};
use einmal_app::{CancellationToken, Consumer, Job, Jobs, Plain, Service, store};
use einmal_test_support::service::{Collect, Running, forward, jobs_with, refusal, until};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::Instant;

/// Adds a job whose handler sends its message only after the shutdown has started. Returns a token that is cancelled
/// when the handler is running.
async fn with_job_in_flight<S: DedupStore + Clone>(
    store: &S,
    sent: &Collect,
) -> (Service<S>, CancellationToken) {
    let (started, stopping) = (CancellationToken::new(), CancellationToken::new());
    let tokens = (started.clone(), stopping.clone());
    let handler = move |context| {
        let (started, stopping) = tokens.clone();
        async move {
            started.cancel();
            stopping.cancelled().await;
            forward(context).await
        }
    };
    let service = Service::builder(store.clone())
        .consume(jobs_with(store, &["a"]).await, Plain(handler))
        .destination("out", sent.clone())
        .task("watch", async move |stop| {
            stop.cancelled().await;
            stopping.cancel();
            Ok(())
        });
    (service, started)
}

#[tokio::test]
async fn shutdown_drains_the_handler_then_relays_its_message_then_closes_the_store() {
    crate::capture_logs();
    let (folder, sent) = (tempfile::tempdir().unwrap(), Collect::default());
    let store = store::sled(folder.path()).await.unwrap();
    let (service, started) = with_job_in_flight(&store, &sent).await;
    service.run_until(started.cancelled()).await.unwrap();
    assert_eq!(sent.messages().len(), 1);
    assert_eq!(store.stats().await.unwrap_err().kind(), StoreErrorKind::Closed);
}

#[tokio::test]
async fn failed_part_drains_the_others_and_its_cause_is_returned() {
    crate::capture_logs();
    let sent = Collect::default();
    let (service, started) = with_job_in_flight(&MemoryStore::default(), &sent).await;
    let service = service.task("import", async move |_| {
        started.cancelled().await;
        Err(std::io::Error::other("the disk is gone").into())
    });
    let error = Running::start(service).ended().await.unwrap_err();
    assert_eq!(format!("{error:#}"), "the task \"import\" failed: the disk is gone");
    assert!(error.downcast_ref::<std::io::Error>().is_some());
    assert_eq!(sent.messages().len(), 1);
}

#[tokio::test]
async fn panicking_task_stops_the_service_and_a_finished_task_does_not() {
    crate::capture_logs();
    let finished = CancellationToken::new();
    let guard = finished.clone().drop_guard();
    let service = Service::builder(MemoryStore::default())
        .task("short", async move |_| {
            drop(guard);
            Ok(())
        })
        .task("broken", async move |stop| {
            finished.cancelled().await;
            tokio::task::yield_now().await;
            panic!("stopped: {}", stop.is_cancelled())
        });
    let error = format!("{:#}", Running::start(service).ended().await.unwrap_err());
    assert!(error.contains("\"broken\" failed") && error.contains("stopped: false"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn task_that_ignores_the_shutdown_is_interrupted_within_the_deadline() {
    crate::capture_logs();
    let service = Service::builder(MemoryStore::default()).task("deaf", |_| pending());
    let started = Instant::now();
    let error = refusal(service).await;
    assert!(error.starts_with("the task \"deaf\" did not stop within 20s"), "{error}");
    assert!(started.elapsed() <= Duration::from_secs(25));
}

#[tokio::test]
async fn handler_that_outlasts_the_drain_period_is_cancelled_without_an_error() {
    crate::capture_logs();
    let (store, started) = (MemoryStore::default(), CancellationToken::new());
    let token = started.clone();
    let stuck = move |_: Context| {
        token.cancel();
        pending::<Result<(), Failure>>()
    };
    let service = Service::builder(store.clone()).consume(jobs_with(&store, &["a"]).await, Plain(stuck));
    service.shutdown_timeout(Duration::from_secs(2)).run_until(started.cancelled()).await.unwrap();
}

#[tokio::test]
async fn handler_sends_to_a_job_queue_of_the_service_without_declaring_it() {
    crate::capture_logs();
    let (store, sent) = (MemoryStore::default(), Collect::default());
    let next = Jobs::builder(store.clone(), "next").build().unwrap();
    let queue = next.clone();
    let first = move |context: Context| {
        let message = queue.message(Job::new("b", "1")).unwrap();
        async move { context.send(message).map(drop).map_err(Failure::from) }
    };
    let service = Service::builder(store.clone())
        .consume(jobs_with(&store, &["a"]).await, Plain(first))
        .destination("out", sent.clone())
        .consume(&next, Plain(forward));
    let running = Running::start(service);
    until("the second job's message", || sent.messages().len() == 1).await;
    running.stop().await.unwrap();
}

#[tokio::test]
async fn concurrency_limits_the_handlers_of_a_consumer() {
    crate::capture_logs();
    let (store, counts) = (MemoryStore::default(), Arc::new([0, 0, 0].map(AtomicU32::new)));
    let shared = Arc::clone(&counts);
    let handler = move |_: Context| {
        let counts = Arc::clone(&shared);
        async move {
            let [running, peak, done] = &*counts;
            peak.fetch_max(running.fetch_add(1, SeqCst) + 1, SeqCst);
            tokio::time::sleep(Duration::from_millis(20)).await;
            running.fetch_sub(1, SeqCst);
            done.fetch_add(1, SeqCst);
            Ok::<_, Failure>(())
        }
    };
    let consumer = Consumer::jobs(&jobs_with(&store, &["a", "b", "c", "d", "e", "f"]).await).concurrency(2);
    let running = Running::start(Service::builder(store).consume(consumer, Plain(handler)));
    until("all jobs", || counts[2].load(SeqCst) == 6).await;
    running.stop().await.unwrap();
    assert!(counts[1].load(SeqCst) <= 2);
}

#[test]
fn second_signal_exits_immediately() {
    const IS_CHILD: &str = "EINMAL_TEST_SIGNALS";
    if std::env::var_os(IS_CHILD).is_some() {
        let service = Service::builder(MemoryStore::default()).task("deaf", |_| pending());
        return tokio::runtime::Runtime::new().unwrap().block_on(service.run()).unwrap();
    }
    let mut child = Command::new(std::env::current_exe().unwrap());
    child
        .args(["--exact", "service_runner::second_signal_exits_immediately"])
        .env(IS_CHILD, "1")
        .env_remove("RUST_LOG");
    let mut child = child.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    for (expected, signal) in
        [("the service has started", Signal::TERM), ("send another signal", Signal::INT)]
    {
        assert!(log.any(|line| line.contains(expected)), "{expected}");
        kill_process(Pid::from_child(&child), signal).unwrap();
    }
    assert_eq!(child.wait().unwrap().code(), Some(130));
}

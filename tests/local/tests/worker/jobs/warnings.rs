//! Tests the warnings about work that nothing reads and about reused job IDs, and that a correct program logs none.

use std::time::Duration;

use einmal::claim::Token;
use einmal::jobs::{Enqueued, Job, JobError, Jobs};
use einmal::operator::{Actor, Operator};
use einmal::outbox::{Message, Outbox, Producer};
use einmal::relay::Relay;
use einmal::store::queue::QueueName;
use einmal::worker::Lanes;
use einmal::{Context, DedupStore, Failure, FjallConfig, FjallStore, Scope, SledConfig, SledStore};
use einmal_test_support::logs::TraceCapture;
use einmal_testkit::{Fault, ManualClock, Method};

use crate::common::outbox::{RunningRelay, ScriptedDestination, Store, is_queue_empty, run_for, store};
use crate::common::{MemoryDeadLetters, SECOND, config, settings, start};
use crate::jobs::RunningJobWorker;

const MINUTE: Duration = Duration::from_secs(60);

async fn succeed(_: Context) -> Result<(), Failure> {
    Ok(())
}

#[derive(Clone, Copy, Debug)]
enum Outage {
    Down,
    Hanging,
    /// Reads succeed, as they do on a standby.
    ReadOnly,
}

const OUTAGES: [Outage; 3] = [Outage::Down, Outage::Hanging, Outage::ReadOnly];

struct Site {
    clock: ManualClock,
    store: Store,
    logs: TraceCapture,
}

impl Site {
    fn new() -> Self {
        let clock = ManualClock::new();
        Self { store: store(&clock), clock, logs: TraceCapture::start_at_level(tracing::Level::WARN) }
    }

    fn jobs(&self, name: &str) -> Jobs {
        Jobs::builder(self.store.clone(), name).clock(self.clock.shared()).build().unwrap()
    }

    fn worker(&self, jobs: &Jobs) -> RunningJobWorker {
        RunningJobWorker::spawn(jobs.worker().build(self.store.clone(), succeed).unwrap())
    }

    fn settings(&self, destination: &str) -> einmal::Settings {
        settings(&self.clock, &MemoryDeadLetters::default()).outbox(Outbox::new([destination]))
    }

    async fn send(&self, destination: &'static str, delay: Duration) {
        let producer = Producer::with_settings(self.store.clone(), self.settings(destination)).unwrap();
        let _ = producer.send(destination, Message::to(destination).payload("a").after(delay)).await.unwrap();
    }

    fn relay(&self, destination: &str) -> RunningRelay {
        let relay = Relay::builder(self.store.clone()).clock(self.clock.shared());
        RunningRelay::spawn(
            relay.destination(destination, ScriptedDestination::new(&self.clock)).build().unwrap(),
        )
    }

    async fn run_for(&self, time: Duration) {
        run_for(&self.clock, time).await;
    }

    async fn outage(&self, outage: Outage, time: Duration) {
        let faults = self.store.faults();
        match outage {
            Outage::Down => faults.down(true),
            Outage::Hanging => faults.seeded(1, 1.0, &[Fault::HangBefore]),
            Outage::ReadOnly => {
                (1..=2 * time.as_secs())
                    .for_each(|nth| faults.at(Method::PurgeExpired, nth, Fault::ErrorBefore));
            }
        }
        self.run_for(time).await;
        faults.clear();
    }

    /// Returns the warnings that contain all of `parts`.
    fn warnings(&self, parts: &[&str]) -> Vec<String> {
        let events = self.logs.events.lock().unwrap();
        let lines = events.iter().map(|fields| format!("{fields:?}"));
        lines.filter(|line| parts.iter().all(|part| line.contains(part))).collect()
    }

    fn count(&self, parts: &[&str]) -> usize {
        self.warnings(parts).len()
    }

    #[track_caller]
    fn assert_silent(&self, name: &str) {
        assert_eq!(self.warnings(&[name]), [""; 0]);
    }
}

async fn schedule(jobs: &Jobs, id: &str, delay: Duration) {
    assert_eq!(jobs.enqueue(Job::new(id, "").after(delay)).await.unwrap(), Enqueued::New);
}

fn reasons(running: &RunningJobWorker) -> String {
    running.worker.health().read().reasons.join("; ")
}

#[tokio::test]
async fn scheduled_job_of_a_renamed_queue_is_reported_when_it_is_overdue_by_a_minute() {
    let site = Site::new();
    schedule(&site.jobs("stranded"), "a", 3 * MINUTE).await;
    let renamed = site.worker(&site.jobs("successor"));
    let _neighbour = site.worker(&site.jobs("bystander"));
    site.run_for(3 * MINUTE + 55 * SECOND).await;
    site.assert_silent("jobs:stranded");
    site.run_for(20 * SECOND).await;
    assert!(reasons(&renamed).contains("jobs:stranded"), "{}", reasons(&renamed));
    site.run_for(2 * MINUTE).await;
    assert_eq!(site.count(&["jobs:stranded", "if the queue was renamed"]), 1);

    let _old = site.worker(&site.jobs("stranded"));
    site.run_for(20 * SECOND).await;
    assert!(is_queue_empty(&site.store).await);
    assert_eq!(reasons(&renamed), "");
}

#[tokio::test]
async fn future_job_of_a_renamed_queue_is_logged_once_after_ten_minutes() {
    let site = Site::new();
    for name in ["abandoned", "elsewhere"] {
        schedule(&site.jobs(name), "a", 60 * MINUTE).await;
    }
    // Another process has the worker of this queue.
    let held = QueueName::new("jobs:elsewhere").unwrap();
    site.store.queue().unwrap().join_pool(Token::random(), &held, 20 * MINUTE).await.unwrap();
    let renamed = site.worker(&site.jobs("heir"));
    site.run_for(9 * MINUTE + 50 * SECOND).await;
    site.assert_silent("jobs:abandoned");
    site.run_for(3 * MINUTE).await;
    assert_eq!(site.count(&["jobs:abandoned", "scheduled", "if the queue was renamed"]), 1);
    assert_eq!(reasons(&renamed), "");
    site.assert_silent("jobs:elsewhere");
}

#[tokio::test]
async fn process_that_only_enqueues_reports_overdue_jobs_unless_they_are_paused() {
    let site = Site::new();
    schedule(&site.jobs("producer-old"), "a", 3 * MINUTE).await;
    schedule(&site.jobs("suspended"), "a", MINUTE).await;
    let operator = Operator::new(site.store.clone()).with_clock(site.clock.shared());
    let _ = operator.pause(&Scope::new("jobs:suspended").unwrap(), &Actor::new("ada", "test")).await.unwrap();
    let jobs = site.jobs("producer-new");
    schedule(&jobs, "a", 3 * MINUTE).await;
    site.run_for(3 * MINUTE + 50 * SECOND).await;
    site.assert_silent("jobs:producer-");
    site.run_for(20 * SECOND).await;
    assert_eq!(site.count(&["jobs:producer-old", "if the queue was renamed"]), 1);
    assert_eq!(site.count(&["jobs:producer-new", "no worker is running"]), 1);
    assert_eq!(site.count(&["jobs:suspended", "renamed"]), 0);
}

#[tokio::test]
async fn idle_consumer_reports_the_ready_and_overdue_messages_of_renamed_destinations() {
    let site = Site::new();
    site.send("former-ready", Duration::ZERO).await;
    site.send("former-delayed", 3 * MINUTE).await;
    let _consumer = start(site.store.clone(), succeed, site.settings("current"), config(Lanes::None));
    let _relay = site.relay("current");
    site.run_for(3 * MINUTE + 50 * SECOND).await;
    assert_eq!(site.count(&["former-ready", "if the queue was renamed"]), 1);
    site.assert_silent("former-delayed");
    site.run_for(20 * SECOND).await;
    assert_eq!(site.count(&["former-delayed", "if the queue was renamed"]), 1);
}

#[tokio::test]
async fn restart_with_overdue_work_logs_nothing() {
    let site = Site::new();
    schedule(&site.jobs("restarted"), "a", MINUTE).await;
    site.send("restarted-out", MINUTE).await;
    site.run_for(SECOND).await;
    site.clock.advance(60 * MINUTE);

    // A program can enqueue and send before its worker and its relay run.
    let jobs = site.jobs("restarted");
    schedule(&jobs, "b", Duration::ZERO).await;
    let _consumer = start(site.store.clone(), succeed, site.settings("restarted-out"), config(Lanes::None));
    site.run_for(5 * SECOND).await;
    let (worker, _relay) = (site.worker(&jobs), site.relay("restarted-out"));
    site.run_for(2 * MINUTE).await;
    assert!(is_queue_empty(&site.store).await);
    assert_eq!(reasons(&worker), "");
    site.assert_silent("restarted");
}

#[tokio::test]
async fn rolling_update_while_jobs_become_due_logs_nothing() {
    let site = Site::new();
    let (producer, _neighbour) = (site.jobs("rolled"), site.worker(&site.jobs("onlooker")));
    for number in 1..=20 {
        schedule(&producer, &number.to_string(), number * 10 * SECOND).await;
    }
    // The old workers are other processes, and are too busy to take a job.
    let (queue, name) = (site.store.queue().unwrap(), QueueName::new("jobs:rolled").unwrap());
    queue.join_pool(Token::random(), &name, 2 * MINUTE).await.unwrap();
    site.run_for(2 * MINUTE - SECOND).await;
    queue.join_pool(Token::random(), &name, 2 * MINUTE).await.unwrap();
    site.run_for(2 * MINUTE + 3 * SECOND).await;
    let worker = site.worker(&site.jobs("rolled"));
    site.run_for(MINUTE).await;
    assert!(is_queue_empty(&site.store).await);
    assert_eq!(reasons(&worker), "");
    site.assert_silent("jobs:rolled");
}

#[tokio::test]
async fn job_that_becomes_due_between_two_workers_logs_nothing() {
    let site = Site::new();
    let (producer, _neighbour) = (site.jobs("gap"), site.worker(&site.jobs("witness")));
    schedule(&producer, "a", 2 * MINUTE).await;
    site.run_for(2 * MINUTE + 45 * SECOND).await;
    let _worker = site.worker(&site.jobs("gap"));
    site.run_for(MINUTE).await;
    assert!(is_queue_empty(&site.store).await);
    site.assert_silent("jobs:gap");
}

/// The relay and the job worker are in other processes, and need a few seconds to reconnect.
#[tokio::test]
async fn work_that_arrives_just_before_a_store_outage_logs_nothing() {
    for outage in OUTAGES {
        let site = Site::new();
        let _consumer = start(site.store.clone(), succeed, site.settings("calm-out"), config(Lanes::None));
        let jobs = site.jobs("calm");
        schedule(&jobs, "a", Duration::ZERO).await;
        let worker = site.worker(&jobs);
        site.run_for(SECOND).await;
        worker.task.abort();
        site.run_for(2 * MINUTE).await;

        schedule(&jobs, "b", Duration::ZERO).await;
        site.send("calm-out", Duration::ZERO).await;
        site.outage(outage, 2 * MINUTE).await;
        site.run_for(6 * SECOND).await;
        let _holders = (site.worker(&jobs), site.relay("calm-out"));
        site.run_for(MINUTE).await;
        assert!(is_queue_empty(&site.store).await, "{outage:?}");
        assert_eq!(site.warnings(&["calm", "is running for"]), [""; 0], "{outage:?}");
    }
}

#[tokio::test]
async fn store_outage_does_not_count_as_time_without_a_holder() {
    for outage in OUTAGES {
        let site = Site::new();
        schedule(&site.jobs("absent"), "a", Duration::ZERO).await;
        site.send("absent-out", Duration::ZERO).await;
        let consumer = start(site.store.clone(), succeed, site.settings("absent-out"), config(Lanes::None));
        let reported = || {
            let reasons = consumer.worker.health().read().reasons.concat();
            let is_logged = |parts| site.count(parts) > 0;
            let no_relay = is_logged(&["absent-out", "no relay is running"]);
            [
                no_relay,
                is_logged(&["jobs:absent", "if the queue was renamed"]),
                reasons.contains("jobs:absent"),
            ]
        };
        site.run_for(6 * SECOND).await;
        site.outage(outage, 2 * MINUTE).await;
        site.run_for(4 * SECOND).await;
        assert_eq!(reported(), [false; 3], "{outage:?}");
        site.run_for(20 * SECOND).await;
        assert_eq!(reported(), [true, false, false], "{outage:?}");
        site.run_for(50 * SECOND).await;
        assert_eq!(reported(), [true; 3], "{outage:?}");
    }
}

async fn assert_overdue_job_has_an_age(store: impl DedupStore + Clone, clock: &ManualClock) {
    let jobs = Jobs::builder(store.clone(), "aged").clock(clock.shared()).build().unwrap();
    store.queue().unwrap().push(vec![jobs.entry(Job::new("a", "").after(MINUTE)).unwrap()]).await.unwrap();
    for (seconds, expected) in [(110, None), (20, Some(70))] {
        clock.advance(seconds * SECOND);
        let oldest = store.queue().unwrap().look().await.unwrap()[0].oldest;
        assert_eq!(oldest.map(|age| age.as_secs()), expected);
    }
}

#[tokio::test]
async fn embedded_stores_report_the_age_of_an_overdue_job() {
    let (clock, directory) = (ManualClock::new(), tempfile::tempdir().unwrap());
    let sled = SledConfig::builder(directory.path().join("sled")).clock(clock.shared()).build().unwrap();
    assert_overdue_job_has_an_age(SledStore::open(sled).await.unwrap(), &clock).await;
    let fjall = FjallConfig::builder(directory.path().join("fjall")).clock(clock.shared()).build().unwrap();
    assert_overdue_job_has_an_age(FjallStore::open(fjall).await.unwrap(), &clock).await;
}

#[tokio::test]
async fn reused_job_id_is_an_error_without_its_payload_and_a_duplicate_is_not() {
    let site = Site::new();
    let job = |id: &str, payload: &'static str| Job::new(id, payload);
    // Each handle stands for another start of the program.
    for _ in 0..2 {
        site.jobs("reused").enqueue_all([job("first", "a"), job("second", "a")]).await.unwrap();
    }
    site.assert_silent("jobs:reused");
    let jobs = site.jobs("reused");
    let error = jobs.enqueue(job("first", "SECRET")).await.unwrap_err().to_string();
    assert!(error.contains("first") && error.contains("its own ID") && !error.contains("SECRET"), "{error}");
    let results = jobs.enqueue_all([job("third", "a"), job("second", "SECRET")]).await.unwrap();
    assert!(matches!(results[..], [Ok(Enqueued::New), Err(JobError::Conflict(_))]), "{results:?}");
    let logged = |part| site.count(&["jobs:reused", "different content", part]);
    assert_eq!(["first", "second", "third", "SECRET"].map(logged), [0, 1, 0, 0]);
}

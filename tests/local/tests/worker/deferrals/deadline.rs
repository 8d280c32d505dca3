//! Tests that one deadline, `max_age`, ends errors, outages and snoozes.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::claim::Phase;
use einmal::jobs::{Job, Jobs, Status};
use einmal::worker::{DurableRetries, Lanes, WorkerBuilder};
use einmal::{
    Context, DedupKey, DedupStore, FailReason, Failure, MemoryStore, MessageId, Policy, PolicyBuilder, Reply,
    Scope,
};

use super::snooze;
use crate::common::controlled::*;
use crate::common::outbox::run_until;
use crate::common::*;
use crate::jobs::RunningJobWorker;

const HOUR: Duration = Duration::from_secs(3600);
const MAX_AGE: Duration = HOUR;

type Step = fn() -> Failure;

#[derive(Clone, Copy, Debug)]
enum Source {
    Job,
    /// A broker's message, which moves into the store when it first has to wait.
    Broker,
    /// A broker's message without durable retries.
    InPlace,
}

const SOURCES: [Source; 2] = [Source::Job, Source::Broker];

/// The message "payout", whose handler follows a script and snoozes when that is empty.
struct Payout {
    rig: Rig,
    store: MemoryStore,
    key: DedupKey,
    script: Arc<Mutex<VecDeque<Step>>>,
    _job_worker: Option<RunningJobWorker>,
    _worker: Option<RunningWorker>,
}

fn with_max_age() -> PolicyBuilder {
    Policy::builder().max_age(MAX_AGE)
}

impl Payout {
    async fn start(source: Source, policy: PolicyBuilder) -> Self {
        let rig = Rig::default();
        let store = rig.store();
        let script = Arc::new(Mutex::new(VecDeque::<Step>::new()));
        let calls = rig.calls.clone();
        let steps = Arc::clone(&script);
        let handler = move |context: Context| {
            calls.append(context.key().id().as_str());
            let step = steps.lock().unwrap().pop_front();
            std::future::ready(Err::<Reply, _>(step.unwrap_or(snooze)()))
        };
        let policy = policy.build().unwrap();
        let jobs = Jobs::builder(store.clone(), "q").clock(rig.clock.shared()).build().unwrap();
        let mut job_worker = None;
        let mut worker = None;
        let key = match source {
            Source::Job => {
                let builder = jobs.worker().policy(policy);
                job_worker = Some(RunningJobWorker::spawn(builder.build(store.clone(), handler).unwrap()));
                let _ = jobs.enqueue(Job::new("payout", "")).await.unwrap();
                DedupKey::new(Scope::new("jobs:q").unwrap(), MessageId::new("payout").unwrap())
            }
            Source::Broker | Source::InPlace => {
                let retries = matches!(source, Source::Broker).then(DurableRetries::default);
                let builder = WorkerBuilder::new(rig.clone(), config(Lanes::Partition));
                let builder = builder.policy(policy).durable_retries(retries).circuit_breaker(None);
                let running = worker.insert(run(builder.build(store.clone(), handler).unwrap()));
                running.source.push(delivery(0, "payout"));
                key("payout")
            }
        };
        Self { rig, store, key, script, _job_worker: job_worker, _worker: worker }
    }

    fn add(&self, steps: &[Step], times: usize) {
        self.script.lock().unwrap().extend(steps.repeat(times));
    }

    /// Runs `steps` the given number of `times`, or until the message is dead-lettered.
    async fn play(&self, steps: &[Step], times: usize) {
        self.add(steps, times);
        let is_over = async || self.script.lock().unwrap().is_empty() || self.end().await.is_some();
        run_until(&self.rig.clock, is_over).await;
        run_until_idle().await;
    }

    /// Returns the reason and the counted failures of the message, if it is dead-lettered.
    async fn end(&self) -> Option<(FailReason, u32)> {
        let record = self.store.get(&self.key).await.unwrap()?;
        let Phase::Failed(failed) = record.phase else { return None };
        Some((failed.reason, record.counters.failures))
    }
}

#[tokio::test]
async fn deadline_ends_errors_outages_and_snoozes_alike() {
    for source in [Source::Job, Source::Broker, Source::InPlace] {
        for step in [plain_error, unavailable, snooze] {
            // `max_attempts` does not lift the deadline.
            let payout = Payout::start(source, with_max_age().max_attempts(1000)).await;
            payout.add(&[step], 10_000);
            payout.rig.wait(MAX_AGE - MINUTE).await;
            assert_eq!(payout.end().await, None, "{source:?}: {:?}", step());
            // Without durable retries, the last delay of the backoff can take five minutes.
            let margin = if matches!(source, Source::InPlace) { 6 * MINUTE } else { 2 * MINUTE };
            payout.rig.wait(margin).await;
            assert!(payout.end().await.is_some(), "{source:?}: {:?}", step());
        }
    }
}

#[tokio::test]
async fn message_gets_five_tries_even_after_its_deadline() {
    for source in SOURCES {
        for step in [plain_error, unavailable] {
            let payout = Payout::start(source, Policy::builder().max_age(SECOND)).await;
            payout.play(&[step], 10).await;
            assert!(payout.end().await.is_some(), "{source:?}");
            assert_eq!(payout.rig.call_count(), 5, "{source:?}: {:?}", step());
        }
    }
}

#[tokio::test]
async fn max_attempts_counts_the_failures_between_snoozes() {
    for source in SOURCES {
        let payout = Payout::start(source, with_max_age().max_attempts(8)).await;
        payout.play(&[plain_error, snooze], 10).await;
        assert_eq!(payout.end().await, Some((FailReason::Attempts, 8)), "{source:?}");
    }
}

#[tokio::test]
async fn max_attempts_does_not_lift_the_default_deadline() {
    let payout = Payout::start(Source::Job, Policy::builder().max_attempts(1000)).await;
    payout.play(&[plain_error], 4).await;
    payout.play(&[|| Failure::snooze(19 * HOUR), plain_error], 1).await;
    assert_eq!(payout.end().await, Some((FailReason::Attempts, 5)));
}

/// The handler snoozes after a 429, and fails after a 503.
#[tokio::test]
async fn alternating_throttles_and_errors_keep_their_backoff_early_and_late_in_life() {
    // After the early retries of the first 15 minutes, each delay is at least five minutes.
    const MAX_ERRORS: usize = 20 / 5 + 1;
    let month = Policy::builder().max_age(30 * 24 * HOUR);
    for source in SOURCES {
        for error in [plain_error, unavailable] {
            for (policy, is_late) in [(Policy::builder(), false), (month, false), (month, true)] {
                let payout = Payout::start(source, policy).await;
                if is_late {
                    // This passes the default deadline.
                    payout.play(&[|| Failure::snooze(19 * HOUR), error], 1).await;
                }
                payout.add(&[error, || Failure::snooze(SECOND)], 2000);
                payout.rig.wait(20 * MINUTE).await;
                let early_calls = payout.rig.call_count();
                payout.rig.wait(20 * MINUTE).await;
                let calls = payout.rig.call_count() - early_calls;
                assert!((1..=2 * MAX_ERRORS).contains(&calls), "{source:?}, late: {is_late}: {calls}");
                assert_eq!(payout.end().await, None);
            }
        }
    }
}

#[tokio::test]
async fn deadline_of_a_job_from_a_backlog_counts_from_its_first_attempt_across_a_restart() {
    for step in [plain_error, unavailable, snooze] {
        let rig = Rig::default();
        let jobs = Jobs::builder(rig.store(), "q").clock(rig.clock.shared()).build().unwrap();
        let _ = jobs.enqueue(Job::new("late", "")).await.unwrap();
        rig.clock.advance(3 * MAX_AGE);
        for (run_for, is_dead) in [(MAX_AGE / 2, false), (MAX_AGE / 2 - MINUTE, false), (2 * MINUTE, true)] {
            let builder = jobs.worker().policy(with_max_age().build().unwrap());
            let worker =
                builder.handle(move |_: Context| std::future::ready(Err::<Reply, _>(step()))).unwrap();
            let running = RunningJobWorker::spawn(worker);
            rig.wait(run_for).await;
            let is_failed = matches!(jobs.status("late").await.unwrap(), Some(Status::Failed(_)));
            assert_eq!(is_failed, is_dead, "{:?} after {run_for:?}", step());
            drive(&rig.clock, running.stop()).await;
        }
    }
}

//! Tests that a snooze ends a run of failures, but only if `max_age` is set and the retry period has ended.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::claim::Phase;
use einmal::jobs::{Job, Jobs};
use einmal::worker::{CircuitBreaker, DurableRetries, Lanes, WorkerBuilder};
use einmal::{
    Context, DedupKey, DedupStore, FailReason, Failure, MemoryStore, MessageId, Policy, PolicyBuilder, Reply,
    Scope,
};

use super::snooze;
use crate::common::controlled::*;
use crate::common::outbox::run_until;
use crate::common::*;
use crate::jobs::RunningJobWorker;

const PERIOD: Duration = Duration::from_secs(120);
const MAX_AGE: Duration = Duration::from_secs(3600);

type Step = fn() -> Failure;

#[derive(Clone, Copy, Debug)]
enum Source {
    Job,
    /// A broker's message, which moves into the store when it first has to wait.
    Broker,
}

const SOURCES: [Source; 2] = [Source::Job, Source::Broker];

/// The message "payout", whose handler follows a script and snoozes when that is empty. Any other message fails.
struct Payout {
    rig: Rig,
    store: MemoryStore,
    key: DedupKey,
    script: Arc<Mutex<VecDeque<Step>>>,
    jobs: Jobs,
    _job_worker: Option<RunningJobWorker>,
    _worker: Option<RunningWorker>,
}

fn with_max_age() -> PolicyBuilder {
    Policy::builder().max_age(MAX_AGE)
}

impl Payout {
    async fn start(source: Source, policy: PolicyBuilder, period: Duration) -> Self {
        let rig = Rig::default();
        let store = rig.store();
        let script = Arc::new(Mutex::new(VecDeque::<Step>::new()));
        let calls = rig.calls.clone();
        let steps = Arc::clone(&script);
        let handler = move |context: Context| {
            let id = context.key().id().as_str();
            calls.append(id);
            let step =
                if id == "payout" { steps.lock().unwrap().pop_front() } else { Some(plain_error as Step) };
            std::future::ready(Err::<Reply, _>(step.unwrap_or(snooze)()))
        };
        let policy = policy.build().unwrap();
        let retries = DurableRetries::default().period(period);
        let jobs = Jobs::builder(store.clone(), "q").clock(rig.clock.shared()).build().unwrap();
        let mut job_worker = None;
        let mut worker = None;
        let key = match source {
            Source::Job => {
                let breaker = CircuitBreaker::default().failures(2).max_open(20 * SECOND);
                let builder = jobs.worker().policy(policy).durable_retries(retries).circuit_breaker(breaker);
                job_worker = Some(RunningJobWorker::spawn(builder.build(store.clone(), handler).unwrap()));
                let _ = jobs.enqueue(Job::new("payout", "")).await.unwrap();
                DedupKey::new(Scope::new("jobs:q").unwrap(), MessageId::new("payout").unwrap())
            }
            Source::Broker => {
                let builder = WorkerBuilder::new(rig.clone(), config(Lanes::Partition));
                let builder = builder.policy(policy).durable_retries(retries);
                let running = worker.insert(run(builder.build(store.clone(), handler).unwrap()));
                running.source.push(delivery(0, "payout"));
                key("payout")
            }
        };
        Self { rig, store, key, script, jobs, _job_worker: job_worker, _worker: worker }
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
async fn one_error_long_after_an_outage_is_retried() {
    for source in SOURCES {
        let payout = Payout::start(source, with_max_age(), PERIOD).await;
        payout.play(&[unavailable], 5).await;
        payout.rig.wait(2 * PERIOD).await;
        payout.play(&[plain_error, snooze], 1).await;
        assert_eq!(payout.end().await, None, "{source:?}");
    }
}

#[tokio::test]
async fn snooze_that_outlasts_the_period_ends_a_run_of_failures() {
    for source in SOURCES {
        let payout = Payout::start(source, with_max_age(), PERIOD).await;
        payout.play(&[unavailable], 5).await;
        payout.play(&[|| Failure::snooze(PERIOD), plain_error, snooze], 1).await;
        assert_eq!(payout.end().await, None, "{source:?}");
    }
}

#[tokio::test]
async fn only_five_errors_in_a_row_end_a_snoozing_message() {
    for source in SOURCES {
        let payout = Payout::start(source, with_max_age(), PERIOD).await;
        payout.rig.wait(PERIOD).await;
        payout.play(&[plain_error, snooze], 6).await;
        payout.play(&[plain_error, plain_error, plain_error, plain_error, snooze], 2).await;
        assert_eq!(payout.end().await, None, "{source:?}");
        payout.play(&[plain_error], 10).await;
        assert_eq!(payout.end().await, Some((FailReason::Attempts, 6 + 8 + 5)), "{source:?}");
    }
}

#[tokio::test]
async fn snooze_ends_no_run_of_failures_without_max_age() {
    for source in SOURCES {
        let payout = Payout::start(source, Policy::builder(), PERIOD).await;
        payout.rig.wait(PERIOD).await;
        payout.play(&[plain_error, snooze], 10).await;
        assert_eq!(payout.end().await, Some((FailReason::Attempts, 5)), "{source:?}");
    }
}

#[tokio::test]
async fn max_attempts_counts_the_failures_of_all_runs() {
    for source in SOURCES {
        let payout = Payout::start(source, with_max_age().max_attempts(8), PERIOD).await;
        payout.rig.wait(PERIOD).await;
        payout.play(&[plain_error, snooze], 10).await;
        assert_eq!(payout.end().await, Some((FailReason::Attempts, 8)), "{source:?}");
    }
}

#[tokio::test]
async fn max_age_ends_a_handler_that_alternates() {
    for source in SOURCES {
        let payout = Payout::start(source, Policy::builder().max_age(3 * PERIOD), PERIOD).await;
        payout.rig.wait(PERIOD).await;
        payout.play(&[plain_error, snooze], 100).await;
        let reason = payout.end().await.map(|(reason, _)| reason);
        assert_eq!(
            reason,
            Some(FailReason::Parked("snoozed for longer than `max_age`".to_owned())),
            "{source:?}"
        );
    }
}

#[tokio::test]
async fn postponement_by_an_adapter_ends_no_run_of_failures() {
    for source in SOURCES {
        let payout = Payout::start(source, with_max_age(), PERIOD).await;
        payout.rig.wait(PERIOD).await;
        payout.play(&[plain_error, || Failure::postponed(SECOND)], 10).await;
        assert_eq!(payout.end().await, Some((FailReason::Attempts, 5)), "{source:?}");
    }
}

#[tokio::test]
async fn open_breaker_ends_no_run_of_failures() {
    let payout = Payout::start(Source::Job, with_max_age(), PERIOD).await;
    payout.rig.wait(PERIOD).await;
    payout.play(&[plain_error], 2).await;
    let _ = payout.jobs.enqueue(Job::new("other", "")).await.unwrap();
    payout.play(&[plain_error], 100).await;
    let errors = 2 + 100 - payout.script.lock().unwrap().len();
    assert!(errors > 5, "the breaker has postponed none of {errors} errors");
    assert_eq!(payout.end().await, Some((FailReason::Attempts, 5)));
}

/// The handler snoozes after a 429, and fails after a 503.
#[tokio::test]
async fn alternating_throttles_and_errors_keep_their_backoff_during_the_period() {
    // After the early retries of the first 15 minutes, each delay is at least five minutes.
    const MAX_ERRORS: usize = 20 / 5 + 1;
    for source in SOURCES {
        for error in [plain_error, unavailable] {
            for policy in [Policy::builder(), with_max_age()] {
                let payout = Payout::start(source, policy, MAX_AGE).await;
                payout.add(&[error, || Failure::snooze(SECOND)], 2000);
                payout.rig.wait(20 * MINUTE).await;
                let early_calls = payout.rig.call_count();
                payout.rig.wait(20 * MINUTE).await;
                let calls = payout.rig.call_count() - early_calls;
                assert!((1..=2 * MAX_ERRORS).contains(&calls), "{source:?}: {calls}");
                assert_eq!(payout.end().await, None);
            }
        }
    }
}

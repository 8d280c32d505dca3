//! Tests that an accepted job is durable, does not expire while it waits, and runs once. They also cover delayed,
//! dead-lettered, redriven and cancelled jobs.

mod amend;
mod embedded_stores;
mod expiry;
mod limits;
mod sent;
mod warnings;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use einmal::jobs::{Enqueued, Job, JobError, JobLetters, JobWorker, JobWorkerBuilder, Jobs, Status};
use einmal::operator::{Filter, Operator};
use einmal::outbox::{Bound, Message, Outbox};
use einmal::store::queue::{Entry, EntryId, ListKind, NoteRequest, QueueName};
use einmal::{
    Answer, Answers, Clock, Context, DedupKey, DedupStore, Disposition, Failure, Handler, Idempotent,
    MemoryStore, MessageId, Reply, Scope, Settled, StoreErrorKind,
};
use einmal_test_support::logs::Logs;
use einmal_testkit::ManualClock;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::common::outbox::{Store, is_queue_empty, run_for, run_until, store};
use crate::common::{
    Gates, Journal, LEASE, MemoryDeadLetters, SECOND, drive, gated_handler, policy, settings, with_timeout,
};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// A job worker that runs in a background task.
pub(crate) struct RunningJobWorker {
    pub(crate) worker: Arc<JobWorker>,
    stop: CancellationToken,
    pub(crate) task: JoinHandle<()>,
}

impl RunningJobWorker {
    pub(crate) fn spawn(worker: JobWorker) -> Self {
        let (worker, stop) = (Arc::new(worker), CancellationToken::new());
        let (running, shutdown) = (Arc::clone(&worker), stop.clone());
        Self { worker, stop, task: tokio::spawn(async move { _ = running.run(shutdown).await.unwrap() }) }
    }

    pub(crate) async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }
}

struct Fixture {
    clock: ManualClock,
    store: Store,
    jobs: Jobs,
    journal: Journal,
    gates: Gates,
}

impl Fixture {
    fn new() -> Self {
        let clock = ManualClock::new();
        let store = store(&clock);
        let jobs = Jobs::builder(store.clone(), "q").clock(clock.shared()).build().unwrap();
        Self { clock, store, jobs, journal: Journal::default(), gates: Gates::default() }
    }

    fn worker(&self) -> JobWorkerBuilder {
        self.jobs.worker().policy(policy().max_attempts(5).build().unwrap())
    }

    fn start(&self, handler: impl Handler) -> RunningJobWorker {
        RunningJobWorker::spawn(self.worker().build(self.store.clone(), handler).unwrap())
    }

    fn start_gated(&self) -> RunningJobWorker {
        self.start(gated_handler(&self.journal, &self.gates))
    }

    async fn enqueue(&self, id: &'static str) -> Enqueued {
        self.jobs.enqueue(Job::new(id, id)).await.unwrap()
    }

    async fn status(&self, id: &str) -> Option<Status> {
        self.jobs.status(id).await.unwrap()
    }

    async fn wait_until_queue_is_empty(&self) {
        run_until(&self.clock, async || is_queue_empty(&self.store).await).await;
    }
}

fn key(id: &str) -> DedupKey {
    DedupKey::new(Scope::new("jobs:q").unwrap(), MessageId::new(id).unwrap())
}

#[tokio::test]
async fn duplicate_job_runs_once_and_different_content_is_a_conflict() {
    let fixture = Fixture::new();
    fixture.gates.close("a");
    assert_eq!((fixture.status("a").await, fixture.enqueue("a").await), (None, Enqueued::New));
    assert!(matches!(fixture.enqueue("a").await, Enqueued::Known(Status::Open { .. })), "before the run");
    let _job_worker = fixture.start_gated();
    fixture.journal.wait_count("run a", 1).await;
    assert!(matches!(fixture.enqueue("a").await, Enqueued::Known(Status::Open { .. })), "during the run");
    assert!(matches!(fixture.jobs.enqueue(Job::new("a", "other")).await, Err(JobError::Conflict(_))));
    fixture.gates.open("a");
    assert!(matches!(with_timeout(fixture.jobs.wait("a", DAY)).await.unwrap(), Some(Status::Done(_))));
    assert!(is_queue_empty(&fixture.store).await, "the entry is removed with the outcome");
    assert!(matches!(fixture.enqueue("a").await, Enqueued::Known(Status::Done(_))), "after the run");

    let other = fixture.jobs.in_scope(Scope::new("tenant").unwrap());
    assert_eq!(other.enqueue(Job::new("a", "of tenant")).await.unwrap(), Enqueued::New);
    fixture.wait_until_queue_is_empty().await;
    assert_eq!(fixture.journal.lines(), ["run a", "end a", "run of tenant", "end of tenant"]);
}

#[tokio::test]
async fn job_does_not_expire_before_its_outcome_and_its_retention_starts_then() {
    let fixture = Fixture::new();
    let ids = ["done", "rejected", "ignored"];
    for id in ids {
        fixture.enqueue(id).await;
    }
    fixture.clock.advance(400 * DAY);
    let failing = fixture.start(async |_: Context| Err::<(), _>(Failure::retry_after(200 * SECOND)));
    run_until(&fixture.clock, async || failing.worker.summary().not_yet == 3).await;
    drive(&fixture.clock, failing.stop()).await;
    fixture.clock.advance(400 * DAY);
    assert!(
        matches!(fixture.enqueue("done").await, Enqueued::Known(Status::Open { .. })),
        "the job must not expire after a failed attempt either"
    );

    let job_worker = fixture.start(async |context: Context| match (context.payload(), context.attempt()) {
        (b"done", 2) => Ok(()),
        (b"ignored", 2) => Err(Failure::ignore()),
        _ => Err(Failure::reject("no")),
    });
    fixture.wait_until_queue_is_empty().await;
    drive(&fixture.clock, job_worker.stop()).await;
    fixture.clock.advance(8 * DAY - 60 * SECOND);
    assert!(matches!(fixture.status("done").await, Some(Status::Done(_))));
    assert!(matches!(fixture.status("rejected").await, Some(Status::Failed(_))));
    assert_eq!(fixture.status("ignored").await, None);
    fixture.clock.advance(60 * SECOND);
    for id in ids {
        assert_eq!(fixture.store.get(&key(id)).await.unwrap(), None, "{id}");
    }
}

#[tokio::test]
async fn delayed_job_does_not_run_before_it_is_due() {
    let fixture = Fixture::new();
    let now = SystemTime::UNIX_EPOCH + Duration::from_micros(fixture.clock.wall().as_micros());
    let jobs = [
        Job::new("after", "after").after(100 * SECOND),
        Job::new("at", "at").not_before(now + 50 * SECOND),
        Job::new("past", "past").not_before(now - DAY),
    ];
    fixture.jobs.enqueue_all(jobs).await.unwrap();
    let _job_worker = fixture.start_gated();
    // Each step lets some seconds pass, and names the number of jobs that must have ended by then.
    for (seconds, ended) in [(48, 1), (5, 2), (44, 2), (6, 3)] {
        run_for(&fixture.clock, seconds * SECOND).await;
        assert_eq!(fixture.journal.lines().len(), 2 * ended, "{:?}", fixture.journal.lines());
    }
}

#[tokio::test]
async fn jobs_move_immediately_after_a_shutdown_and_after_lease_expiry_after_a_crash() {
    let fixture = Fixture::new();
    fixture.gates.close("slow");
    let first = fixture.start_gated();
    fixture.enqueue("slow").await;
    fixture.journal.wait_count("run slow", 1).await;
    let (began, stopping) = (fixture.clock.monotonic(), tokio::spawn(first.stop()));
    fixture.enqueue("next").await;
    let second = fixture.start_gated();
    run_until(&fixture.clock, async || fixture.journal.count("end next") == 1).await;
    assert!(
        fixture.clock.monotonic() < began + 3 * SECOND && !stopping.is_finished(),
        "the second worker must take over while the first still drains"
    );
    drive(&fixture.clock, stopping).await.unwrap();
    run_until(&fixture.clock, async || fixture.journal.count("run slow") == 2).await;

    second.task.abort();
    let (died, _third) = (fixture.clock.monotonic(), fixture.start_gated());
    run_until(&fixture.clock, async || fixture.journal.count("run slow") == 3).await;
    assert!(fixture.clock.monotonic() >= died + LEASE / 2);
    fixture.gates.open("slow");
    fixture.wait_until_queue_is_empty().await;
    assert_eq!(fixture.journal.count("end slow"), 1);
}

#[tokio::test]
async fn draining_worker_is_not_reported_as_missing() {
    let (fixture, logs) = (Fixture::new(), Logs::default());
    // With a single subscriber, `tracing` caches the interest of whichever thread logs first.
    let [first, _second] = [(); 2].map(|()| logs.subscriber(tracing::Level::WARN));
    let _capture = tracing::dispatcher::set_default(&first);
    let config = einmal::worker::WorkerConfig { drain: 60 * SECOND, ..Default::default() };
    let policy = policy().time_limit(60 * SECOND).build().unwrap();
    // As in a service, the handlers' outbox includes the job queue.
    let builder =
        fixture.jobs.worker().policy(policy).worker(config).outbox(Outbox::new(["jobs:q", "jobs:unread"]));
    let handler = gated_handler(&fixture.journal, &fixture.gates);
    let running = RunningJobWorker::spawn(builder.build(fixture.store.clone(), handler).unwrap());
    fixture.gates.close("slow");
    fixture.enqueue("slow").await;
    fixture.journal.wait_count("run slow", 1).await;
    running.stop.cancel();
    fixture.enqueue("next").await;
    let unread =
        Jobs::builder(fixture.store.clone(), "unread").clock(fixture.clock.shared()).build().unwrap();
    unread.enqueue(Job::new("a", "a")).await.unwrap();
    run_for(&fixture.clock, 30 * SECOND).await;
    assert!(!running.task.is_finished());
    let warnings = ["jobs:q", "jobs:unread"].map(|queue| logs.count(&["is running for them", queue]));
    assert_eq!(warnings, [0, 1], "{}", logs.text());
    assert!(!running.worker.health().read().reasons.concat().contains("jobs:q"));
}

#[tokio::test]
async fn failed_job_is_stored_as_a_dead_letter_and_can_be_redriven_once() {
    let fixture = Fixture::new();
    fixture.jobs.enqueue(Job::new("a", "a").header("kind", "mail")).await.unwrap();
    let failing = fixture.start(async |_: Context| Err::<(), _>(Failure::retry("no\0line")));
    fixture.wait_until_queue_is_empty().await;
    drive(&fixture.clock, failing.stop()).await;
    let [dead_letter] = &fixture.jobs.dead_letters(10).await.unwrap()[..] else {
        panic!("expected one dead letter")
    };
    assert_eq!((&*dead_letter.reason, dead_letter.history.failures), ("attempts", 5));
    assert_eq!(
        (dead_letter.history.last_error.as_deref(), &dead_letter.key),
        (Some("no line"), &Some(key("a")))
    );
    assert_eq!(dead_letter.delivery.as_ref().unwrap().header("kind").flatten().next().unwrap(), "mail");

    // `QueueStore::resend` only puts the entry back into the queue. Unlike a redrive, it leaves the key marked as
    // failed, so the job must become a dead letter again.
    let (queue, name) = (fixture.store.queue().unwrap(), QueueName::new(fixture.jobs.name()).unwrap());
    let number = queue.list(&name, ListKind::Dead, None, 1).await.unwrap().entries[0].number;
    assert_eq!(queue.resend(&name, vec![number]).await.unwrap(), 1);
    let _capture = einmal_test_support::logs::TraceCapture::start();
    let _job_worker = fixture.start_gated();
    fixture.wait_until_queue_is_empty().await;
    let [dead_letter] = &fixture.jobs.dead_letters(10).await.unwrap()[..] else {
        panic!("the job must be a dead letter again")
    };
    let lines = einmal_test_support::logs::take_lines();
    assert_eq!(lines.matches("ERROR the message's ID has failed before").count(), 1, "{lines}");
    assert!(fixture.journal.lines().is_empty());

    assert!(fixture.jobs.redrive(dead_letter).await.unwrap());
    fixture.wait_until_queue_is_empty().await;
    assert!(!fixture.jobs.redrive(dead_letter).await.unwrap());
    assert_eq!((fixture.journal.count("end a"), fixture.jobs.dead_letters(10).await.unwrap().len()), (1, 0));
}

#[tokio::test]
async fn job_redrive_writes_the_audit_entry_and_headers_of_an_operator_redrive() {
    let fixture = Fixture::new();
    let _job_worker = fixture.start(async |_: Context| Err::<(), _>(Failure::reject("no")));
    fixture.enqueue("a").await;
    fixture.wait_until_queue_is_empty().await;
    let first = fixture.jobs.dead_letters(10).await.unwrap().remove(0);
    assert!(fixture.jobs.redrive(&first).await.unwrap());
    fixture.wait_until_queue_is_empty().await;

    let operator = Operator::new(fixture.store.clone());
    let [again] = &operator.dead_letters(&Filter::default(), 10).await.unwrap()[..] else { panic!() };
    assert_eq!((again.redrives, again.failed_before.as_deref()), (1, Some("rejected: no")));
    assert!(!fixture.jobs.redrive(&first).await.unwrap(), "a refused redrive is not audited");
    let [entry] = &operator.audit(10).await.unwrap()[..] else { panic!() };
    assert_eq!(
        (&*entry.action, &*entry.actor.who, &entry.key),
        ("redrive", "Jobs::redrive", &Some(key("a")))
    );

    let queues = fixture.store.queue().unwrap().look().await.unwrap();
    assert_eq!(Vec::from_iter(queues.iter().map(|counts| counts.queue.as_str())), [fixture.jobs.name()]);
}

#[tokio::test]
async fn job_redrive_uses_the_payload_that_the_caller_corrected() {
    let fixture = Fixture::new();
    let _job_worker = fixture.start(async |context: Context| match context.payload() {
        b"corrected" => Ok(()),
        _ => Err(Failure::reject("no")),
    });
    fixture.enqueue("a").await;
    fixture.wait_until_queue_is_empty().await;
    let mut dead_job = fixture.jobs.dead_letters(10).await.unwrap().remove(0);
    let position = dead_job.delivery.as_ref().unwrap().position().clone();
    dead_job.delivery = Some(einmal::Delivery::new(position, Some("corrected".into())));
    assert!(fixture.jobs.redrive(&dead_job).await.unwrap());
    fixture.wait_until_queue_is_empty().await;
    assert!(matches!(fixture.jobs.status("a").await.unwrap(), Some(Status::Done(_))));
}

#[tokio::test]
async fn redriven_dead_letter_cannot_redrive_a_later_failure() {
    let fixture = Fixture::new();
    let _job_worker = fixture.start(async |_: Context| Err::<(), _>(Failure::reject("no")));
    fixture.enqueue("a").await;
    fixture.wait_until_queue_is_empty().await;
    let first = fixture.jobs.dead_letters(10).await.unwrap().remove(0);
    assert!(fixture.jobs.redrive(&first).await.unwrap());
    fixture.wait_until_queue_is_empty().await;
    assert!(!fixture.jobs.redrive(&first).await.unwrap());
    let [second] = &fixture.jobs.dead_letters(10).await.unwrap()[..] else {
        panic!("expected one dead letter")
    };
    assert!(fixture.jobs.redrive(second).await.unwrap());
}

#[tokio::test]
async fn failed_job_stays_queued_until_its_dead_letter_is_confirmed() {
    let (fixture, dead_letters) = (Fixture::new(), MemoryDeadLetters::default());
    dead_letters.fail_next(3);
    let worker = fixture.worker().dead_letters(Some(JobLetters::To(Arc::new(dead_letters.clone()))));
    let _job_worker = RunningJobWorker::spawn(
        worker.build(fixture.store.clone(), async |_: Context| Err::<(), _>(Failure::reject("no"))).unwrap(),
    );
    fixture.enqueue("a").await;
    fixture.wait_until_queue_is_empty().await;
    assert_eq!((dead_letters.attempts(), dead_letters.published().len()), (4, 1));
}

#[tokio::test]
async fn cancellation_skips_a_waiting_job_and_notifies_a_running_job() {
    let fixture = Fixture::new();
    for id in ["waits", "agrees", "goes on"] {
        fixture.enqueue(id).await;
    }
    assert_eq!(fixture.jobs.cancel("waits").await.unwrap(), Some(Status::Cancelled));
    assert_eq!(fixture.enqueue("waits").await, Enqueued::Known(Status::Cancelled));
    assert_eq!(fixture.jobs.wait("waits", Duration::ZERO).await.unwrap(), fixture.status("waits").await);
    let journal = fixture.journal.clone();
    let _job_worker = fixture.start(move |context: Context| {
        let journal = journal.clone();
        async move {
            assert_eq!(context.progress(vec![0; 1025]).await.unwrap_err().kind(), StoreErrorKind::Misuse);
            context.progress("half").await?;
            journal.append(context.key().id().as_str());
            context.cancel_requested().await;
            if context.payload() == b"agrees" { Err(Failure::cancelled()) } else { Ok(()) }
        }
    });
    fixture.journal.wait_len(2).await;
    run_for(&fixture.clock, 5 * SECOND).await;
    for id in ["agrees", "goes on"] {
        let status = fixture.status(id).await;
        assert!(
            matches!(&status, Some(Status::Open { progress, cancel_requested: false, .. }) if progress == "half"),
            "{status:?}"
        );
        fixture.jobs.cancel(id).await.unwrap();
    }
    fixture.wait_until_queue_is_empty().await;
    assert_eq!(
        [fixture.status("waits").await, fixture.status("agrees").await],
        [const { Some(Status::Cancelled) }; 2]
    );
    assert!(matches!(fixture.jobs.cancel("goes on").await.unwrap(), Some(Status::Done(_))));
    assert_eq!((fixture.journal.count("waits"), fixture.jobs.dead_letters(10).await.unwrap().len()), (0, 0));
}

#[tokio::test]
async fn cancelled_job_is_left_out_of_its_batch() {
    let fixture = Fixture::new();
    for id in ["a", "b", "c"] {
        fixture.enqueue(id).await;
    }
    // Only set the flag, as an earlier version does.
    let id = einmal::store::queue::EntryId::named(&key("b"), einmal::claim::Fence::default(), "einmal:job");
    fixture.store.queue().unwrap().note(id, NoteRequest::Cancel).await.unwrap();
    assert!(matches!(
        fixture.enqueue("b").await,
        Enqueued::Known(Status::Open { cancel_requested: true, .. })
    ));
    let journal = fixture.journal.clone();
    let handler = move |batch: Vec<Context>| {
        journal.append(batch.iter().map(|context| context.key().id().as_str()).collect::<String>());
        std::future::ready(Ok(batch.iter().map(|_| Ok(Reply::none())).collect::<Answers>()))
    };
    let _job_worker =
        RunningJobWorker::spawn(fixture.worker().build_batch(fixture.store.clone(), handler).unwrap());
    fixture.wait_until_queue_is_empty().await;
    assert_eq!(
        (fixture.journal.lines(), fixture.status("b").await),
        (vec!["ac".to_owned()], Some(Status::Cancelled))
    );
}

#[tokio::test]
async fn bisection_checks_only_the_jobs_of_each_call_for_a_cancellation() {
    let fixture = Fixture::new();
    for number in 0..64 {
        fixture.jobs.enqueue(Job::new(number.to_string().as_str(), "")).await.unwrap();
    }
    let journal = fixture.journal.clone();
    let handler = move |batch: Vec<Context>| {
        journal.append(batch.len().to_string());
        let answers = (batch.len() == 1).then(|| Answers::from([Ok(Reply::none())]));
        std::future::ready(answers.ok_or_else(|| Failure::retry("too large")))
    };
    let _job_worker =
        RunningJobWorker::spawn(fixture.worker().build_batch(fixture.store.clone(), handler).unwrap());
    fixture.wait_until_queue_is_empty().await;
    assert_eq!(["64", "1"].map(|size| fixture.journal.count(size)), [1, 64]);
    // Each job is in seven calls. Checking all remaining jobs each time would take over 2,000 reads.
    let reads = fixture.store.faults().calls(einmal_testkit::Method::Get);
    assert!(reads <= 64 * 10, "{reads} reads");
}

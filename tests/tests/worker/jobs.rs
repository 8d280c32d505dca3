//! Rule 18: what is accepted is durable, does not expire, and runs once.

mod limits;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use einmal::jobs::{Enqueued, Job, JobError, JobLetters, JobWorker, JobWorkerBuilder, Jobs, Status};
use einmal::outbox::{Bound, Message, Outbox};
use einmal::store::queue::{Entry, EntryId, QueueName, Which};
use einmal::{
    Answer, Answers, Clock, Context, DedupKey, DedupStore, Disposition, Failure, Handler, Idempotent,
    MemoryStore, MessageId, Reply, Scope, Settled, StoreErrorKind,
};
use einmal_testkit::ManualClock;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::common::outbox::{Store, is_empty, run_for, run_until, store};
use crate::common::{Doors, Journal, LEASE, Letters, SECOND, drive, gated, policy, settings, within};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// A worker that runs.
pub(crate) struct Working {
    pub(crate) worker: Arc<JobWorker>,
    stop: CancellationToken,
    pub(crate) task: JoinHandle<()>,
}

impl Working {
    pub(crate) fn of(worker: JobWorker) -> Self {
        let (worker, stop) = (Arc::new(worker), CancellationToken::new());
        let (running, told) = (Arc::clone(&worker), stop.clone());
        Self { worker, stop, task: tokio::spawn(async move { _ = running.run(told).await.unwrap() }) }
    }

    pub(crate) async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }
}

struct Bench {
    clock: ManualClock,
    store: Store,
    jobs: Jobs,
    journal: Journal,
    doors: Doors,
}

impl Bench {
    fn new() -> Self {
        let clock = ManualClock::new();
        let store = store(&clock);
        let jobs = Jobs::builder(store.clone(), "q").clock(clock.shared()).build().unwrap();
        Self { clock, store, jobs, journal: Journal::default(), doors: Doors::default() }
    }

    fn worker(&self) -> JobWorkerBuilder {
        self.jobs.worker().policy(policy().build().unwrap())
    }

    fn start(&self, handler: impl Handler) -> Working {
        Working::of(self.worker().build(self.store.clone(), handler).unwrap())
    }

    fn start_gated(&self) -> Working {
        self.start(gated(&self.journal, &self.doors))
    }

    async fn enqueue(&self, id: &'static str) -> Enqueued {
        self.jobs.enqueue(Job::new(id, id)).await.unwrap()
    }

    async fn status(&self, id: &str) -> Option<Status> {
        self.jobs.status(id).await.unwrap()
    }

    async fn drained(&self) {
        run_until(&self.clock, async || is_empty(&self.store).await).await;
    }
}

fn key(id: &str) -> DedupKey {
    DedupKey::new(Scope::new("jobs:q").unwrap(), MessageId::new(id).unwrap())
}

#[tokio::test]
async fn duplicate_job_runs_once_and_different_content_is_a_conflict() {
    let bench = Bench::new();
    bench.doors.close("a");
    assert_eq!((bench.status("a").await, bench.enqueue("a").await), (None, Enqueued::New));
    assert!(matches!(bench.enqueue("a").await, Enqueued::Known(Status::Open { .. })), "before the run");
    let _working = bench.start_gated();
    bench.journal.wait_count("run a", 1).await;
    assert!(matches!(bench.enqueue("a").await, Enqueued::Known(Status::Open { .. })), "during it");
    assert_eq!(bench.jobs.enqueue(Job::new("a", "other")).await.unwrap(), Enqueued::Conflict);
    bench.doors.open("a");
    assert!(matches!(within(bench.jobs.wait("a", DAY)).await.unwrap(), Some(Status::Done(_))));
    assert!(is_empty(&bench.store).await, "its entry has left with the outcome");
    assert!(matches!(bench.enqueue("a").await, Enqueued::Known(Status::Done(_))), "after it");

    let other = bench.jobs.in_scope(Scope::new("tenant").unwrap());
    assert_eq!(other.enqueue(Job::new("a", "of tenant")).await.unwrap(), Enqueued::New);
    bench.drained().await;
    assert_eq!(bench.journal.lines(), ["run a", "end a", "run of tenant", "end of tenant"]);
}

#[tokio::test]
async fn job_does_not_expire_before_its_outcome_and_its_retention_starts_then() {
    let bench = Bench::new();
    let ids = ["done", "rejected", "ignored"];
    for id in ids {
        bench.enqueue(id).await;
    }
    bench.clock.advance(400 * DAY);
    let failing = bench.start(async |_: Context| Err::<(), _>(Failure::retry_after(200 * SECOND)));
    run_until(&bench.clock, async || failing.worker.summary().not_yet == 3).await;
    drive(&bench.clock, failing.stop()).await;
    bench.clock.advance(400 * DAY);
    assert!(
        matches!(bench.enqueue("done").await, Enqueued::Known(Status::Open { .. })),
        "also after a failed attempt"
    );

    let working = bench.start(async |context: Context| match (context.payload(), context.attempt()) {
        (b"done", 2) => Ok(()),
        (b"ignored", 2) => Err(Failure::ignore()),
        _ => Err(Failure::reject("no")),
    });
    bench.drained().await;
    drive(&bench.clock, working.stop()).await;
    bench.clock.advance(DAY - 60 * SECOND);
    assert!(matches!(bench.status("done").await, Some(Status::Done(_))));
    assert!(matches!(bench.status("rejected").await, Some(Status::Failed(_))));
    assert_eq!(bench.status("ignored").await, None);
    bench.clock.advance(60 * SECOND);
    for id in ids {
        assert_eq!(bench.store.get(&key(id)).await.unwrap(), None, "{id}");
    }
}

#[tokio::test]
async fn delayed_job_does_not_run_before_it_is_due() {
    let bench = Bench::new();
    let now = SystemTime::UNIX_EPOCH + Duration::from_micros(bench.clock.wall().as_micros());
    let jobs = [
        Job::new("after", "after").after(100 * SECOND),
        Job::new("at", "at").not_before(now + 50 * SECOND),
        Job::new("past", "past").not_before(now - DAY),
    ];
    bench.jobs.enqueue_all(jobs).await.unwrap();
    let _working = bench.start_gated();
    for (passes, ended) in [(48, 1), (5, 2), (44, 2), (6, 3)] {
        run_for(&bench.clock, passes * SECOND).await;
        assert_eq!(bench.journal.lines().len(), 2 * ended, "{:?}", bench.journal.lines());
    }
}

#[tokio::test]
async fn jobs_move_immediately_after_a_shutdown_and_after_lease_expiry_after_a_crash() {
    let bench = Bench::new();
    bench.doors.close("slow");
    let first = bench.start_gated();
    bench.enqueue("slow").await;
    bench.journal.wait_count("run slow", 1).await;
    let (began, stopping) = (bench.clock.monotonic(), tokio::spawn(first.stop()));
    bench.enqueue("next").await;
    let second = bench.start_gated();
    run_until(&bench.clock, async || bench.journal.count("end next") == 1).await;
    assert!(
        bench.clock.monotonic() < began + 3 * SECOND && !stopping.is_finished(),
        "while the first still drains"
    );
    drive(&bench.clock, stopping).await.unwrap();
    run_until(&bench.clock, async || bench.journal.count("run slow") == 2).await;

    second.task.abort();
    let (died, _third) = (bench.clock.monotonic(), bench.start_gated());
    run_until(&bench.clock, async || bench.journal.count("run slow") == 3).await;
    assert!(bench.clock.monotonic() >= died + LEASE / 2);
    bench.doors.open("slow");
    bench.drained().await;
    assert_eq!(bench.journal.count("end slow"), 1);
}

#[tokio::test]
async fn failed_job_is_stored_as_a_dead_letter_and_can_be_redriven_once() {
    let bench = Bench::new();
    bench.jobs.enqueue(Job::new("a", "a").header("kind", "mail")).await.unwrap();
    let failing = bench.start(async |_: Context| Err::<(), _>(Failure::retry("no\0line")));
    bench.drained().await;
    drive(&bench.clock, failing.stop()).await;
    let [letter] = &bench.jobs.dead_letters(10).await.unwrap()[..] else { panic!("one letter") };
    assert_eq!((&*letter.reason, letter.history.failures), ("attempts", 5));
    assert_eq!((letter.history.last_error.as_deref(), &letter.key), (Some("no line"), &Some(key("a"))));
    assert_eq!(letter.delivery.as_ref().unwrap().header("kind").flatten().next().unwrap(), "mail");

    // Past its claim it would be answered as failed. It must not be lost by that.
    let (queue, name) = (bench.store.queue().unwrap(), QueueName::new(bench.jobs.name()).unwrap());
    let number = queue.list(&name, Which::Dead, None, 1).await.unwrap().entries[0].number;
    assert_eq!(queue.resend(&name, vec![number]).await.unwrap(), 1);
    let _working = bench.start_gated();
    bench.drained().await;
    let [letter] = &bench.jobs.dead_letters(10).await.unwrap()[..] else { panic!("it is a letter again") };
    assert!(bench.journal.lines().is_empty());

    assert!(bench.jobs.redrive(letter).await.unwrap());
    bench.drained().await;
    assert!(!bench.jobs.redrive(letter).await.unwrap());
    assert_eq!((bench.journal.count("end a"), bench.jobs.dead_letters(10).await.unwrap().len()), (1, 0));
}

#[tokio::test]
async fn redriven_dead_letter_cannot_redrive_a_later_failure() {
    let bench = Bench::new();
    let _working = bench.start(async |_: Context| Err::<(), _>(Failure::reject("no")));
    bench.enqueue("a").await;
    bench.drained().await;
    let first = bench.jobs.dead_letters(10).await.unwrap().remove(0);
    assert!(bench.jobs.redrive(&first).await.unwrap());
    bench.drained().await;
    assert!(!bench.jobs.redrive(&first).await.unwrap());
    let [second] = &bench.jobs.dead_letters(10).await.unwrap()[..] else { panic!("one letter") };
    assert!(bench.jobs.redrive(second).await.unwrap());
}

#[tokio::test]
async fn failed_job_stays_queued_until_its_dead_letter_is_confirmed() {
    let (bench, letters) = (Bench::new(), Letters::default());
    letters.fail(3);
    let worker = bench.worker().dead_letters(Some(JobLetters::To(Arc::new(letters.clone()))));
    let _working = Working::of(
        worker.build(bench.store.clone(), async |_: Context| Err::<(), _>(Failure::reject("no"))).unwrap(),
    );
    bench.enqueue("a").await;
    bench.drained().await;
    assert_eq!((letters.tried(), letters.arrived().len()), (4, 1));
}

#[tokio::test]
async fn cancellation_skips_a_waiting_job_and_notifies_a_running_job() {
    let bench = Bench::new();
    for id in ["waits", "agrees", "goes on"] {
        bench.enqueue(id).await;
    }
    assert!(matches!(
        bench.jobs.cancel("waits").await.unwrap(),
        Some(Status::Open { cancel_requested: true, .. })
    ));
    assert!(matches!(
        bench.enqueue("waits").await,
        Enqueued::Known(Status::Open { cancel_requested: true, .. })
    ));
    assert_eq!(bench.jobs.wait("waits", Duration::ZERO).await.unwrap(), bench.status("waits").await);
    let journal = bench.journal.clone();
    let _working = bench.start(move |context: Context| {
        let journal = journal.clone();
        async move {
            assert_eq!(context.progress(vec![0; 1025]).await.unwrap_err().kind(), StoreErrorKind::Misuse);
            context.progress("half").await?;
            journal.note(context.key().id().as_str());
            context.cancel_requested().await;
            if context.payload() == b"agrees" { Err(Failure::cancelled()) } else { Ok(()) }
        }
    });
    bench.journal.wait_len(2).await;
    run_for(&bench.clock, 5 * SECOND).await;
    for id in ["agrees", "goes on"] {
        let status = bench.status(id).await;
        assert!(
            matches!(&status, Some(Status::Open { progress, cancel_requested: false, .. }) if progress == "half"),
            "{status:?}"
        );
        bench.jobs.cancel(id).await.unwrap();
    }
    bench.drained().await;
    assert_eq!(
        [bench.status("waits").await, bench.status("agrees").await],
        [const { Some(Status::Cancelled) }; 2]
    );
    assert!(matches!(bench.jobs.cancel("goes on").await.unwrap(), Some(Status::Done(_))));
    assert_eq!((bench.journal.count("waits"), bench.jobs.dead_letters(10).await.unwrap().len()), (0, 0));
}

#[tokio::test]
async fn cancelled_job_is_left_out_of_its_batch() {
    let bench = Bench::new();
    for id in ["a", "b", "c"] {
        bench.enqueue(id).await;
    }
    bench.jobs.cancel("b").await.unwrap();
    let journal = bench.journal.clone();
    let handler = move |batch: Vec<Context>| {
        journal.note(batch.iter().map(|context| context.key().id().as_str()).collect::<String>());
        std::future::ready(Ok(batch.iter().map(|_| Ok(Reply::none())).collect::<Answers>()))
    };
    let _working = Working::of(bench.worker().build_batch(bench.store.clone(), handler).unwrap());
    bench.drained().await;
    assert_eq!(
        (bench.journal.lines(), bench.status("b").await),
        (vec!["ac".to_owned()], Some(Status::Cancelled))
    );
}

//! Tests of the jobs that handlers send: their cancellation in a long queue, their limit, and their erasure.

use einmal::operator::{Actor, Erasure, Obstacle};
use einmal::outbox::Sender;
use einmal::{RunError, Settings};

use super::*;
use crate::common::outbox::{RunningRelay, ScriptedDestination, message, send};

const ADDRESS: &str = "ada@example.com";

impl Fixture {
    fn bounded(&self, name: &str, messages: u64) -> Jobs {
        let builder = Jobs::builder(self.store.clone(), name).clock(self.clock.shared());
        builder.bound(Bound { messages, ..Bound::default() }).build().unwrap()
    }

    fn sending_to(&self, jobs: &Jobs) -> Settings {
        settings(&self.clock, &MemoryDeadLetters::default()).outbox(Outbox::new([jobs.name()]))
    }

    async fn waiting(&self, jobs: &Jobs) -> u64 {
        let all = self.store.queue().unwrap().look().await.unwrap();
        all.iter().find(|counts| counts.queue.as_str() == jobs.name()).map_or(0, |counts| counts.waiting)
    }
}

#[tokio::test]
async fn cancellation_beside_100_000_sent_jobs_takes_a_few_calls() {
    let fixture = Fixture::new();
    let jobs = &fixture.jobs;
    let entry = |number: u32| jobs.entry(Job::new(number.to_string(), "").after(DAY)).unwrap();
    fixture.store.queue().unwrap().push((0..100_000).map(entry).collect()).await.unwrap();
    for (id, expected) in [("unknown", None), ("99999", Some(Status::Cancelled))] {
        let before = fixture.store.faults().total();
        assert_eq!(jobs.cancel(id).await.unwrap(), expected);
        assert!(!jobs.reschedule(id, SECOND).await.unwrap());
        // Reading the queue would take a call for each page.
        assert!(fixture.store.faults().total() - before < 20, "{id}");
    }
    assert_eq!(fixture.waiting(jobs).await, 99_999);
    assert_eq!(fixture.enqueue("unknown").await, Enqueued::New);
}

#[tokio::test]
async fn bound_stops_a_consumer_that_sends_jobs_and_no_other() {
    let fixture = Fixture::new();
    let jobs = fixture.bounded("mails", 50);
    let consumer = || Idempotent::without_handler(fixture.store.clone(), fixture.sending_to(&jobs)).unwrap();
    let (sending, other) = (consumer(), consumer());
    let run = async |id: u32| {
        let message = jobs.message(Job::new(id.to_string(), "")).unwrap();
        let work = async |sender: Sender| sender.send(message).map(drop);
        sending.run_sending(&crate::common::key(&id.to_string()), None, work).await
    };
    for id in 0..100 {
        match run(id).await {
            Err(RunError::Store(error)) => assert_eq!((error.kind(), id >= 50), (StoreErrorKind::Full, true)),
            result => assert!(matches!(result, Ok(Answer::Ran(()))), "{result:?}"),
        }
    }
    assert_eq!(fixture.waiting(&jobs).await, 50);
    other.check_outbox().await.unwrap();

    jobs.cancel("0").await.unwrap();
    fixture.clock.advance(SECOND);
    assert!(matches!(run(50).await, Ok(Answer::Ran(()))));
}

#[tokio::test]
async fn consumer_that_waits_for_a_full_job_queue_stays_ready() {
    let fixture = Fixture::new();
    let jobs = fixture.bounded("mails", 1);
    let settings = fixture.sending_to(&jobs);
    let handler = move |context: Context| {
        let message = jobs.message(Job::new(context.key().id().as_str(), "")).unwrap();
        std::future::ready(context.send(message).map(drop))
    };
    let config = crate::common::config(einmal::worker::Lanes::Partition);
    let mut running = crate::common::start(fixture.store.clone(), handler, settings, config);
    for number in 0..3 {
        running.source.push(crate::common::delivery(number, &number.to_string()));
        run_for(&fixture.clock, 2 * SECOND).await;
    }
    let health = running.worker.health().read();
    assert!(health.ready && health.reasons.concat().contains("wait for \"jobs:mails\""), "{health:?}");
}

#[tokio::test]
async fn two_full_queues_that_send_to_each_other_drain() {
    let fixture = Fixture::new();
    let queues = [fixture.bounded("a", 3), fixture.bounded("b", 3)];
    let mut workers = Vec::new();
    for jobs in &queues {
        jobs.enqueue_all((0..20).map(|id| Job::new(format!("{}-{id}", jobs.name()), "send"))).await.unwrap();
    }
    for (jobs, other) in [(&queues[0], &queues[1]), (&queues[1], &queues[0])] {
        // Not even an explicit limit may stop a job worker.
        let outbox = Outbox::new([jobs.name()]).destination(other.name(), Bound { messages: 2, bytes: 1 });
        let other = other.clone();
        let handler = move |context: Context| {
            let reply = other.message(Job::new(format!("after {}", context.key().id().as_str()), ""));
            async move {
                if context.payload() == b"send" {
                    context.send(reply?)?;
                }
                Ok::<_, Failure>(())
            }
        };
        workers.push(RunningJobWorker::spawn(jobs.worker().outbox(outbox).handle(handler).unwrap()));
    }
    run_until(&fixture.clock, async || workers.iter().all(|running| running.worker.summary().ran_ok == 40))
        .await;
}

/// The program of the jobs guide, with a period that is longer than the retention.
#[tokio::test]
async fn job_that_is_enqueued_for_the_next_period_runs_once_in_each() {
    const PERIOD: u64 = 30 * 24 * 3600;
    let fixture = Fixture::new();
    let _job_worker = fixture.start_gated();
    let period = || fixture.clock.wall().as_micros() / 1_000_000 / PERIOD;
    let first = period();
    while period() < first + 2 {
        let next = period() + 1;
        let start = SystemTime::UNIX_EPOCH + Duration::from_secs(next * PERIOD);
        fixture.jobs.enqueue(Job::new(next.to_string(), next.to_string()).not_before(start)).await.unwrap();
        fixture.clock.advance(3 * DAY);
        run_for(&fixture.clock, 2 * SECOND).await;
    }
    let runs = |period: u64| fixture.journal.count(&format!("end {period}"));
    run_until(&fixture.clock, async || runs(first + 2) == 1).await;
    assert_eq!([first, first + 1].map(runs), [0, 1]);
}

#[tokio::test]
async fn erasure_spares_the_dead_letters_of_jobs_and_of_the_outbox_unless_they_are_archived() {
    let fixture = Fixture::new();
    for id in ["delete-at-vendor", "archived"] {
        fixture.jobs.enqueue(Job::new(id, ADDRESS).ordering_key(id)).await.unwrap();
    }
    let job_worker = fixture.start(|_: Context| async { Err::<(), _>(Failure::reject(ADDRESS)) });
    let destination = ScriptedDestination::new(&fixture.clock);
    destination.respond_with(|_| Err(einmal::relay::Undelivered::rejected("no")));
    send(&fixture.store, &fixture.clock, [message(ADDRESS)]).await;
    let relay = RunningRelay::for_destination(&fixture.store, &fixture.clock, &destination);
    let dead_letters = async || {
        let all = fixture.store.queue().unwrap().look().await.unwrap();
        all.iter().map(einmal::store::queue::Counts::dead_letters).sum::<u64>()
    };
    run_until(&fixture.clock, async || dead_letters().await == 3).await;
    drive(&fixture.clock, job_worker.stop()).await;
    drop(relay);

    let operator = Operator::new(fixture.store.clone()).with_clock(fixture.clock.shared());
    let actor = Actor::new("grace", "request 4711");
    let filter = Filter { ids: ["archived".to_owned()].into(), ..Filter::default() };
    operator.archive(&operator.select(&filter).await.unwrap(), &actor).await.unwrap();
    let erasure = Erasure::default().text(ADDRESS);
    let report = drive(&fixture.clock, operator.erase(&erasure, &actor)).await.unwrap();
    assert_eq!((report.dead_letters, dead_letters().await), (1, 2), "{report:?}");
    let pending = report.examples.iter().filter(|found| found.obstacle == Some(Obstacle::Pending));
    assert_eq!(pending.filter(|found| found.name.starts_with("dead letter")).count(), 2, "{report:?}");

    let erasure = erasure.cancel_pending(true);
    let report = drive(&fixture.clock, operator.erase(&erasure, &actor)).await.unwrap();
    assert_eq!((report.dead_letters, dead_letters().await), (2, 0), "{report:?}");

    // The entries that held the keys remain until a worker or a relay removes them.
    assert_eq!(report.remaining, 3, "{report:?}");
    let _job_worker = fixture.start_gated();
    let _relay = RunningRelay::for_destination(&fixture.store, &fixture.clock, &destination);
    run_until(&fixture.clock, async || {
        let all = fixture.store.queue().unwrap().look().await.unwrap();
        all.iter().all(|counts| counts.waiting == 0)
    })
    .await;
    let report = drive(&fixture.clock, operator.erase(&erasure, &actor)).await.unwrap();
    assert_eq!((report.remaining, dead_letters().await), (0, 0), "{report:?}");
    assert_eq!(fixture.journal.count(&format!("end {ADDRESS}")), 0);
}

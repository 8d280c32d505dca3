//! Tests of interrupted attempts. The `recover` function checks whether the effect happened. If that stays unknown,
//! the `OnUnknown` policy decides whether the handler runs again.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use einmal::claim::Phase;
use einmal::jobs::{Job, Jobs, Status};
use einmal::worker::{Lanes, Worker};
use einmal::{
    Answers, Context, DeadLetterReason, DedupStore, Failure, Idempotent, OnUnknown, Recovered, Reply,
    Settings,
};
use einmal_testkit::{ManualClock, Settlement};

use crate::common::outbox::{Store, is_queue_empty, run_until, store};
use crate::common::{
    Gates, Journal, MemoryDeadLetters, RunningWorker, SECOND, config, delivery, drive, gated_handler, key,
    policy, run, settings, start,
};
use crate::jobs::RunningJobWorker;

#[derive(Clone, Copy, Debug)]
enum Interruption {
    Kill,
    Shutdown,
    TimeLimit,
    Panic,
}

const INTERRUPTIONS: [Interruption; 4] =
    [Interruption::Kill, Interruption::Shutdown, Interruption::TimeLimit, Interruption::Panic];

/// The successive results of `recover`. `None` is a failure, and the last result repeats.
type Script = Vec<Option<Recovered>>;

struct Fixture {
    clock: ManualClock,
    store: Store,
    dead_letters: MemoryDeadLetters,
    journal: Journal,
    settings: Settings,
}

impl Fixture {
    fn new(script: Script, on_unknown: impl Into<Option<OnUnknown>>) -> Self {
        let (clock, dead_letters, journal) =
            (ManualClock::new(), MemoryDeadLetters::default(), Journal::default());
        let policy = on_unknown.into().into_iter().fold(policy(), einmal::PolicyBuilder::on_unknown);
        let policy = policy.time_limit(100 * SECOND).build().unwrap();
        let mut settings = settings(&clock, &dead_letters).policy(policy);
        if !script.is_empty() {
            let (script, journal) = (Arc::new(Mutex::new(script)), journal.clone());
            settings = settings.recover(move |_| {
                journal.append("recover");
                let mut script = script.lock().unwrap();
                let result = if script.len() > 1 { script.remove(0) } else { script[0].clone() };
                std::future::ready(result.ok_or_else(|| Failure::retry("the bank is unavailable")))
            });
        }
        Self { store: store(&clock), clock, dead_letters, journal, settings }
    }

    /// Starts a worker whose first handler run hangs or panics, and pushes one message.
    fn start(&self, interruption: Interruption, lanes: Lanes) -> RunningWorker {
        let journal = self.journal.clone();
        let handler = move |_: Context| {
            journal.append("run");
            let is_first = journal.count("run") == 1;
            async move {
                assert!(!(is_first && matches!(interruption, Interruption::Panic)), "on purpose");
                if is_first { std::future::pending().await } else { Ok::<_, Failure>(Reply::bytes("ran")) }
            }
        };
        let mut running = start(self.store.clone(), handler, self.settings.clone(), config(lanes));
        running.source.push(delivery(0, "a"));
        running
    }

    /// Interrupts the first run, and returns the final result or the reason of the dead letter.
    async fn result_after(&self, interruption: Interruption, lanes: Lanes) -> String {
        let mut running = self.start(interruption, lanes);
        self.journal.wait_count("run", 1).await;
        if matches!(interruption, Interruption::Kill | Interruption::Shutdown) {
            running.shutdown.cancel();
            match interruption {
                Interruption::Kill => running.kill().await,
                _ => drop(drive(&self.clock, running.ended()).await.unwrap()),
            }
            running = self.start(interruption, lanes);
        }
        assert_eq!(drive(&self.clock, running.source.wait_all()).await, [Settlement::Settled]);
        match (self.store.get(&key("a")).await.unwrap().unwrap().phase, &self.dead_letters.published()[..]) {
            (Phase::Completed(outcome), []) => {
                String::from_utf8(outcome.result.bytes().unwrap().to_vec()).unwrap()
            }
            (Phase::Failed(failed), [dead_letter])
                if dead_letter.reason == DeadLetterReason::Failed(failed.reason.clone()) =>
            {
                failed.reason.to_string()
            }
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn recover_and_on_unknown_decide_after_each_kind_of_interruption() {
    const PARKED: &str = "parked: interrupted: outcome unknown";
    let done = || Some(Recovered::Done(Reply::bytes("recovered")));
    // The columns are the script, the policy, the expected calls, and the expected result. Without expected calls,
    // the handler must run once and `recover` at least five times.
    let cases: [(Script, Option<OnUnknown>, &[&str], &str); 10] = [
        (vec![], None, &["run", "run"], "ran"),
        (vec![Some(Recovered::Unknown)], None, &["run", "recover"], PARKED),
        (vec![], Some(OnUnknown::RunAgain), &["run", "run"], "ran"),
        (vec![], Some(OnUnknown::Park), &["run"], PARKED),
        (vec![done()], Some(OnUnknown::RunAgain), &["run", "recover"], "recovered"),
        (vec![Some(Recovered::NotDone)], Some(OnUnknown::Park), &["run", "recover", "run"], "ran"),
        (vec![Some(Recovered::Unknown)], Some(OnUnknown::RunAgain), &["run", "recover", "run"], "ran"),
        (vec![Some(Recovered::Unknown)], Some(OnUnknown::Park), &["run", "recover"], PARKED),
        (
            vec![None, None, done()],
            Some(OnUnknown::RunAgain),
            &["run", "recover", "recover", "recover"],
            "recovered",
        ),
        (vec![None], Some(OnUnknown::RunAgain), &[], PARKED),
    ];
    for (script, on_unknown, lines, expected_result) in cases {
        for (interruption, lanes) in INTERRUPTIONS
            .into_iter()
            .flat_map(|interruption| [(interruption, Lanes::Partition), (interruption, Lanes::None)])
        {
            let fixture = Fixture::new(script.clone(), on_unknown);
            let case = format!("{script:?}, {on_unknown:?}, {interruption:?}, {lanes:?}");
            assert_eq!(fixture.result_after(interruption, lanes).await, expected_result, "{case}");
            match lines {
                [] => {
                    assert!(
                        fixture.journal.count("run") == 1 && fixture.journal.count("recover") >= 5,
                        "{case}"
                    )
                }
                lines => assert_eq!(fixture.journal.lines(), lines, "{case}"),
            }
        }
    }
}

#[tokio::test]
async fn handler_error_does_not_trigger_recover() {
    let fixture = Fixture::new(vec![Some(Recovered::Unknown)], OnUnknown::Park);
    let handler =
        async |context: Context| if context.attempt() < 3 { Err(Failure::retry("not yet")) } else { Ok(()) };
    let mut running = start(fixture.store.clone(), handler, fixture.settings.clone(), config(Lanes::None));
    running.source.push(delivery(0, "a"));
    assert_eq!(drive(&fixture.clock, running.source.wait_all()).await, [Settlement::Settled]);
    assert!(fixture.journal.lines().is_empty() && fixture.dead_letters.published().is_empty());
}

#[tokio::test]
async fn interrupted_batch_is_recovered_instead_of_bisected() {
    for (interruption, lanes) in INTERRUPTIONS
        .into_iter()
        .flat_map(|interruption| [(interruption, Lanes::Partition), (interruption, Lanes::None)])
    {
        let fixture = Fixture::new(vec![Some(Recovered::Done(Reply::none()))], OnUnknown::Park);
        let start = || {
            let journal = fixture.journal.clone();
            let handler = move |batch: Vec<Context>| {
                journal.append(format!("run {}", batch.len()));
                async move {
                    assert!(!matches!(interruption, Interruption::Panic), "on purpose");
                    std::future::pending::<Result<Answers, Failure>>().await
                }
            };
            let idempotent =
                Idempotent::batch(fixture.store.clone(), handler, fixture.settings.clone()).unwrap();
            let mut running = run(Worker::new(&idempotent, config(lanes)).unwrap());
            (0..4).for_each(|offset| drop(running.source.push(delivery(offset, &offset.to_string()))));
            running
        };
        let mut running = start();
        drive(&fixture.clock, fixture.journal.wait_len(1)).await;
        if matches!(interruption, Interruption::Kill | Interruption::Shutdown) {
            running.shutdown.cancel();
            match interruption {
                Interruption::Kill => running.kill().await,
                _ => drop(drive(&fixture.clock, running.ended()).await.unwrap()),
            }
            running = start();
        }
        assert_eq!(drive(&fixture.clock, running.source.wait_all()).await, [Settlement::Settled; 4]);
        assert_eq!(
            fixture.journal.lines(),
            ["run 4", "recover", "recover", "recover", "recover"],
            "{interruption:?}, {lanes:?}"
        );
    }
}

#[tokio::test]
async fn cancelled_job_with_an_unknown_effect_ends_as_interrupted() {
    let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
    let store = store(&clock);
    let jobs = Jobs::builder(store.clone(), "q").clock(clock.shared()).build().unwrap();
    let start = || {
        RunningJobWorker::spawn(jobs.worker().build(store.clone(), gated_handler(&journal, &gates)).unwrap())
    };
    gates.close("a");
    jobs.enqueue(Job::new("a", Bytes::from("a"))).await.unwrap();
    let first = start();
    journal.wait_len(1).await;
    first.task.abort();
    jobs.cancel("a").await.unwrap();
    let _second = start();
    run_until(&clock, async || is_queue_empty(&store).await).await;
    assert_eq!((jobs.status("a").await.unwrap(), journal.lines().len()), (Some(Status::Interrupted), 1));
}

//! A run that was cut off: `recover` says what became of it, or the policy what is done.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use einmal::claim::Phase;
use einmal::jobs::{Job, Jobs, Status};
use einmal::worker::{Lanes, Worker};
use einmal::{
    Answers, Context, DeadLetterReason, DedupStore, Failure, Idempotent, OnUnknown, Recovered, Reply,
    Settings,
};
use einmal_testkit::{Fate, ManualClock};

use crate::common::outbox::{Store, is_empty, run_until, store};
use crate::common::{
    Doors, Journal, Letters, Running, SECOND, config, delivery, drive, gated, key, policy, run, settings,
    start,
};
use crate::jobs::Working;

#[derive(Clone, Copy, Debug)]
enum Cut {
    Kill,
    Shutdown,
    MaxRun,
    Panic,
}

const CUTS: [Cut; 4] = [Cut::Kill, Cut::Shutdown, Cut::MaxRun, Cut::Panic];

/// What `recover` answers, in turn; `None` is a failure.
type Script = Vec<Option<Recovered>>;

struct Bench {
    clock: ManualClock,
    store: Store,
    letters: Letters,
    journal: Journal,
    settings: Settings,
}

impl Bench {
    fn new(script: Script, on_unknown: OnUnknown) -> Self {
        let (clock, letters, journal) = (ManualClock::new(), Letters::default(), Journal::default());
        let policy = policy().max_run(100 * SECOND).on_unknown(on_unknown).build().unwrap();
        let mut settings = settings(&clock, &letters).policy(policy);
        if !script.is_empty() {
            let (script, journal) = (Arc::new(Mutex::new(script)), journal.clone());
            settings = settings.recover(move |_| {
                journal.note("recover");
                let mut script = script.lock().unwrap();
                let answer = if script.len() > 1 { script.remove(0) } else { script[0].clone() };
                std::future::ready(answer.ok_or_else(|| Failure::retry("the bank is away")))
            });
        }
        Self { store: store(&clock), clock, letters, journal, settings }
    }

    /// Its first run never ends well.
    fn start(&self, cut: Cut, lanes: Lanes) -> Running {
        let journal = self.journal.clone();
        let handler = move |_: Context| {
            journal.note("run");
            let is_first = journal.count("run") == 1;
            async move {
                assert!(!(is_first && matches!(cut, Cut::Panic)), "on purpose");
                if is_first { std::future::pending().await } else { Ok::<_, Failure>(Reply::bytes("ran")) }
            }
        };
        let mut running = start(self.store.clone(), handler, self.settings.clone(), config(lanes));
        running.hand.push(delivery(0, "a"));
        running
    }

    /// The result, or the words of the dead letter.
    async fn end_after(&self, cut: Cut, lanes: Lanes) -> String {
        let mut running = self.start(cut, lanes);
        self.journal.wait_count("run", 1).await;
        if matches!(cut, Cut::Kill | Cut::Shutdown) {
            running.shutdown.cancel();
            match cut {
                Cut::Kill => running.kill().await,
                _ => drop(drive(&self.clock, running.ended()).await.unwrap()),
            }
            running = self.start(cut, lanes);
        }
        assert_eq!(drive(&self.clock, running.hand.wait_all()).await, [Fate::Settled]);
        match (self.store.get(&key("a")).await.unwrap().unwrap().phase, &self.letters.arrived()[..]) {
            (Phase::Completed(outcome), []) => {
                String::from_utf8(outcome.result.bytes().unwrap().to_vec()).unwrap()
            }
            (Phase::Failed(failed), [letter])
                if letter.reason == DeadLetterReason::Failed(failed.reason.clone()) =>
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
    let cases: [(Script, OnUnknown, &[&str], &str); 8] = [
        (vec![], OnUnknown::RunAgain, &["run", "run"], "ran"),
        (vec![], OnUnknown::Park, &["run"], PARKED),
        (vec![done()], OnUnknown::RunAgain, &["run", "recover"], "recovered"),
        (vec![Some(Recovered::NotDone)], OnUnknown::Park, &["run", "recover", "run"], "ran"),
        (vec![Some(Recovered::Unknown)], OnUnknown::RunAgain, &["run", "recover", "run"], "ran"),
        (vec![Some(Recovered::Unknown)], OnUnknown::Park, &["run", "recover"], PARKED),
        (
            vec![None, None, done()],
            OnUnknown::RunAgain,
            &["run", "recover", "recover", "recover"],
            "recovered",
        ),
        (vec![None], OnUnknown::RunAgain, &[], PARKED),
    ];
    for (script, on_unknown, lines, end) in cases {
        for (cut, lanes) in CUTS.into_iter().flat_map(|cut| [(cut, Lanes::Partition), (cut, Lanes::None)]) {
            let bench = Bench::new(script.clone(), on_unknown);
            let case = format!("{script:?}, {on_unknown:?}, {cut:?}, {lanes:?}");
            assert_eq!(bench.end_after(cut, lanes).await, end, "{case}");
            match lines {
                [] => {
                    assert!(bench.journal.count("run") == 1 && bench.journal.count("recover") >= 5, "{case}")
                }
                lines => assert_eq!(bench.journal.lines(), lines, "{case}"),
            }
        }
    }
}

#[tokio::test]
async fn handler_error_does_not_trigger_recover() {
    let bench = Bench::new(vec![Some(Recovered::Unknown)], OnUnknown::Park);
    let handler =
        async |context: Context| if context.attempt() < 3 { Err(Failure::retry("not yet")) } else { Ok(()) };
    let mut running = start(bench.store.clone(), handler, bench.settings.clone(), config(Lanes::None));
    running.hand.push(delivery(0, "a"));
    assert_eq!(drive(&bench.clock, running.hand.wait_all()).await, [Fate::Settled]);
    assert!(bench.journal.lines().is_empty() && bench.letters.arrived().is_empty());
}

#[tokio::test]
async fn interrupted_batch_is_recovered_instead_of_bisected() {
    for (cut, lanes) in CUTS.into_iter().flat_map(|cut| [(cut, Lanes::Partition), (cut, Lanes::None)]) {
        let bench = Bench::new(vec![Some(Recovered::Done(Reply::none()))], OnUnknown::Park);
        let start = || {
            let journal = bench.journal.clone();
            let handler = move |batch: Vec<Context>| {
                journal.note(format!("run {}", batch.len()));
                async move {
                    assert!(!matches!(cut, Cut::Panic), "on purpose");
                    std::future::pending::<Result<Answers, Failure>>().await
                }
            };
            let idempotent = Idempotent::batch(bench.store.clone(), handler, bench.settings.clone()).unwrap();
            let mut running = run(Worker::new(&idempotent, config(lanes)).unwrap());
            (0..4).for_each(|offset| drop(running.hand.push(delivery(offset, &offset.to_string()))));
            running
        };
        let mut running = start();
        drive(&bench.clock, bench.journal.wait_len(1)).await;
        if matches!(cut, Cut::Kill | Cut::Shutdown) {
            running.shutdown.cancel();
            match cut {
                Cut::Kill => running.kill().await,
                _ => drop(drive(&bench.clock, running.ended()).await.unwrap()),
            }
            running = start();
        }
        assert_eq!(drive(&bench.clock, running.hand.wait_all()).await, [Fate::Settled; 4]);
        assert_eq!(
            bench.journal.lines(),
            ["run 4", "recover", "recover", "recover", "recover"],
            "{cut:?}, {lanes:?}"
        );
    }
}

#[tokio::test]
async fn cancelled_job_with_an_unknown_effect_ends_as_interrupted() {
    let (clock, journal, doors) = (ManualClock::new(), Journal::default(), Doors::default());
    let store = store(&clock);
    let jobs = Jobs::builder(store.clone(), "q").clock(clock.shared()).build().unwrap();
    let start = || Working::of(jobs.worker().build(store.clone(), gated(&journal, &doors)).unwrap());
    doors.close("a");
    jobs.enqueue(Job::new("a", Bytes::from("a"))).await.unwrap();
    let first = start();
    journal.wait_len(1).await;
    first.task.abort();
    jobs.cancel("a").await.unwrap();
    let _second = start();
    run_until(&clock, async || is_empty(&store).await).await;
    assert_eq!((jobs.status("a").await.unwrap(), journal.lines().len()), (Some(Status::Interrupted), 1));
}

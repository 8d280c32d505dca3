//! Tests of the `OnLate` policy for late messages. A message is late if it is older than the retention, so that the
//! outcome of an earlier delivery may have expired.

use std::time::Duration;

use bytes::Bytes;
use einmal::jobs::{Job, Jobs};
use einmal::worker::{Lanes, Worker};
use einmal::{
    Answers, Clock, Context, Delivery, Disposition, Failure, Idempotent, Mode, OnLate, OnUnknown,
    PolicyBuilder, Recovered, Reply, Settings, Timestamp, names,
};
use einmal_testkit::{ManualClock, Settlement};
use metrics_util::debugging::{DebugValue, DebuggingRecorder, Snapshotter};
use tokio_util::sync::CancellationToken;

use crate::common::inbox::{CommitFault, MemoryInbox, RowWriter};
use crate::common::outbox::{self, is_queue_empty, run_until};
use crate::common::{
    Gates, Journal, MemoryDeadLetters, SECOND, assert_counters_add_up, config, delivery, drive,
    gated_handler, policy, run, settings,
};
use crate::jobs::RunningJobWorker;

const RETENTION: Duration = Duration::from_secs(3600);
const LATE_AGE: Duration = Duration::from_secs(7200);
const PARKED_REASON: &str = "late: older than the retention";

/// The API through which a test processes its messages.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Path {
    Process,
    Single(Lanes),
    Batch(Lanes),
    SharedTx(Lanes),
}

const PATHS: [Path; 8] = [
    Path::Process,
    Path::Single(Lanes::Partition),
    Path::Single(Lanes::Key),
    Path::Single(Lanes::None),
    Path::Batch(Lanes::Partition),
    Path::Batch(Lanes::None),
    Path::SharedTx(Lanes::Partition),
    Path::SharedTx(Lanes::None),
];

struct Fixture {
    clock: ManualClock,
    store: MemoryInbox,
    dead_letters: MemoryDeadLetters,
    journal: Journal,
    policy: PolicyBuilder,
    mode: Mode,
}

/// The sorted IDs that ran, were passed to `recover`, or were parked, and the value of the late-message counter.
#[derive(Debug, Default, PartialEq)]
struct Effects {
    ran: String,
    recovered: String,
    parked: String,
    late_count: u64,
}

fn effects(ran: &str, recovered: &str, parked: &str, late_count: u64) -> Effects {
    Effects { ran: ran.into(), recovered: recovered.into(), parked: parked.into(), late_count }
}

fn id(context: &Context) -> String {
    context.key().id().as_str().to_owned()
}

fn sorted(mut ids: Vec<String>) -> String {
    ids.sort();
    ids.join(" ")
}

fn late_count(metrics: &Snapshotter) -> u64 {
    let count = |(key, _, _, value): (metrics_util::CompositeKey, _, _, _)| match value {
        DebugValue::Counter(count) if key.key().name() == names::LATE => count,
        _ => 0,
    };
    metrics.snapshot().into_vec().into_iter().map(count).sum()
}

impl Fixture {
    fn new(on_late: OnLate) -> Self {
        let (clock, dead_letters, journal) =
            (ManualClock::new(), MemoryDeadLetters::default(), Journal::default());
        let policy = policy().retention(RETENTION).max_attempts(3).batch(8, SECOND).on_late(on_late);
        Self { store: MemoryInbox::new(&clock), clock, dead_letters, journal, policy, mode: Mode::Enforce }
    }

    fn timestamp_ago(&self, age: Duration) -> u64 {
        self.clock.wall().as_micros() - age.as_micros() as u64
    }

    /// Returns deliveries for the space-separated `ids`. All are late, except for IDs that start with "new".
    fn messages(&self, ids: &str) -> Vec<Delivery> {
        let age = |id: &str| if id.starts_with("new") { SECOND } else { LATE_AGE };
        (0..)
            .zip(ids.split(' '))
            .map(|(offset, id)| delivery_sent_at(offset, id, self.timestamp_ago(age(id))))
            .collect()
    }

    /// Returns settings with a `recover` function whose result depends on the message ID.
    fn settings(&self, shared_tx: usize) -> Settings {
        let (journal, policy) = (self.journal.clone(), self.policy.shared_tx(shared_tx).build().unwrap());
        settings(&self.clock, &self.dead_letters).policy(policy).mode(self.mode).recover(move |context| {
            journal.append(format!("recover {}", id(&context)));
            std::future::ready(match id(&context).as_str() {
                "done" => Ok(Recovered::Done(Reply::none())),
                "unknown" => Ok(Recovered::Unknown),
                "fails" => Err(Failure::retry("the bank is unavailable")),
                _ => Ok(Recovered::NotDone),
            })
        })
    }

    async fn process_all(&self, path: Path, messages: Vec<Delivery>) -> Effects {
        let recorder = DebuggingRecorder::new();
        let (metrics, _local) = (recorder.snapshotter(), metrics::set_default_local_recorder(&recorder));
        let (store, journal) = (self.store.clone(), self.journal.clone());
        let work = move |context: &Context| {
            journal.append(format!("run {}", id(context)));
            let fails = id(context).starts_with("retry") && context.attempt() == 1;
            if fails { Err(Failure::retry_after(10 * SECOND)) } else { Ok(Reply::none()) }
        };
        let worker = match path {
            Path::Process | Path::Single(_) => {
                let one = move |context: Context| std::future::ready(work(&context));
                let idempotent = Idempotent::new(store, one, self.settings(1)).unwrap();
                if let Path::Single(lanes) = path {
                    Some(Worker::new(&idempotent, config(lanes)))
                } else {
                    let (cancel, mut waits) = (CancellationToken::new(), 0..10);
                    for message in &messages {
                        while !matches!(idempotent.process(message, &cancel).await, Disposition::Settle(_)) {
                            assert!(waits.next().is_some(), "the message is never settled");
                            self.clock.advance(10 * SECOND);
                        }
                    }
                    None
                }
            }
            Path::Batch(lanes) => {
                let many = move |batch: Vec<Context>| {
                    std::future::ready(Ok::<Answers, Failure>(batch.iter().map(&work).collect()))
                };
                Some(Worker::new(&Idempotent::batch(store, many, self.settings(1)).unwrap(), config(lanes)))
            }
            Path::SharedTx(lanes) => {
                let writes = RowWriter { journal: self.journal.clone(), gates: Gates::default() };
                Some(Worker::new(&Idempotent::in_tx(store, writes, self.settings(8)).unwrap(), config(lanes)))
            }
        };
        if let Some(worker) = worker {
            let mut running = run(worker.unwrap());
            messages.into_iter().for_each(|message| drop(running.source.push(message)));
            let settlements = drive(&self.clock, running.source.wait_all()).await;
            assert!(
                settlements.iter().all(|settlement| *settlement == Settlement::Settled),
                "{path:?}: {settlements:?}"
            );
            assert_counters_add_up(running.worker.summary());
            running.kill().await;
        }
        let logged_ids = |prefix| {
            sorted(
                self.journal
                    .lines()
                    .iter()
                    .filter_map(|line| Some(line.strip_prefix(prefix)?.into()))
                    .collect(),
            )
        };
        let parked = self.dead_letters.published().into_iter().map(|dead_letter| {
            assert_eq!(
                (dead_letter.reason.code(), dead_letter.reason.detail()),
                ("parked", Some(PARKED_REASON))
            );
            dead_letter.key.unwrap().id().as_str().to_owned()
        });
        effects(&logged_ids("run "), &logged_ids("recover "), &sorted(parked.collect()), late_count(&metrics))
    }
}

fn delivery_sent_at(offset: i64, id: &str, micros: u64) -> Delivery {
    delivery(offset, id).with_sent_at(Some(Timestamp::from_micros(micros)))
}

#[tokio::test]
async fn on_late_policy_applies_to_every_processing_path() {
    let cases = [
        (OnLate::default(), OnUnknown::Park, effects("done new1 new2 new3 new4 old unknown", "", "", 3)),
        (OnLate::DeadLetter, OnUnknown::RunAgain, effects("new1 new2 new3 new4", "", "done old unknown", 3)),
        (
            OnLate::Recover,
            OnUnknown::RunAgain,
            effects("new1 new2 new3 new4 old unknown", "done old unknown", "", 3),
        ),
        (
            OnLate::Recover,
            OnUnknown::Park,
            effects("new1 new2 new3 new4 old", "done old unknown", "unknown", 3),
        ),
    ];
    for (on_late, on_unknown, expected) in cases {
        for path in PATHS {
            let mut fixture = Fixture::new(on_late);
            fixture.policy = fixture.policy.on_unknown(on_unknown);
            let messages = fixture.messages("done new1 new2 old new3 new4 unknown");
            assert_eq!(
                fixture.process_all(path, messages).await,
                expected,
                "{on_late:?}, {on_unknown:?}, {path:?}"
            );
        }
    }
}

#[tokio::test]
async fn late_message_is_counted_once_even_if_it_runs_again() {
    for path in PATHS {
        let fixture = Fixture::new(OnLate::Run);
        // After a conflict, the transaction runs again under the same claim.
        fixture.store.fail_commits(&[CommitFault::Conflict, CommitFault::Conflict]);
        let actual = fixture.process_all(path, fixture.messages("a b retry")).await;
        assert!(actual.ran.ends_with("retry retry") && actual.late_count == 3, "{path:?}: {actual:?}");
    }
}

#[tokio::test]
async fn failing_recover_uses_up_the_attempts_without_running_the_handler() {
    for path in PATHS {
        let fixture = Fixture::new(OnLate::Recover);
        let actual = fixture.process_all(path, fixture.messages("fails")).await;
        assert_eq!(actual, effects("", "fails fails fails", "fails", 1), "{path:?}");
    }
}

#[tokio::test]
async fn message_on_time_at_its_first_claim_is_not_late_on_retry_or_as_a_duplicate() {
    let fixture = Fixture::new(OnLate::DeadLetter);
    // The second attempt and the duplicate come 10 s later, when the message is older than the retention.
    let message = delivery_sent_at(0, "retry", fixture.timestamp_ago(RETENTION));
    let actual = fixture.process_all(Path::Process, vec![message.clone(), message]).await;
    assert_eq!(actual, effects("retry retry", "", "", 0));
}

#[tokio::test]
async fn duplicate_of_an_expired_outcome_is_dead_lettered_as_late() {
    let fixture = Fixture::new(OnLate::DeadLetter);
    let messages = fixture.messages("new");
    fixture.process_all(Path::Process, messages.clone()).await;
    fixture.clock.advance(RETENTION);
    assert_eq!(fixture.process_all(Path::Process, messages).await, effects("new", "", "new", 1));
}

#[tokio::test]
async fn implausible_timestamps_are_not_late_and_millisecond_mixups_are_corrected() {
    let fixture = Fixture::new(OnLate::DeadLetter);
    let now = fixture.timestamp_ago(Duration::ZERO);
    let messages = vec![
        delivery(0, "none"),
        delivery_sent_at(1, "zero", 0),
        delivery_sent_at(2, "seconds-for-millis", now / 1000),
        delivery_sent_at(3, "ahead", now + 1_000_000),
        delivery_sent_at(4, "max", u64::MAX),
        delivery_sent_at(5, "millis-new", now * 1000),
        delivery_sent_at(6, "millis-old", fixture.timestamp_ago(LATE_AGE) * 1000),
        delivery_sent_at(7, "just-late", fixture.timestamp_ago(RETENTION) - 1),
    ];
    let expected =
        effects("ahead max millis-new none seconds-for-millis zero", "", "just-late millis-old", 2);
    assert_eq!(fixture.process_all(Path::Process, messages).await, expected);
}

#[tokio::test]
async fn observe_and_off_modes_ignore_the_on_late_policy() {
    for mode in [Mode::Observe, Mode::Off] {
        for (on_late, path) in
            PATHS.into_iter().flat_map(|path| [(OnLate::DeadLetter, path), (OnLate::Recover, path)])
        {
            let fixture = Fixture { mode, ..Fixture::new(on_late) };
            let actual = fixture.process_all(path, fixture.messages("done old")).await;
            assert_eq!(actual, effects("done old", "", "", 0), "{mode:?}, {on_late:?}, {path:?}");
        }
    }
}

#[tokio::test]
async fn job_is_never_late() {
    let Fixture { clock, journal, policy, .. } = Fixture::new(OnLate::DeadLetter);
    let store = outbox::store(&clock);
    let jobs = Jobs::builder(store.clone(), "q").clock(clock.shared()).build().unwrap();
    jobs.enqueue(Job::new("a", Bytes::from("a"))).await.unwrap();
    clock.advance(LATE_AGE);
    let worker = jobs.worker().policy(policy.build().unwrap());
    let _job_worker = RunningJobWorker::spawn(
        worker.build(store.clone(), gated_handler(&journal, &Gates::default())).unwrap(),
    );
    run_until(&clock, async || is_queue_empty(&store).await).await;
    assert_eq!(journal.lines(), ["run a", "end a"]);
}

#[tokio::test]
async fn on_late_recover_requires_a_recover_function() {
    let Fixture { clock, store, dead_letters, policy, .. } = Fixture::new(OnLate::Recover);
    let settings = settings(&clock, &dead_letters).policy(policy.build().unwrap());
    let error = Idempotent::without_handler(store, settings).err().unwrap();
    assert_eq!(error.to_string(), "on_late is `Recover`, but there is no `recover` function");
}

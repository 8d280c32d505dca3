//! Tests that a handler's finished steps are skipped by its later attempts.

mod batches;
mod doubts;
mod early_begin;
mod interruptions;
mod refusals;
mod reruns;
mod runs;
mod transactions;

use einmal::claim::Counters;
use einmal::worker::Lanes;
use einmal::{Answer, Clock, Context, DedupStore, Delivery, Failure, Idempotent, Mode, Settings, Steps};
use einmal_test_support::logs::TraceCapture;
use einmal_testkit::{ManualClock, Method, Settlement};
use futures_util::FutureExt;
use serde::{Deserialize, Serialize};

use crate::common::*;

/// The state that a test shares with its handler. The message's ID is always "a".
#[derive(Clone)]
struct Fixture {
    clock: ManualClock,
    store: outbox::Store,
    dead_letters: MemoryDeadLetters,
    journal: Journal,
    gates: Gates,
    lanes: Lanes,
    mode: Mode,
}

/// Returns a fixture with ordered lanes and one without, because they store outcomes in different ways.
fn fixtures() -> [Fixture; 2] {
    [Lanes::Partition, Lanes::None].map(|lanes| {
        let (clock, (dead_letters, journal, gates)) = (ManualClock::new(), Default::default());
        Fixture {
            store: outbox::store(&clock),
            clock,
            dead_letters,
            journal,
            gates,
            lanes,
            mode: Mode::Enforce,
        }
    })
}

type Handled = Result<(), Failure>;
type BoxedHandler = Box<dyn Fn(Context) -> futures_util::future::BoxFuture<'static, Handled> + Send + Sync>;

fn fail_first_attempt(context: &Context) -> Handled {
    if context.attempt() == 1 { Err(Failure::retry("the first attempt fails")) } else { Ok(()) }
}

impl Fixture {
    fn settings(&self) -> Settings {
        let one_day = einmal::Policy::builder().retention(std::time::Duration::from_hours(24));
        // With the default lifetime, this retention would make every call cost a second write.
        let one_day = one_day.key_lifetime(std::time::Duration::from_hours(12)).build().unwrap();
        outbox::outbox_settings(&self.clock)
            .policy(one_day)
            .dead_letters(self.dead_letters.clone())
            .mode(self.mode)
    }

    fn start<F: Future<Output = Handled> + Send + 'static>(
        &self,
        handler: impl Fn(Context, Self) -> F + Send + Sync + 'static,
    ) -> RunningWorker {
        let test = self.clone();
        let handler: BoxedHandler = Box::new(move |context| handler(context, test.clone()).boxed());
        start(self.store.clone(), handler, self.settings(), config(self.lanes))
    }

    /// Runs a new worker until it has settled the message.
    async fn handle<F: Future<Output = Handled> + Send + 'static>(
        &self,
        handler: impl Fn(Context, Self) -> F + Send + Sync + 'static,
    ) {
        self.deliver(self.start(handler), delivery(0, "a")).await;
    }

    async fn deliver(&self, mut running: RunningWorker, delivery: Delivery) {
        assert_eq!(drive(&self.clock, running.source.push(delivery).wait()).await, Settlement::Settled);
        run_until_idle().await;
        running.kill().await;
    }

    /// Logs an effect, waits at the gate of that name, and returns a result that differs for each call.
    async fn effect(&self, name: &str) -> Result<String, Failure> {
        self.journal.append(name);
        self.gates.wait(name).await;
        Ok(format!("{name} #{}", self.journal.count(name)))
    }

    async fn step(&self, steps: Steps, name: &str) -> Result<String, Failure> {
        Ok(steps.run(name, async |_| self.effect(name).await).await?)
    }

    async fn stored_steps(&self) -> usize {
        self.store.inner().steps().unwrap().read_steps(&key("a")).await.unwrap().len()
    }

    async fn state(&self) -> (&'static str, Counters) {
        let record = self.store.inner().get(&key("a")).await.unwrap().unwrap();
        (record.phase_name(), record.counters)
    }

    #[track_caller]
    fn assert_completed(&self, journal: &[&str]) {
        assert_eq!(self.journal.lines(), journal, "{:?}", self.lanes);
        assert!(self.dead_letters.published().is_empty(), "{:?}", self.dead_letters);
    }

    /// Asserts that the latest dead letter is parked, with a reason that contains all of `parts`.
    #[track_caller]
    fn assert_parked(&self, parts: &[&str], journal: &[&str]) {
        assert_eq!(self.journal.lines(), journal, "{:?}", self.lanes);
        let reason = self.dead_letters.published().pop().unwrap().reason;
        assert!(
            reason.code() == "parked" && parts.iter().all(|part| reason.detail().unwrap().contains(part)),
            "{reason:?}"
        );
    }
}

async fn charge_and_email(context: Context, test: Fixture) -> Handled {
    let charge = test.step(context.steps(), "charge").await?;
    test.step(context.steps(), "email").await?;
    test.journal.append(charge);
    Ok(())
}

#[tokio::test]
async fn retry_runs_only_the_failed_step_and_completion_removes_the_results() {
    for test in fixtures() {
        test.handle(|context, test| async move {
            let charge = test.step(context.steps(), "charge").await?;
            context
                .steps()
                .run("email", async |_| test.effect(&charge).await.and(fail_first_attempt(&context)))
                .await?;
            Ok(())
        })
        .await;
        test.assert_completed(&["charge", "charge #1", "charge #1"]);
        assert_eq!(test.stored_steps().await, 0);
    }
}

#[tokio::test]
async fn step_costs_one_write_or_two_if_it_must_not_repeat() {
    let mut calls = Vec::new();
    for count in 0..3 {
        let [_, test] = fixtures();
        test.handle(move |context, test| async move {
            if count > 0 {
                test.step(context.steps(), "email").await?;
            }
            if count > 1 {
                context.steps().run_at_most_once("charge", |_| test.effect("charge")).await?;
            }
            Ok(())
        })
        .await;
        calls.push(
            [Method::Get, Method::SettleMany, Method::Forget].map(|method| test.store.faults().calls(method)),
        );
    }
    let [reads, writes, _] = calls[0];
    assert_eq!(calls, [[reads, writes, 0], [reads + 1, writes + 1, 1], [reads + 1, writes + 3, 1]]);
}

#[tokio::test]
async fn concurrent_steps_get_their_own_results_in_any_order() {
    for test in fixtures() {
        test.handle(|context, test| async move {
            let [one, other] = if context.attempt() == 1 { ["x", "y"] } else { ["y", "x"] };
            let (one, other) =
                tokio::try_join!(test.step(context.steps(), one), test.step(context.steps(), other))?;
            test.journal.append(format!("{one}, {other}"));
            fail_first_attempt(&context)
        })
        .await;
        test.assert_completed(&["x", "y", "x #1, y #1", "y #1, x #1"]);
    }
}

#[tokio::test]
async fn nested_step_is_skipped_when_the_outer_step_runs_again() {
    for test in fixtures() {
        test.handle(|context, test| async move {
            let outer = async {
                test.journal.append(test.step(context.steps(), "inner").await?);
                fail_first_attempt(&context)
            };
            Ok(context.steps().run("outer", |_| outer).await?)
        })
        .await;
        test.assert_completed(&["inner", "inner #1", "inner #1"]);
    }
}

#[tokio::test]
async fn renamed_step_runs_again_and_its_unused_result_is_reported() {
    for test in fixtures() {
        let capture = TraceCapture::start();
        test.handle(|context, test| async move {
            test.step(context.steps(), if context.attempt() == 1 { "charge" } else { "pay" }).await?;
            fail_first_attempt(&context)
        })
        .await;
        test.assert_completed(&["charge", "pay"]);
        assert_eq!((capture.messages("were not used").len(), test.stored_steps().await), (1, 0));
        let logs = format!("{:?}", capture.events.lock().unwrap());
        assert!(logs.contains("charge") && !logs.contains("#1"), "{logs}");
    }
}

#[tokio::test]
async fn first_attempt_gets_the_same_value_as_a_retry() {
    #[derive(Serialize, Deserialize)]
    struct Charge(u128, #[serde(skip)] u32, Option<u8>);

    for test in fixtures() {
        test.handle(|context, test| async move {
            let charge =
                context.steps().run("charge", async |_| Ok::<_, Failure>(Charge(u128::MAX, 7, None))).await?;
            test.journal.append(format!("{} {} {:?}", charge.0 == u128::MAX, charge.1, charge.2));
            fail_first_attempt(&context)
        })
        .await;
        test.assert_completed(&["true 0 None"; 2]);
    }
}

#[tokio::test]
async fn failure_has_the_same_consequences_inside_and_outside_a_step() {
    let failures: [fn() -> Failure; 7] = [
        || Failure::retry("a cause"),
        || Failure::retry_after(20 * SECOND),
        || Failure::snooze(20 * SECOND),
        || Failure::unavailable("a cause"),
        || Failure::reject("a reason"),
        || Failure::park("a reason"),
        Failure::ignore,
    ];
    for failure in failures {
        let mut consequences = Vec::new();
        for is_inside in [false, true] {
            let [test, _] = fixtures();
            let began = test.clock.monotonic();
            test.handle(move |context, test| async move {
                test.step(context.steps(), "charge").await?;
                test.journal.append(if test.clock.monotonic() < began + 20 * SECOND {
                    "early"
                } else {
                    "late"
                });
                let result = if test.journal.lines().len() == 2 { Err(failure()) } else { Ok(()) };
                if is_inside {
                    Ok(context.steps().run("email", |_| std::future::ready(result)).await?)
                } else {
                    result
                }
            })
            .await;
            let reason = test.dead_letters.published().pop().map(|dead_letter| dead_letter.reason);
            assert_eq!(
                test.stored_steps().await,
                usize::from(reason.is_some()),
                "only a dead letter keeps its steps"
            );
            consequences.push((test.state().await, test.journal.lines(), reason));
        }
        assert_eq!(consequences[0], consequences[1], "{:?}", failure());
    }
}

#[tokio::test]
async fn steps_are_not_recorded_unless_deduplication_is_enforced() {
    for mode in [Mode::Observe, Mode::Off] {
        for test in fixtures().map(|test| Fixture { mode, ..test }) {
            test.handle(|context, test| async move {
                test.step(context.steps(), "charge").await?;
                test.journal.append(test.stored_steps().await.to_string());
                Ok(())
            })
            .await;
            test.assert_completed(&["charge", "0"]);
        }
    }
}

#[tokio::test]
async fn work_without_a_message_has_steps() {
    let [test, _] = &fixtures();
    let idempotent = Idempotent::without_handler(test.store.clone(), test.settings()).unwrap();
    for fails in [true, false] {
        let work = |steps: Steps| async move {
            let charge = test.step(steps, "charge").await?;
            if fails { Err(Failure::retry("a cause")) } else { Ok(charge) }
        };
        let response = idempotent.run_with_steps(&key("a"), None, work).await.ok();
        assert_eq!(response, (!fails).then(|| Answer::Ran("charge #1".to_owned())));
        assert_eq!(test.stored_steps().await, usize::from(fails));
    }
}

#[tokio::test]
async fn unit_accepts_any_stored_result() {
    let [test, _] = fixtures();
    test.handle(|context, test| async move {
        if context.attempt() == 1 {
            test.step(context.steps(), "charge").await?;
        } else {
            context.steps().run("charge", async |_| test.effect("charge").await.map(drop)).await?;
        }
        fail_first_attempt(&context)
    })
    .await;
    test.assert_completed(&["charge"]);
}

#[tokio::test]
async fn nested_step_is_reported_as_unused_only_if_its_outer_step_ran() {
    for outer_fails in [false, true] {
        let ([test, _], capture) = (fixtures(), TraceCapture::start());
        test.handle(move |context, test| async move {
            let outer = async {
                test.step(context.steps(), &context.attempt().to_string()).await?;
                if outer_fails { fail_first_attempt(&context) } else { Ok(()) }
            };
            context.steps().run("outer", |_| outer).await?;
            fail_first_attempt(&context)
        })
        .await;
        assert_eq!(capture.messages("were not used").len(), usize::from(outer_fails));
    }
}

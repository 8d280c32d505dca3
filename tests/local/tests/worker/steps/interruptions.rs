//! Tests of steps that meet a crash, a cancellation, a takeover or a failing store.

use einmal::claim::{ClaimAnswer, ClaimRequest, Token};
use einmal::{DedupStoreExt, Recovered, Step};
use einmal_testkit::Fault;

use super::*;

impl Fixture {
    /// Kills a worker between `effect` and its record.
    async fn kill_after(&self, effect: &str, mut running: RunningWorker) {
        self.gates.close(effect);
        running.source.push(delivery(0, "a"));
        self.journal.wait_count(effect, 1).await;
        running.kill().await;
        run_until_idle().await;
        self.gates.open(effect);
    }
}

async fn charge_at_most_once(context: Context, test: Fixture) -> Handled {
    context.steps().run_at_most_once("charge", |_| test.effect("charge")).await?;
    Ok(())
}

#[tokio::test]
async fn kill_during_the_second_step_does_not_repeat_the_first() {
    for test in fixtures() {
        test.kill_after("email", test.start(charge_and_email)).await;
        test.handle(charge_and_email).await;
        test.assert_completed(&["charge", "email", "email", "charge #1"]);
    }
}

#[tokio::test]
async fn interrupted_step_keeps_its_key_after_the_record_has_expired() {
    async fn handler(context: Context, test: Fixture) -> Handled {
        let charge = |step: Step| {
            test.journal.append(step.key());
            test.effect("charge")
        };
        context.steps().run("charge", charge).await?;
        Ok(())
    }
    for test in fixtures() {
        test.kill_after("charge", test.start(handler)).await;
        test.clock.advance(2 * policy().build().unwrap().rules().retention);
        test.handle(handler).await;
        let key = &test.journal.lines()[0];
        test.assert_completed(&[key, "charge", key, "charge"]);
    }
}

#[tokio::test]
async fn interrupted_step_that_must_not_repeat_parks_the_message() {
    for test in fixtures() {
        test.kill_after("charge", test.start(charge_at_most_once)).await;
        test.handle(charge_at_most_once).await;
        test.assert_parked(&["charge", "was interrupted"], &["charge"]);
    }
}

#[tokio::test]
async fn check_decides_about_an_interrupted_step_once() {
    for finding in ["done", "not done", "unknown"] {
        let [test, _] = fixtures();
        let handler = move |context: Context, test: Fixture| async move {
            let check = async |_: Step| {
                test.effect("check").await.map(|result| match finding {
                    "done" => Recovered::Done(result),
                    "not done" => Recovered::NotDone,
                    _ => Recovered::Unknown,
                })
            };
            let charge = context.steps().run_or_recover("charge", |_| test.effect("charge"), check).await?;
            test.journal.append(&charge);
            if test.journal.count(&charge) == 1 { Err(Failure::retry("a cause")) } else { Ok(()) }
        };
        test.kill_after("charge", test.start(handler)).await;
        test.handle(handler).await;
        match finding {
            "done" => test.assert_completed(&["charge", "check", "check #1", "check #1"]),
            "not done" => test.assert_completed(&["charge", "check", "charge", "charge #2", "charge #2"]),
            _ => test.assert_parked(&["charge"], &["charge", "check"]),
        }
    }
}

#[tokio::test]
async fn failed_step_that_must_not_repeat_runs_again_only_if_it_allows_that() {
    for allows_retry in [false, true] {
        let [test, _] = fixtures();
        test.handle(move |context, test| async move {
            let charge = async |step: Step| {
                if allows_retry {
                    step.allow_retry();
                }
                test.effect("charge").await.and(fail_first_attempt(&context))
            };
            Ok(context.steps().run_at_most_once("charge", charge).await?)
        })
        .await;
        match allows_retry {
            true => test.assert_completed(&["charge", "charge"]),
            false => test.assert_parked(&["charge"], &["charge"]),
        }
    }
}

#[tokio::test]
async fn step_that_a_failed_sibling_cancels_counts_as_interrupted() {
    for test in fixtures() {
        test.gates.close("charge");
        test.handle(|context, test| async move {
            let sibling = test.journal.wait_count("charge", 1).map(|()| fail_first_attempt(&context));
            tokio::try_join!(charge_at_most_once(context.clone(), test.clone()), sibling).map(drop)
        })
        .await;
        test.assert_parked(&["charge", "was interrupted"], &["charge"]);
    }
}

#[tokio::test]
async fn former_owner_stores_no_result_and_starts_no_further_step() {
    for test in fixtures() {
        test.gates.close("charge");
        // The worker's clock stands still, like that of a suspended machine.
        let suspended = Fixture { clock: ManualClock::new(), ..test.clone() };
        let mut running = suspended.start(|context, test| async move {
            let _ = test.step(context.steps(), "charge").await;
            test.step(context.steps(), "email").await.map(drop)
        });
        let handle = running.source.push(delivery(0, "a"));
        test.journal.wait_len(1).await;
        test.clock.advance(LEASE);
        let (token, rules) = (Token::random(), policy().build().unwrap().rules());
        let request =
            ClaimRequest { key: key("a"), token, fingerprint: None, rules, started: true, group: None };
        assert!(matches!(test.store.claim(request).await, Ok(ClaimAnswer::Acquired(_))));
        test.gates.open("charge");
        run_until_idle().await;
        assert_eq!(test.journal.lines(), ["charge"]);
        assert_eq!((test.stored_steps().await, handle.fate()), (0, Settlement::Pending));
    }
}

#[tokio::test]
async fn store_fault_repeats_no_effect_and_counts_no_attempt() {
    // These calls read the steps, record the start, and record the result.
    for (method, nth) in [(Method::Get, 1), (Method::SettleMany, 1), (Method::SettleMany, 2)] {
        for fault in Fault::ALL {
            let [test, _] = fixtures();
            test.handle(move |context, test| {
                if test.store.faults().total() == 0 {
                    test.store.faults().at(method, nth, fault);
                }
                charge_at_most_once(context, test)
            })
            .await;
            assert_eq!(test.store.faults().total(), 1);
            assert_eq!(test.state().await, ("completed", Counters::default()), "{method:?} {nth} {fault:?}");
            test.assert_completed(&["charge"]);
        }
    }
}

#[tokio::test]
async fn next_step_waits_until_the_result_is_stored() {
    for test in fixtures() {
        let mut running = test.start(charge_and_email);
        // The outbox stores the store's ID first.
        advance_time(&test.clock, LEASE / 30).await;
        test.store.faults().settles_down(true);
        let handle = running.source.push(delivery(0, "a"));
        advance_time(&test.clock, LEASE / 2).await;
        assert_eq!(test.journal.lines(), ["charge"]);
        test.store.faults().clear();
        assert_eq!(drive(&test.clock, handle.wait()).await, Settlement::Settled);
        test.assert_completed(&["charge", "email", "charge #1"]);
        assert_eq!(test.state().await, ("completed", Counters::default()));
    }
}

#[tokio::test]
async fn handler_cannot_mistake_a_store_outage_for_a_declined_payment() {
    for test in fixtures() {
        test.handle(|context, test| async move {
            if test.store.faults().total() == 0 {
                test.store.faults().at(Method::Get, 1, Fault::ErrorBefore);
            }
            let charge = test.step(context.steps(), "charge").await;
            context.send(outbox::message(if charge.is_ok() { "paid" } else { "declined" }))?;
            Ok(())
        })
        .await;
        assert_eq!(outbox::waiting_texts(&test.store).await, ["paid"]);
        assert_eq!(test.state().await, ("completed", Counters::default()));
    }
}

#[tokio::test]
async fn recorded_start_parks_a_step_that_has_become_repeatable() {
    let [test, _] = fixtures();
    test.kill_after("charge", test.start(charge_at_most_once)).await;
    test.handle(charge_and_email).await;
    test.assert_parked(&["was interrupted", "run_or_recover", "without `force`"], &["charge"]);
}

#[tokio::test]
async fn dropped_error_and_its_unfinished_step_are_logged() {
    let ([test, _], capture) = (fixtures(), TraceCapture::start());
    test.handle(|context, _| async move {
        let _ = context.steps().run_at_most_once("charge", async |_| fail_first_attempt(&context)).await;
        Ok(())
    })
    .await;
    assert_eq!(capture.messages("unfinished at-most-once").len(), 1);
    let events = capture.events.lock().unwrap().clone();
    let event = events.iter().find(|event| event.contains_key("step")).unwrap();
    assert_eq!([&event["step"], &event["cause"]], ["charge", "the first attempt fails"]);
}

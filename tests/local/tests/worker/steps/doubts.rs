//! Tests that a step is not called again once its provider may have forgotten its key, and that nothing else is parked.

use std::time::Duration;

use einmal::jobs::{Job, Jobs};
use einmal::operator::Operator;
use einmal::{Fingerprint, Policy, Recovered, SledConfig, SledStore, Step, StepState};

use super::*;

const HOUR: Duration = Duration::from_hours(1);
const PARKED: [&str; 3] = ["in doubt", "key_lifetime", "complete-step"];

impl Fixture {
    /// Has the default retention, so that a record outlives the key of its step.
    fn lasting_settings(&self) -> Settings {
        settings(&self.clock, &self.dead_letters)
    }

    fn start_lasting<F: Future<Output = Handled> + Send + 'static>(
        &self,
        store: impl DedupStore,
        handler: impl Fn(Context, Self) -> F + Send + Sync + 'static,
    ) -> RunningWorker {
        let test = self.clone();
        let handler: BoxedHandler = Box::new(move |context| handler(context, test.clone()).boxed());
        start(store, handler, self.lasting_settings(), config(self.lanes))
    }

    async fn call_with_key(&self, steps: Steps, name: &str) -> Handled {
        let call = async |step: Step| {
            assert_eq!(step.key().len(), 32);
            self.effect(name).await
        };
        Ok(steps.run(name, call).await.map(drop)?)
    }

    /// Makes one attempt that no deadline ends. Returns its error, if it has one.
    async fn attempt(&self, work: impl AsyncFnOnce(Steps) -> Handled) -> Option<String> {
        self.attempt_with(self.lasting_settings(), None, work).await
    }

    async fn attempt_with(
        &self,
        settings: Settings,
        fingerprint: Option<Fingerprint>,
        work: impl AsyncFnOnce(Steps) -> Handled,
    ) -> Option<String> {
        let once = Idempotent::without_handler(self.store.clone(), settings).unwrap();
        let result = once.run_with_steps(&key("a"), fingerprint, |steps| work(steps)).await;
        result.err().map(|error| format!("{error:?}"))
    }

    async fn fail_with(&self, failure: impl FnOnce(Step) -> Failure) {
        let work = async |steps: Steps| Ok(steps.run("charge", async |step| Err(failure(step))).await?);
        assert!(self.attempt(work).await.is_some());
    }

    /// Drops an attempt in the call `name`, which leaves its claim to expire.
    async fn crash_in(&self, name: &str, work: impl AsyncFnOnce(Steps) -> Handled) {
        self.gates.close(name);
        let calls = self.journal.count(name) + 1;
        tokio::select! {
            error = self.attempt(work) => panic!("the attempt has ended: {error:?}"),
            () = self.journal.wait_count(name, calls) => {}
        }
        self.gates.open(name);
        self.clock.advance(LEASE);
    }

    /// Delivers a message, and kills its worker in the call `name`.
    async fn kill_in(&self, name: &str, mut running: RunningWorker) {
        self.gates.close(name);
        running.source.push(delivery(0, "a"));
        self.journal.wait_count(name, 1).await;
        running.kill().await;
        run_until_idle().await;
        self.gates.open(name);
    }

    async fn is_parked_at(&self, name: &str) -> bool {
        let calls = self.journal.count(name);
        let error = self.attempt(async |steps| self.call_with_key(steps, name).await).await;
        assert!(error.iter().all(|error| error.contains("in doubt")), "{error:?}");
        assert_eq!(self.journal.count(name), calls + usize::from(error.is_none()));
        error.is_some()
    }

    async fn steps_in_doubt(&self) -> Vec<String> {
        let steps = Operator::new(self.store.inner().clone()).steps(&key("a")).await.unwrap();
        let in_doubt = steps.into_iter().filter(|step| step.in_doubt_since.is_some());
        in_doubt
            .map(|step| {
                assert_eq!(step.state, Some(StepState::Failed), "0.1.10 would park a started step");
                step.name
            })
            .collect()
    }
}

fn with_key(step: &Step, failure: Failure) -> Failure {
    assert_eq!(step.key().len(), 32);
    failure
}

fn timeout(step: Step) -> Failure {
    with_key(&step, Failure::retry("a timeout"))
}

fn refusal(step: Step) -> Failure {
    with_key(&step, Failure::unavailable("the connection was refused"))
}

async fn reserve_and_charge(context: Context, test: Fixture) -> Handled {
    test.call_with_key(context.steps(), "reserve").await?;
    test.call_with_key(context.steps(), "charge").await
}

#[tokio::test]
async fn interrupted_call_is_repeated_only_within_the_lifetime_of_its_key() {
    for (is_shutdown, hours) in [(false, 22), (false, 26), (true, 22), (true, 26)] {
        for test in fixtures() {
            let mut running = test.start_lasting(test.store.clone(), reserve_and_charge);
            test.gates.close("charge");
            running.source.push(delivery(0, "a"));
            test.journal.wait_count("charge", 1).await;
            if is_shutdown {
                running.shutdown.cancel();
                drive(&test.clock, running.ended()).await.unwrap();
                assert_eq!(test.state().await, ("released", Counters::default()));
            } else {
                running.kill().await;
            }
            run_until_idle().await;
            test.gates.open("charge");
            test.clock.advance(hours * HOUR);
            test.deliver(test.start_lasting(test.store.clone(), reserve_and_charge), delivery(0, "a")).await;
            match hours {
                22 => test.assert_completed(&["reserve", "charge", "charge"]),
                _ => test.assert_parked(&PARKED, &["reserve", "charge"]),
            }
        }
    }
}

#[tokio::test]
async fn downtime_of_an_embedded_store_ages_a_doubt() {
    let [test, _] = fixtures();
    let folder = tempfile::tempdir().unwrap();
    let open = async || {
        let config = SledConfig::builder(folder.path()).clock(test.clock.shared()).build().unwrap();
        SledStore::open(config).await.unwrap()
    };
    let store = open().await;
    test.kill_in("charge", test.start_lasting(store.clone(), reserve_and_charge)).await;
    store.close().await.unwrap();

    test.clock.step_wall(26 * 3600);
    let mut running = test.start_lasting(open().await, reserve_and_charge);
    assert_eq!(running.source.push(delivery(0, "a")).wait().await, Settlement::Settled);
    test.assert_parked(&PARKED, &["reserve", "charge"]);
}

#[tokio::test]
async fn error_leaves_a_doubt_only_if_its_call_may_have_had_an_effect() {
    type Fail = fn(Step) -> Failure;
    let cases: [(Fail, bool); 7] = [
        (timeout, true),
        (|step| with_key(&step, Failure::retry_after(SECOND)), true),
        (|_| Failure::retry("no key was sent"), false),
        (refusal, false),
        (|step| with_key(&step, Failure::reject("invalid")), false),
        (|step| with_key(&step, Failure::snooze(SECOND)), false),
        (
            |step| {
                step.allow_retry();
                timeout(step)
            },
            false,
        ),
    ];
    for (index, (failure, leaves_doubt)) in cases.into_iter().enumerate() {
        // The call of an older message is recorded in advance.
        for age in [Duration::ZERO, 48 * HOUR] {
            let [test, _] = fixtures();
            test.attempt(async |_| Err(Failure::snooze(SECOND))).await;
            test.clock.advance(age);
            test.fail_with(failure).await;
            assert_eq!(test.steps_in_doubt().await.len(), usize::from(leaves_doubt), "{index} {age:?}");
            test.clock.advance(24 * HOUR);
            assert_eq!(test.is_parked_at("charge").await, leaves_doubt, "{index} {age:?}");
        }
    }
}

#[tokio::test]
async fn later_errors_neither_erase_nor_renew_a_doubt() {
    for (is_crash, later) in
        [(false, refusal as fn(_) -> _), (false, timeout), (true, refusal), (true, timeout)]
    {
        let [test, _] = fixtures();
        match is_crash {
            true => test.crash_in("charge", async |steps| test.call_with_key(steps, "charge").await).await,
            false => test.fail_with(timeout).await,
        }
        test.clock.advance(20 * HOUR);
        test.fail_with(later).await;
        // A redrive begins a new generation.
        test.store.inner().force(&key("a"), 24 * HOUR).await.unwrap();
        test.clock.advance(4 * HOUR);
        assert!(test.is_parked_at("charge").await);
    }
}

#[tokio::test]
async fn call_that_the_handler_drops_or_that_panics_leaves_a_doubt() {
    for panics in [false, true] {
        let [test, _] = fixtures();
        test.handle(move |context, test| async move {
            if context.attempt() > 1 {
                return Err(Failure::reject("enough"));
            }
            let call = async |step: Step| {
                test.journal.append(step.key());
                assert!(!panics, "a bug");
                std::future::pending::<Handled>().await
            };
            let steps = context.steps();
            tokio::select! {
                result = steps.run("charge", call) => Ok(result?),
                () = test.journal.wait_len(1) => Err(Failure::retry("a timeout")),
            }
        })
        .await;
        assert_eq!(test.steps_in_doubt().await, ["charge"]);
    }
}

#[tokio::test]
async fn claim_expires_if_the_doubt_of_its_dropped_call_cannot_be_stored() {
    let [test, _] = fixtures();
    test.gates.close("charge");
    let work = async |steps| {
        tokio::select! {
            result = test.call_with_key(steps, "charge") => return result,
            () = test.journal.wait_len(1) => {}
        }
        test.store.faults().at(Method::SettleMany, 1, einmal_testkit::Fault::ErrorBefore);
        Err(Failure::retry("a timeout"))
    };
    assert!(test.attempt(work).await.is_some());
    assert_eq!((test.store.faults().total(), test.state().await.0), (1, "in_progress"));
    test.gates.open("charge");
    test.clock.advance(24 * HOUR);
    assert!(test.is_parked_at("charge").await);
}

/// The record, which alone would tell of the crash, has expired by then.
#[tokio::test]
async fn crash_leaves_a_doubt_that_outlives_a_short_retention() {
    let [test, _] = fixtures();
    let one_day = Policy::builder().retention(24 * HOUR).build().unwrap();
    let shared = test.clone();
    let handler: BoxedHandler = Box::new(move |context| reserve_and_charge(context, shared.clone()).boxed());
    let running =
        start(test.store.clone(), handler, test.lasting_settings().policy(one_day), config(test.lanes));
    test.kill_in("charge", running).await;
    test.clock.advance(26 * HOUR);
    assert!(test.is_parked_at("charge").await);
}

#[tokio::test]
async fn crash_puts_all_concurrent_steps_in_doubt() {
    let [test, _] = fixtures();
    let both = async |context: Context, test: Fixture| {
        let (first, second) =
            tokio::join!(test.call_with_key(context.steps(), "x"), test.call_with_key(context.steps(), "y"));
        first.and(second)
    };
    test.gates.close("x");
    test.kill_in("y", test.start_lasting(test.store.clone(), both)).await;
    test.clock.advance(24 * HOUR);
    test.deliver(test.start_lasting(test.store.clone(), both), delivery(0, "a")).await;
    assert_eq!(test.steps_in_doubt().await, ["x", "y"]);
}

#[tokio::test]
async fn crash_in_an_earlier_step_parks_no_step_that_runs_days_later() {
    let [test, _] = fixtures();
    test.crash_in("charge", async |steps| test.call_with_key(steps, "charge").await).await;
    let charge_and_wait =
        async |steps| test.call_with_key(steps, "charge").await.and(Err(Failure::snooze(HOUR)));
    assert!(test.attempt(charge_and_wait).await.is_some());
    test.clock.advance(72 * HOUR);
    assert!(!test.is_parked_at("ship").await);
}

#[tokio::test]
async fn crash_after_a_long_outage_dates_the_doubt_from_its_call() {
    for (hours, is_parked) in [(1, false), (24, true)] {
        let [test, _] = fixtures();
        test.fail_with(refusal).await;
        test.clock.advance(72 * HOUR);
        test.crash_in("charge", async |steps| test.call_with_key(steps, "charge").await).await;
        test.clock.advance(hours * HOUR);
        assert_eq!(test.is_parked_at("charge").await, is_parked);
    }
}

#[tokio::test]
async fn doubt_of_a_job_counts_neither_its_delay_nor_its_backlog() {
    for (delay, downtime) in [(72, 0), (72, 26), (0, 0), (0, 26)] {
        let [test, _] = fixtures();
        let jobs = Jobs::builder(test.store.clone(), "mail").clock(test.clock.shared()).build().unwrap();
        let spawn_worker = || {
            let shared = test.clone();
            let handler: BoxedHandler =
                Box::new(move |context| reserve_and_charge(context, shared.clone()).boxed());
            let worker = jobs.worker().handle(handler).unwrap();
            tokio::spawn(async move { worker.run(Default::default()).await })
        };
        drive(&test.clock, jobs.enqueue(Job::new("a", "").after(delay * HOUR))).await.unwrap();
        test.clock.advance(72 * HOUR);
        test.gates.close("charge");
        let worker = spawn_worker();
        drive(&test.clock, test.journal.wait_count("charge", 1)).await;
        worker.abort();
        run_until_idle().await;
        test.gates.open("charge");
        test.clock.advance(downtime * HOUR);
        let _worker = spawn_worker();
        advance_time(&test.clock, 3 * LEASE).await;
        let is_parked = downtime > 0;
        let outcome = (test.journal.count("charge"), jobs.dead_letters(9).await.unwrap().len());
        assert_eq!(outcome, if is_parked { (1, 1) } else { (2, 0) }, "{delay} {downtime}");
    }
}

#[tokio::test]
async fn longer_lifetime_or_a_check_resolves_an_old_doubt() {
    for has_check in [false, true] {
        let [test, _] = fixtures();
        test.fail_with(timeout).await;
        test.clock.advance(24 * HOUR);
        assert!(test.is_parked_at("charge").await);
        let error = if has_check {
            let check = async |_: Step| test.effect("check").await.map(Recovered::Done);
            let work = async |steps: Steps| {
                Ok(steps.run_or_recover("charge", |_| test.effect("charge"), check).await.map(drop)?)
            };
            test.attempt(work).await
        } else {
            let policy = Policy::builder().key_lifetime(48 * HOUR).build().unwrap();
            let work = async |steps| test.call_with_key(steps, "charge").await;
            test.attempt_with(test.lasting_settings().policy(policy), None, work).await
        };
        assert_eq!(error, None);
        test.assert_completed(&[if has_check { "check" } else { "charge" }]);
    }
}

#[tokio::test]
async fn doubt_outlives_its_record_but_does_not_apply_to_other_content() {
    let content = |bytes: &[u8]| Some(Fingerprint::custom(Fingerprint::FIRST_CUSTOM_VERSION, bytes));
    for (later, is_parked) in [(b"same", true), (b"else", false)] {
        let [test, _] = fixtures();
        let fail = async |steps: Steps| Ok(steps.run("charge", async |step| Err(timeout(step))).await?);
        assert!(test.attempt_with(test.settings(), content(b"same"), fail).await.is_some());
        test.clock.advance(48 * HOUR);
        let charge = async |steps| test.call_with_key(steps, "charge").await;
        assert_eq!(test.attempt_with(test.settings(), content(later), charge).await.is_some(), is_parked);
    }
}

/// This is the failure of `check_status` for a 503.
#[tokio::test]
async fn outage_that_may_follow_the_effect_leaves_a_doubt() {
    for test in fixtures() {
        test.fail_with(|step| with_key(&step, Failure::unavailable_in_doubt("503"))).await;
        assert_eq!(test.steps_in_doubt().await, ["charge"]);
        test.clock.advance(26 * HOUR);
        assert!(test.is_parked_at("charge").await);
    }
}

//! Tests what operators' actions and the sweep do with the steps of a message.

use std::time::Duration;

use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, Token};
use einmal::jobs::{Job, Jobs};
use einmal::operator::{Decided, Decision, Erasure};
use einmal::store::DedupStoreExt;
use einmal::store::steps::StepWrite;
use einmal::{DedupKey, Idempotent, MessageId, Scope};

use super::*;

const DAY: Duration = Duration::from_secs(24 * 3600);
const FORCE: Decision = Decision::Force(DAY);

impl Fixture {
    async fn with_steps() -> Self {
        let mut fixture = Self::new();
        fixture.kill().await;
        let (store, settings) = (fixture.store.clone(), fixture.settings.clone());
        fixture.running = Some(start(store, fixture.step_handler(), settings, config(Lanes::Partition)));
        fixture
    }

    /// Charges, and then fails until it is fixed. The message "unsure" fails in a step that must not repeat.
    fn step_handler(&self) -> impl einmal::Handler + use<> {
        let (effects, is_fixed) = (self.effects.clone(), Arc::clone(&self.is_fixed));
        move |context: Context| {
            let (effects, is_fixed) = (effects.clone(), is_fixed.load(Ordering::SeqCst));
            async move {
                let (id, steps) = (context.key().id().as_str(), context.steps());
                let outcome = || if is_fixed { Ok(()) } else { Err(Failure::reject("no mail")) };
                let charge = |_| async {
                    effects.append(format!("charge {id}"));
                    Ok::<_, Failure>(format!("{id}@example.com"))
                };
                steps.run("charge", charge).await?;
                if id == "unsure" {
                    let ship = |_| async {
                        effects.append("ship");
                        outcome()
                    };
                    steps.run_at_most_once("ship", ship).await?;
                }
                outcome()
            }
        }
    }

    /// Claims `key` and writes a step, like a worker that is killed before it can remove the step.
    async fn leave_step(&self, key: DedupKey) -> Claim {
        let (store, rules) = (self.store.inner(), policy().build().unwrap().rules());
        let request = ClaimRequest {
            key,
            token: Token::random(),
            fingerprint: None,
            rules,
            started: true,
            group: None,
        };
        let Ok(ClaimAnswer::Acquired(claim)) = store.claim(request).await else { panic!("it is claimed") };
        let step = StepWrite { name: "charge".to_owned(), revision: 1, value: "?".into() };
        store.steps().unwrap().write_step(&claim, step).await.unwrap().unwrap();
        claim
    }

    async fn leave_completed_step(&self, id: &str) {
        let _ = self.store.inner().complete(&self.leave_step(key(id)).await, None).await.unwrap();
    }

    async fn ids_with_steps(&self) -> String {
        let page = self.store.inner().steps().unwrap().keys_with_steps(None, 1000).await.unwrap();
        let mut ids: Vec<_> = page.keys.iter().map(|key| key.id().as_str()).collect();
        ids.sort_unstable();
        ids.join(" ")
    }

    /// Skips some days, and lets the sweep make a pass.
    async fn skip_days(&self, days: u32) {
        advance_time(&self.clock, 2 * SECOND).await;
        self.clock.advance(days * DAY);
        advance_time(&self.clock, 4 * SECOND).await;
    }

    async fn archive_oldest(&self) {
        let oldest = self.operator.select(&Filter { limit: Some(1), ..Filter::default() }).await.unwrap();
        assert_eq!(self.operator.archive(&oldest, &ada()).await.unwrap(), 1);
    }

    async fn delete_oldest(&self) {
        self.archive_oldest().await;
        let archived = self.operator.select(&Filter { archived: true, ..Filter::default() }).await.unwrap();
        assert_eq!(self.operator.delete(&archived, &ada()).await.unwrap(), 1);
    }
}

fn key_in(scope: &str, id: &str) -> DedupKey {
    DedupKey::new(Scope::new(scope).unwrap(), MessageId::new(id).unwrap())
}

#[tokio::test]
async fn sweep_removes_leftovers_but_never_the_steps_of_a_stored_dead_letter() {
    let mut fixture = Fixture::with_steps().await;
    fixture.deliver(["archived", "dead"]).await;
    fixture.archive_oldest().await;
    for id in ids(300) {
        fixture.leave_completed_step(&id).await;
    }
    fixture.leave_step(key("in-broker")).await;
    fixture.leave_step(key_in("http:shop", "request")).await;
    advance_time(&fixture.clock, 20 * SECOND).await;
    assert_eq!(fixture.ids_with_steps().await, "archived dead in-broker request");
    fixture.skip_days(364).await;
    assert_eq!(fixture.ids_with_steps().await, "archived dead in-broker");
    fixture.skip_days(2).await;
    assert_eq!(fixture.ids_with_steps().await, "archived dead");

    assert_eq!(fixture.operator.key(&key("dead")).await.unwrap(), None);
    fixture.set_fixed(true);
    assert_eq!(fixture.redrive_all().await.counts.done, 1);
    assert_eq!(fixture.effects.lines(), ["charge archived", "charge dead"]);
    assert_eq!(fixture.ids_with_steps().await, "archived");
}

#[tokio::test]
async fn sweep_runs_without_a_worker() {
    let mut fixture = Fixture::new();
    fixture.kill().await;
    fixture.store = FaultyStore::new(MemoryStore::new(MemoryConfig::default(), fixture.clock.shared()));
    let user = Idempotent::without_handler(fixture.store.clone(), fixture.settings.clone()).unwrap();
    let _ = user.run(&key("a"), None, async || Ok::<_, ()>(7)).await.unwrap();
    fixture.leave_step(key_in("http:shop", "request")).await;
    fixture.skip_days(29).await;
    assert_eq!(fixture.ids_with_steps().await, "request");
    fixture.skip_days(2).await;
    assert_eq!(fixture.ids_with_steps().await, "");
}

#[tokio::test]
async fn force_repeats_only_the_interrupted_step_and_forget_repeats_all() {
    let cases = [(FORCE, "not run", &["ship"][..]), (Decision::Forget, "run", &["charge unsure", "ship"])];
    for ((decision, verb, repeated), days) in cases.into_iter().flat_map(|case| [(case, 0), (case, 100)]) {
        let (mut fixture, key) = (Fixture::with_steps().await, key("unsure"));
        fixture.deliver(["unsure"]).await;
        fixture.set_fixed(true);
        assert_eq!(fixture.redrive_all().await.counts.failed, 1, "a redrive alone parks it");
        fixture.skip_days(days).await;

        let prompt = fixture.operator.steps_before_cancel(Some(&key)).await.unwrap().unwrap();
        assert!(
            prompt.contains("not undone: \"charge\".") && prompt.ends_with("effect: \"ship\"."),
            "{prompt}"
        );
        let history = fixture.operator.history(&key).await.unwrap();
        let prompt = decision.effect_on_steps(history.key.map(|key| key.state), &history.steps).unwrap();
        assert!(prompt.contains(&format!("will {verb} again: \"charge\".")), "{prompt}");
        assert!(prompt.ends_with("will run again: \"ship\"."), "{prompt}");
        assert_eq!(fixture.operator.decide(&key, decision, &ada()).await.unwrap(), Decided::Done);
        assert_eq!(fixture.operator.audit(1).await.unwrap()[0].action, decision.name());
        assert_eq!(fixture.redrive_all().await.counts.done, 1, "{decision:?} after {days} days");
        assert_eq!(fixture.effects.lines()[2..], *repeated, "{decision:?} after {days} days");
    }
}

#[tokio::test]
async fn rerun_of_a_completed_id_meets_no_leftovers_and_a_running_one_keeps_its_steps() {
    let fixture = Fixture::with_steps().await;
    fixture.leave_step(key("running")).await;
    for decision in [FORCE, Decision::Forget] {
        fixture.leave_completed_step(decision.name()).await;
        for id in [decision.name(), "running"] {
            fixture.operator.decide(&key(id), decision, &ada()).await.unwrap();
        }
    }
    fixture.leave_completed_step("expired").await;
    let scope = key("expired").scope().clone();
    fixture.operator.preview_expiry(&scope, Duration::ZERO).await.unwrap();
    assert_eq!(fixture.ids_with_steps().await, "expired running");
    assert_eq!(fixture.operator.expire(&scope, Duration::ZERO, &ada()).await.unwrap().expired, 1);
    assert_eq!(fixture.ids_with_steps().await, "running");
}

#[tokio::test]
async fn steps_are_deleted_with_the_last_dead_letter_unless_the_message_runs_again() {
    let mut fixture = Fixture::with_steps().await;
    fixture.deliver(["reopened", "twice"]).await;
    fixture.force_and_deliver("twice").await;
    fixture.operator.decide(&key("reopened"), FORCE, &ada()).await.unwrap();
    for remaining in ["reopened twice", "reopened twice", "reopened"] {
        fixture.delete_oldest().await;
        assert_eq!(fixture.ids_with_steps().await, remaining);
    }
}

#[tokio::test]
async fn new_id_cannot_hide_the_steps_of_a_dead_letter() {
    let mut fixture = Fixture::with_steps().await;
    fixture.deliver(["a"]).await;
    let options = RedriveOptions { as_id: Some(MessageId::new("b").unwrap()), ..RedriveOptions::default() };
    let error = fixture.operator.redrive(&fixture.select_all().await, &options, &ada()).await.unwrap_err();
    assert!(error.to_string().contains("no ID of its own"), "{error}");
}

#[tokio::test]
async fn trim_discards_expired_jobs_before_older_failures() {
    let fixture = Fixture::new();
    let jobs = Jobs::builder(fixture.store.clone(), "mail").clock(fixture.clock.shared()).build().unwrap();
    let worker = jobs.worker().handle(fixture.step_handler()).unwrap();
    tokio::spawn(async move { worker.run(Default::default()).await });
    for id in ["a", "expired-1", "b", "expired-2"] {
        let mut job = Job::new(id, "");
        if id.starts_with("expired") {
            job = job.expires_at(std::time::UNIX_EPOCH);
        }
        drive(&fixture.clock, jobs.enqueue(job)).await.unwrap();
        advance_time(&fixture.clock, 2 * SECOND).await;
    }
    let logs = einmal_test_support::logs::Logs::warnings();
    for (keep, expected) in [(3, "a b expired-2"), (1, "b")] {
        jobs.trim_dead_letters(keep).await.unwrap();
        let left =
            jobs.dead_letters(9).await.unwrap().into_iter().map(|job| job.key.unwrap().id().to_string());
        assert_eq!(Vec::from_iter(left).join(" "), expected);
    }
    assert_eq!(logs.count(&["had not expired", r#"ids=["a"]"#]), 1);
}

#[tokio::test]
async fn discarded_and_trimmed_jobs_lose_their_steps() {
    let fixture = Fixture::new();
    let jobs = Jobs::builder(fixture.store.clone(), "mail").clock(fixture.clock.shared()).build().unwrap();
    let worker = jobs.worker().handle(fixture.step_handler()).unwrap();
    tokio::spawn(async move { worker.run(Default::default()).await });
    for id in ["a", "b", "c"] {
        drive(&fixture.clock, jobs.enqueue(Job::new(id, ""))).await.unwrap();
        advance_time(&fixture.clock, 2 * SECOND).await;
    }
    jobs.discard(&jobs.dead_letters(1).await.unwrap()[0]).await.unwrap();
    assert_eq!(fixture.ids_with_steps().await, "b c");
    assert_eq!(jobs.trim_dead_letters(1).await.unwrap(), 1);
    assert_eq!(fixture.ids_with_steps().await, "c");
}

#[tokio::test]
async fn erasure_removes_steps_together_with_their_dead_letter() {
    let mut fixture = Fixture::with_steps().await;
    fixture.deliver(["bob", "eve"]).await;
    fixture.push(delivery(9, "keyed").with_key(Some("42".into()))).await;
    fixture.leave_step(key("running")).await;
    // The address is only in the result of a step.
    let erasure = Erasure::default().text("bob@example.com").text("running").record_key("42");
    let preview = drive(&fixture.clock, fixture.operator.preview_erasure(&erasure)).await.unwrap();
    assert_eq!((preview.steps, &*fixture.ids_with_steps().await), (2, "bob eve keyed running"));
    let report = drive(&fixture.clock, fixture.operator.erase(&erasure, &ada())).await.unwrap();
    assert_eq!((report.steps, report.dead_letters, report.remaining), (2, 2, 2), "{report:?}");
    assert_eq!(fixture.ids_with_steps().await, "eve running");
}

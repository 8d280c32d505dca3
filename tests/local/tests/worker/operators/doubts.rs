//! Tests how an operator resolves a step that has been in doubt for too long.

use std::time::Duration;

use einmal::__private::{complete_step, old_keys, remove_old_doubts};
use einmal::Step;
use einmal::operator::{Decided, Decision, RedriveState};

use super::*;

const HOUR: Duration = Duration::from_hours(1);

impl Fixture {
    /// Dead-letters `ids` with a call in doubt, and fixes the provider.
    async fn with_doubts(ids: &[&str]) -> Self {
        let mut fixture = Self::new();
        fixture.kill().await;
        let (effects, is_fixed) = (fixture.effects.clone(), Arc::clone(&fixture.is_fixed));
        let handler = move |context: Context| {
            let (effects, is_fixed) = (effects.clone(), is_fixed.load(Ordering::SeqCst));
            async move {
                let id = context.key().id().as_str();
                // These make no call, so they leave no doubt.
                match id.split('-').next().unwrap() {
                    "plain" if is_fixed => return Ok(()),
                    "plain" | "parked" => return Err(Failure::park("needs a review")),
                    _ => {}
                }
                let charge = async |step: Step| {
                    assert_eq!(step.key(), context.downstream_key("charge", 32)?);
                    if !is_fixed {
                        return Err(Failure::retry("a timeout"));
                    }
                    effects.append(format!("charge {id}"));
                    Ok(1)
                };
                let charge = context.steps().run("charge", charge).await;
                let number: u32 = charge.map_err(|_| Failure::reject("no charge"))?;
                effects.append(format!("ship {id} {number}"));
                Ok::<_, Failure>(())
            }
        };
        let (store, settings) = (fixture.store.clone(), fixture.settings.clone());
        fixture.running = Some(start(store, handler, settings, config(Lanes::Partition)));
        fixture.deliver(ids).await;
        fixture.set_fixed(true);
        fixture
    }

    async fn skip_hours(&self, hours: u32) {
        self.clock.advance(hours * HOUR);
        advance_time(&self.clock, 4 * SECOND).await;
    }

    /// Returns how many dead letters would run, and how many are in doubt.
    async fn preview_doubts(&self) -> (u64, u64) {
        let preview =
            self.operator.preview(&self.select_all().await, &RedriveOptions::default()).await.unwrap();
        (preview.run + preview.run_as_new, preview.in_doubt)
    }

    async fn complete(&self, id: &str, name: &str, result: &str) -> Decided {
        complete_step(&self.operator, &key(id), name, result, &ada()).await.unwrap()
    }
}

#[tokio::test]
async fn redrive_previews_old_doubts_and_calls_again_only_where_the_operator_allows_it() {
    // The records expire after eight days.
    for hours in [24, 240] {
        let fixture = Fixture::with_doubts(&["a", "b", "c"]).await;
        assert_eq!(fixture.preview_doubts().await, (3, 0));
        fixture.skip_hours(hours).await;
        assert_eq!(fixture.preview_doubts().await, (0, 3));
        let never_halts = RedriveOptions { max_failed: 100, ..RedriveOptions::default() };
        let redrive = fixture.start_redrive(&fixture.select_all().await, never_halts).await;
        assert_eq!(fixture.wait_for_end(&redrive).await.counts.failed, 3);
        assert!(fixture.effects.lines().is_empty());

        let only_a = Filter { ids: vec!["a".to_owned()], ..Filter::default() };
        remove_old_doubts(
            &fixture.operator,
            &fixture.operator.select(&only_a).await.unwrap(),
            &RedriveOptions::default(),
            &ada(),
        )
        .await
        .unwrap();
        assert_eq!(fixture.operator.audit(1).await.unwrap()[0].action, "call-again");
        assert_eq!(
            fixture.operator.decide(&key("b"), Decision::Force(HOUR), &ada()).await.unwrap(),
            Decided::Done
        );
        assert_eq!(fixture.preview_doubts().await, (2, 1));
        fixture.redrive_all().await;
        fixture.assert_effects(&["charge a", "ship a 1", "charge b", "ship b 1"].map(str::to_owned));
    }
}

#[tokio::test]
async fn calling_again_leaves_a_young_doubt_its_date() {
    let fixture = Fixture::with_doubts(&["a"]).await;
    remove_old_doubts(&fixture.operator, &fixture.select_all().await, &RedriveOptions::default(), &ada())
        .await
        .unwrap();
    fixture.skip_hours(24).await;
    assert_eq!(fixture.preview_doubts().await, (0, 1));
}

#[tokio::test]
async fn completed_step_is_skipped_and_a_wrong_result_can_be_corrected() {
    for hours in [24, 240] {
        let fixture = Fixture::with_doubts(&["a"]).await;
        fixture.skip_hours(hours).await;
        assert!(matches!(fixture.complete("a", "charge", "ch_1").await, Decided::Refused(_)));
        assert!(matches!(fixture.complete("a", "refund", "7").await, Decided::Refused(_)));
        assert_eq!(fixture.preview_doubts().await, (0, 1));

        assert_eq!(fixture.complete("a", "charge", "\"PRIVATE\"").await, Decided::Done);
        assert_eq!(fixture.redrive_all().await.counts.failed, 1, "the result is no number");
        for _ in 0..2 {
            assert_eq!(fixture.complete("a", "charge", "7").await, Decided::Done);
        }
        assert_eq!(fixture.redrive_all().await.counts.done, 1);
        assert_eq!(fixture.effects.lines(), ["ship a 7"]);
        let audit = format!("{:?}", fixture.operator.audit(99).await.unwrap());
        assert!(audit.contains("complete-step") && !audit.contains("PRIVATE"), "{audit}");
    }
}

#[tokio::test]
async fn parks_for_old_doubts_do_not_halt_a_redrive_and_a_handlers_parks_do() {
    for (prefix, expected) in
        [("plain", (RedriveState::Done, 4, 6)), ("parked", (RedriveState::Halted, 0, 9))]
    {
        let others = [1, 2, 3, 4].map(|number| format!("{prefix}-{number}"));
        let ids: Vec<_> =
            ["a", "b", "c", "d", "e", "f"].into_iter().chain(others.iter().map(String::as_str)).collect();
        let fixture = Fixture::with_doubts(&ids).await;
        fixture.skip_hours(24).await;
        assert_eq!(fixture.preview_doubts().await, (4, 6));
        let redrive = fixture.start_redrive(&fixture.select_all().await, RedriveOptions::default()).await;
        let ended = fixture.wait_for_end(&redrive).await;
        assert_eq!((ended.state, ended.counts.done), (expected.0, expected.1));
        // The doubts take no slot of the ramp-up, whose first step has three.
        assert!((6..=expected.2).contains(&ended.counts.failed), "{ended:?}");
    }
}

impl Fixture {
    /// Returns how many dead letters would run, and how many of those have old keys.
    async fn preview_old_keys(&self) -> (u64, u64) {
        let preview =
            self.operator.preview(&self.select_all().await, &RedriveOptions::default()).await.unwrap();
        (preview.run + preview.run_as_new, old_keys(&preview))
    }
}

#[tokio::test]
async fn preview_counts_old_dead_letters_only_if_they_have_no_steps() {
    let fixture = Fixture::with_doubts(&["a", "plain-b"]).await;
    assert_eq!(fixture.preview_old_keys().await, (2, 0));
    fixture.skip_hours(24).await;
    assert_eq!(fixture.preview_old_keys().await, (1, 1));
}

#[tokio::test]
async fn preview_uses_the_key_lifetime_of_the_worker() {
    let policy = einmal::Policy::builder().key_lifetime(48 * HOUR).build().unwrap();
    let mut fixture = Fixture::with_settings(|settings| settings.policy(policy));
    fixture.deliver(["a"]).await;
    // The worker stores its report within a minute.
    advance_time(&fixture.clock, 70 * SECOND).await;
    fixture.skip_hours(24).await;
    assert_eq!(fixture.preview_old_keys().await, (1, 0));
    fixture.skip_hours(25).await;
    assert_eq!(fixture.preview_old_keys().await, (1, 1));
}

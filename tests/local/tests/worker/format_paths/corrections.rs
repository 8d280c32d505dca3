//! Tests the redrive of a dead letter whose payload an operator has replaced.

use einmal::__private::Replacement;
use einmal::operator::Decision;

use super::*;

const WRONG: &str = r#"{"id":"wrong"}"#;
const CORRECTED: &str = r#"{"id":"corrected"}"#;

fn message(offset: i64, id: &str, payload: &str) -> Delivery {
    record(offset, payload).with_key(Some("k".into())).with_headers(vec![header("id", id)])
}

impl Scene {
    fn operator(&self) -> Operator {
        Operator::new(self.store.clone()).with_clock(self.rig.clock.shared())
    }

    fn holding_keys(&self) -> WorkerBuilder<Rig> {
        let builder = self.rig.builder(Lanes::Key).identify(Identify::new([IdSource::header("id")]));
        builder.durable_retries(DurableRetries::default().dead_letter_holds_key(true))
    }

    async fn replace(&self, payload: &str) -> Result<(), einmal::operator::OperatorError> {
        let operator = self.operator();
        let selection = operator.select(&Filter::default()).await?;
        let replacement = Replacement::new(&operator, &selection, payload.into()).await?;
        assert_eq!(replacement.store(&operator, &Actor::new("ada", "")).await?.len(), 1);
        Ok(())
    }
}

#[tokio::test]
async fn correction_precedes_the_messages_behind_it_and_makes_the_original_a_duplicate() {
    let scene = Scene::new(Faults { rejected: "wrong", ..Faults::default() });
    let mut running = scene.start(scene.holding_keys());
    running.source.push(message(0, "m0", WRONG));
    running.source.push(message(1, "m1", r#"{"id":"later"}"#));
    assert_eq!(scene.done_after(5).await, "");

    // The first correction is wrong too.
    scene.replace(r#"{"id":"wrong","again":true}"#).await.unwrap();
    assert_eq!(scene.redrive_with(&[]).await.0.failed, 1);
    scene.replace(CORRECTED).await.unwrap();
    assert_eq!(scene.done_after(10).await, "", "the correction holds the key");
    assert_eq!(scene.redrive_with(&[]).await.1, 0);
    assert_eq!(scene.done_after(10).await, "corrected later");

    let resent = running.source.push(message(2, "m0", WRONG));
    assert_eq!(scene.done_after(1).await, "corrected later");
    assert_eq!(resent.fate(), Settlement::Settled);
    assert!(scene.operator().select(&Filter::default()).await.unwrap().is_empty());
    let archived = Filter { archived: true, ..Filter::default() };
    let originals = scene.operator().dead_letters(&archived, 10).await.unwrap();
    assert!(originals.iter().any(|one| one.delivery.as_ref().unwrap().payload().unwrap() == WRONG));
}

#[tokio::test]
async fn correction_of_a_forced_id_is_not_taken_for_another_message() {
    let scene = Scene::new(Faults { rejected: "wrong", ..Faults::default() });
    let mut running = scene.start(scene.holding_keys());
    running.source.push(message(0, "m0", WRONG));
    assert_eq!(scene.done_after(5).await, "");
    scene.operator().decide(&key("m0"), Decision::Force(60 * SECOND), &Actor::new("ada", "")).await.unwrap();
    scene.replace(CORRECTED).await.unwrap();
    assert_eq!(scene.redrive_with(&[]).await.0.done, 1);
    assert_eq!(scene.done_after(0).await, "corrected");
}

#[tokio::test]
async fn dead_letter_that_was_archived_before_the_confirmation_gets_no_correction() {
    let scene = Scene::new(Faults { rejected: "wrong", ..Faults::default() });
    let mut running = scene.start(scene.holding_keys());
    running.source.push(message(0, "m0", WRONG));
    assert_eq!(scene.done_after(5).await, "");
    let (operator, actor) = (scene.operator(), Actor::new("ada", ""));
    let selection = operator.select(&Filter::default()).await.unwrap();
    let replacement = Replacement::new(&operator, &selection, CORRECTED.into()).await.unwrap();
    operator.archive(&selection, &actor).await.unwrap();
    let error = replacement.store(&operator, &actor).await.unwrap_err().to_string();
    assert!(error.contains("redriven or archived"), "{error}");
    assert!(operator.select(&Filter::default()).await.unwrap().is_empty());
}

#[tokio::test]
async fn payload_that_other_events_share_is_not_replaced() {
    let scene = Scene::new(Faults { rejected: "a", ..Faults::default() });
    let mut running = scene.start(scene.arrays(Lanes::None).store_dead_letters());
    running.source.push(record(0, A_AND_B));
    assert_eq!(scene.done_after(1).await, "b");
    let error = scene.replace("[]").await.unwrap_err().to_string();
    assert!(error.contains("one event of a message"), "{error}");
}

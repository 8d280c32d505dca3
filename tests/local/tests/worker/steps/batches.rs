//! Tests of steps in a batch, which runs again under the same claims when it is bisected.

use async_trait::async_trait;
use einmal::worker::Worker;
use einmal::{Answers, BatchHandler, BatchTxHandler, Reply, Run};

use super::*;
use crate::common::inbox::MemoryInbox;

/// Charges for each message. The ID of a message says what goes wrong.
#[async_trait]
impl BatchHandler for Fixture {
    async fn handle(&self, batch: Vec<Context>) -> Result<Answers, Failure> {
        for context in &batch {
            let id = context.key().id().as_str();
            let charge = async {
                if id.starts_with("hook") {
                    context.after_completion(async {});
                }
                self.effect(id).await
            };
            let charge = context.steps().run("charge", |_| charge).await;
            if id != "hook-ignored" && charge? != format!("{id} #1") {
                return Err(Failure::reject("a wrong result"));
            }
            if id == "breaks" {
                fail_first_attempt(context)?;
            }
        }
        Ok(batch.iter().map(|_| Ok(Reply::none())).collect())
    }
}

#[async_trait]
impl BatchTxHandler<MemoryInbox> for Fixture {
    async fn handle(&self, batch: Vec<Context>, tx: &mut Vec<String>) -> Result<Answers, Failure> {
        for context in &batch {
            let id = context.key().id().as_str();
            tx.push(id.to_owned());
            if id == "step" {
                let _ = self.step(context.steps(), "charge").await;
            }
        }
        Ok(batch.iter().map(|_| Ok(Reply::none())).collect())
    }
}

impl Fixture {
    fn batch_settings(&self) -> Settings {
        settings(&self.clock, &self.dead_letters).policy(policy().batch(3, SECOND).build().unwrap())
    }

    /// Settles a batch that has `id` in its middle.
    async fn deliver_batch(&self, idempotent: Idempotent<impl DedupStore, impl Run>, id: &str) {
        let mut running = run(Worker::new(&idempotent, config(self.lanes)).unwrap());
        for handle in [(0, "a"), (1, id), (2, "z")].map(|(at, id)| running.source.push(delivery(at, id))) {
            assert_eq!(drive(&self.clock, handle.wait()).await, Settlement::Settled);
        }
    }

    async fn charge_batch(&self, id: &str) {
        let idempotent = Idempotent::batch(self.store.clone(), self.clone(), self.batch_settings());
        self.deliver_batch(idempotent.unwrap(), id).await;
    }
}

#[tokio::test]
async fn bisected_batch_repeats_no_step() {
    for test in fixtures() {
        test.charge_batch("breaks").await;
        test.assert_completed(&["a", "breaks", "z"]);
        assert_eq!(test.stored_steps().await, 0);
    }
}

#[tokio::test]
async fn broken_rule_parks_only_its_own_message() {
    for id in ["hook", "hook-ignored"] {
        for test in fixtures() {
            test.charge_batch(id).await;
            assert_eq!(test.dead_letters.published().len(), 1, "{id} {:?}", test.lanes);
            test.assert_parked(&["while a step"], &["a", id, "z"]);
        }
    }
}

#[tokio::test]
async fn refused_step_rolls_back_the_writes_of_its_message() {
    for test in fixtures() {
        let store = MemoryInbox::new(&test.clock);
        let idempotent = Idempotent::batch_in_tx(store.clone(), test.clone(), test.batch_settings());
        test.deliver_batch(idempotent.unwrap(), "step").await;
        assert_eq!(store.rows(), ["a", "z"].map(|id| (id.to_owned(), 1)).into());
        test.assert_parked(&["transaction"], &[]);
    }
}

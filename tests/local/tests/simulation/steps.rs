//! Outside inboxes and rebuilds, the handler of every third message starts with three steps. These rules apply:
//!
//! - A step does not run again once the store has its result, and the handler gets only that result.
//! - Every run of a step has the same key.
//! - A step that repeats its effect has a stored doubt, which is not younger than its first effect.
//! - A step that must not be repeated has at most one effect.
//! - A transactional step commits exactly once, and the handler gets the result of that run.
//! - Steps are removed only after their message has completed.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::{Claim, Fence, Refusal};
use einmal::operator::Operator;
use einmal::store::steps::{StepPage, StepStore, StepWrite, StoredStep};
use einmal::{Context, DedupKey, DedupStore, Failure, Recovered, Step, StoreError, Timestamp};
use einmal_test_support::step_database::Fault;
use tokio::time::sleep;

use crate::FAULT_PHASE;
use crate::checks::{id_of, is_completed, key_of, parse_id};
use crate::database::now_or_panic;
use crate::store::Connection;
use crate::world::World;

/// The effects of one step of one message.
pub(crate) struct Effects {
    key: String,
    count: usize,
    /// The generation and the store's time of the first effect.
    first: (Option<Fence>, Timestamp),
}

fn server(world: &World) -> &dyn StepStore {
    world.store.steps().unwrap()
}

fn stored_result(world: &World, id: usize, name: &str) -> Option<usize> {
    let steps = now_or_panic(server(world).read_steps(&key_of(id))).unwrap();
    Some(parse_id(&steps.iter().find(|step| step.name == name)?.result()?))
}

fn in_doubt_since(world: &World, id: usize, name: &str) -> Option<Timestamp> {
    let steps = now_or_panic(Operator::new(world.store.clone()).steps(&key_of(id))).unwrap();
    steps.iter().find(|step| step.name == name)?.in_doubt_since
}

/// Causes an effect, and returns how many the step has had.
async fn call(world: &World, id: usize, name: &'static str, step: Step) -> Result<usize, Failure> {
    sleep(world.millis(0..100)).await;
    world.log(format_args!("step {name} of m{id} has an effect"));
    let generation = now_or_panic(world.store.get(&key_of(id))).unwrap().map(|record| record.generation);
    let first = (generation, now_or_panic(world.store.store_time()).unwrap());
    let (count, (first_generation, first_at)) = {
        let mut history = world.history.lock().unwrap();
        let effects = history.steps.entry((id, name)).or_insert_with(|| Effects {
            key: step.key().to_owned(),
            count: 0,
            first,
        });
        if effects.key != step.key() {
            world.violation(format!("step {name} of m{id} has two keys"));
        }
        effects.count += 1;
        (effects.count, effects.first)
    };
    // An interruption is forgotten with its generation, unless an attempt has reached the step since.
    if name == "reserve" && count > 1 && generation == first_generation {
        let since = in_doubt_since(world, id, name);
        if since.is_none_or(|since| since > first_at) {
            world.violation(format!(
                "step {name} of m{id} had an effect at {first_at:?}, and a doubt since {since:?}"
            ));
        }
    }
    if stored_result(world, id, name).is_some() || is_completed(world, id) || (name == "charge" && count > 1)
    {
        world.violation(format!("step {name} of m{id} runs again"));
    }
    // Slow calls give the other faults a chance to hit between the effect and its record.
    let misbehaves = || world.now() < FAULT_PHASE && world.chance(15);
    sleep(world.millis(if misbehaves() { 1000..8000 } else { 0..100 })).await;
    if misbehaves() { Err(Failure::retry("the response was lost")) } else { Ok(count) }
}

pub(crate) async fn run(world: &World, context: &Context, id: usize) -> Result<(), Failure> {
    if world.scenario.inbox.is_some() || world.scenario.rebuilds || id % 3 != 1 {
        return Ok(());
    }
    let check_result = |name: &str, result: usize| {
        if stored_result(world, id, name) != Some(result) {
            world.violation(format!("step {name} of m{id} returns a result that is not stored"));
        }
    };
    let find_charge = async |_: Step| {
        world.log(format_args!("step charge of m{id} is recovered"));
        let count = world.history.lock().unwrap().steps.get(&(id, "charge")).map(|effects| effects.count);
        Ok::<_, Failure>(count.map_or(Recovered::NotDone, Recovered::Done))
    };
    let steps = context.steps();
    check_result("reserve", steps.run("reserve", |step| call(world, id, "reserve", step)).await?);
    let charge = steps.run_or_recover("charge", |step| call(world, id, "charge", step), find_charge);
    check_result("charge", charge.await?);
    book(world, context, id).await
}

async fn book(world: &World, context: &Context, id: usize) -> Result<(), Failure> {
    let (steps, database) = (context.steps(), world.history.lock().unwrap().step_database.clone());
    let step = steps.transaction(&database, "book", |tx| {
        Box::pin(async {
            let entry = format!("m{id} at {:?}", world.now());
            tx.writes.extend([format!("m{id}"), entry.clone()]);
            sleep(world.millis(0..100)).await;
            if world.now() < FAULT_PHASE && world.chance(20) {
                let fault = match (world.chance(30), world.chance(50)) {
                    (true, _) => Fault::RollbackFails,
                    (_, true) => Fault::CommitIsLost,
                    _ => Fault::ReplyIsLost,
                };
                world.log(format_args!("step book of m{id} meets the fault {fault:?}"));
                database.state().fault = Some(fault);
                if fault == Fault::RollbackFails {
                    return Err(Failure::retry("the connection broke"));
                }
            }
            Ok::<_, Failure>(entry)
        })
    });
    let (result, commits) = (step.await, database.count(&format!("m{id}")));
    if commits > 1 || result.as_ref().is_ok_and(|entry| database.count(entry) != 1) {
        world.violation(format!("step book of m{id} has {commits} commits, and returns {result:?}"));
    }
    Ok(result.map(drop)?)
}

#[async_trait]
impl StepStore for Connection {
    async fn read_steps(&self, key: &DedupKey) -> Result<Vec<StoredStep>, StoreError> {
        let steps = server(&self.world).read_steps(key).await;
        self.latency().await;
        steps
    }

    async fn write_step(&self, claim: &Claim, step: StepWrite) -> Result<Result<(), Refusal>, StoreError> {
        let (world, delayed) = (Arc::clone(&self.world), (claim.clone(), step.clone()));
        self.maybe_delay(async move { drop(server(&world).write_step(&delayed.0, delayed.1).await) }).await;
        self.latency().await;
        let response = server(&self.world).write_step(claim, step).await;
        self.latency().await;
        response
    }

    async fn remove_steps(&self, keys: Vec<(DedupKey, Fence)>) -> Result<(), StoreError> {
        for id in keys.iter().map(|(key, _)| id_of(key)).filter(|id| !is_completed(&self.world, *id)) {
            self.world.violation(format!("the steps of m{id} are removed before it has completed"));
        }
        self.latency().await;
        server(&self.world).remove_steps(keys).await
    }

    async fn remove_step(&self, key: &DedupKey, name: &str, up_to: Fence) -> Result<(), StoreError> {
        server(&self.world).remove_step(key, name, up_to).await
    }

    async fn keys_with_steps(&self, after: Option<Bytes>, limit: usize) -> Result<StepPage, StoreError> {
        server(&self.world).keys_with_steps(after, limit).await
    }
}

//! The runs with durable retries, in which the order of each key replaces that of a lane. These rules apply too:
//!
//! - A delivery without an outcome is settled only once its message is in the store's queue. If the store syncs
//!   late, that must have been two seconds ago. If it has a replica, that must have the entry.
//! - A message is dead-lettered only if it is rejected, or has reached its deadline and then snoozes or has had five tries.
//! - While a bug lasts, all messages complete that are not behind it, and new messages of other keys are not delayed.
//! - Once the bug is fixed, the rest completes without a redrive.
//! - With `order_by_key`, no message gets its outcome before an operator has archived the dead letters ahead of it,
//!   unless they have expired or only share the missing key.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use einmal::claim::{Fence, Phase};
use einmal::operator::{Actor, Filter, Operator};
use einmal::store::queue::EntryId;
use tokio::time::sleep;

use crate::broker::{Behaviour, Message, PARTITIONS};
use crate::process::Stop;
use crate::world::{SECOND, World};
use crate::{RECOVERY_LIMIT, checks, process};

/// The number of record keys in each partition.
pub(crate) const KEYS: usize = 4;
/// The longest delay between two retries, including jitter.
const MAX_DELAY: Duration = Duration::from_secs(750);

/// What ends the retries of the messages that always fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// The workers restart with a fix.
    Deployment,
    /// The cause disappears by itself.
    Recovery,
    /// The messages reach a short deadline.
    Expiry,
}

impl Ending {
    pub(crate) const fn from_seed(seed: u64) -> Self {
        [Self::Deployment, Self::Recovery, Self::Deployment, Self::Expiry, Self::Deployment]
            [(seed % 5) as usize]
    }
}

pub(crate) fn is_stored(world: &World, id: usize) -> bool {
    world.has_entry(EntryId::named(&checks::key_of(id), Fence::default(), "einmal:job"))
}

/// Checks that the entry of `id`, whose delivery is being settled, has had the time to reach the disk.
pub(crate) fn check_sync(world: &World, id: usize) {
    let stored_at = world.history.lock().unwrap().stored_at.get(&id).copied();
    let is_recent = stored_at.is_some_and(|at| world.now() < at + 2 * SECOND);
    if world.scenario.syncs_late && is_recent && checks::outcome(world, id).is_none() {
        world.violation(format!("m{id} is settled before its entry is synced"));
    }
    let is_unreplicated = stored_at.is_some_and(|at| at > world.outages().replicated_at);
    if world.scenario.has_replica && is_unreplicated && checks::outcome(world, id).is_none() {
        world.violation(format!("m{id} is settled before the replica has its entry"));
    }
}

pub(crate) fn check_dead_letter(world: &World, id: usize, runs: usize, has_snoozed: bool) {
    let is_rejected = world.broker.lock().unwrap().messages[id].behaviour == Behaviour::IsRejected;
    // Nothing counts the tries of a message that waits at its broker for an unavailable dependency.
    let has_tries_left = runs < 5 && !has_snoozed && !world.scenario.is_fifo;
    if !is_rejected && world.scenario.retries.is_some_and(|ending| ending != Ending::Expiry || has_tries_left)
    {
        world.violation(format!("m{id} is dead-lettered too early, after {runs} runs"));
    }
}

/// Checks that the outcome of `id` has not passed a dead letter that holds its key.
pub(crate) fn check_held_key(world: &World, id: usize) {
    let has_own_key = world.broker.lock().unwrap().messages[id].key != 0;
    if !world.scenario.holds_keys() || !has_own_key {
        return;
    }
    let is_holding = |earlier: &usize| {
        let Some(Phase::Failed(failed)) = checks::outcome(world, *earlier) else { return false };
        let has_expired = failed.reason.detail().is_some_and(|detail| detail.starts_with("expired"));
        !has_expired && !world.archived.lock().unwrap().contains(earlier)
    };
    if let Some(dead) = checks::predecessors(world, id).into_iter().find(is_holding) {
        world.violation(format!("m{id} has passed the dead letter of m{dead}"));
    }
}

/// Archives all dead letters from time to time, if they hold their keys. It never returns.
pub(crate) async fn attend_to_dead_letters(world: &World) {
    if !world.scenario.holds_keys() {
        return std::future::pending().await;
    }
    let operator = Operator::new(world.store.clone()).with_clock(world.process_clock());
    loop {
        sleep(5 * SECOND).await;
        let listed = operator.dead_letters(&Filter::default(), usize::MAX).await.unwrap();
        for dead_letter in listed {
            let id = checks::id_of(dead_letter.key.as_ref().unwrap());
            world.log(format_args!("the dead letter of m{id} is archived"));
            world.archived.lock().unwrap().insert(id);
            let selection = operator.select_ids(&Filter::default(), &[dead_letter.id]).await.unwrap();
            operator.archive(&selection, &Actor::new("operator", "")).await.unwrap();
        }
    }
}

/// Runs from the end of the other faults until the bug ends. Returns how long the next retries may then be delayed.
pub(crate) async fn outlast_bug(world: &Arc<World>) -> Duration {
    let Some(ending) = world.scenario.retries else { return Duration::ZERO };
    if ending == Ending::Expiry {
        return MAX_DELAY;
    }
    let messages = world.broker.lock().unwrap().messages.clone();
    let has_bug = |id: &usize| messages[*id].behaviour == Behaviour::AlwaysFails;
    let deadline = world.now() + RECOVERY_LIMIT + MAX_DELAY;
    for id in
        (0..messages.len()).filter(|id| !has_bug(id) && !checks::predecessors(world, *id).iter().any(has_bug))
    {
        if !world
            .wait_until(deadline.saturating_sub(world.now()), || checks::outcome(world, id).is_some())
            .await
        {
            world.violation(format!("m{id} is delayed by other keys: {}", checks::describe(world)));
            break;
        }
    }
    if !world.wait_until(RECOVERY_LIMIT, || checks::is_settled(world)).await {
        world.violation(format!("messages wait in the broker: {}", checks::describe(world)));
    }
    check_delay_of_other_keys(world).await;
    world.log("the bug is fixed");
    world.outages().is_bug_fixed = true;
    if ending == Ending::Recovery {
        return MAX_DELAY;
    }
    for process in world.live_processes() {
        process.stop_components(world, Stop::Graceful).await;
        process.start_components(world);
    }
    Duration::ZERO
}

/// Sends a failing message, its successor and a message of another key to each partition.
async fn check_delay_of_other_keys(world: &World) {
    let limit = 2 * SECOND + world.scenario.controls.time_to_start(4);
    for partition in 0..PARTITIONS {
        // The last batch of the backlog, or the first retries of the previous round, may use up the rate limit.
        sleep(world.scenario.controls.time_to_start(64)).await;
        let [.., other] =
            [(KEYS, Behaviour::AlwaysFails), (KEYS, Behaviour::Succeeds), (KEYS + 1, Behaviour::Succeeds)]
                .map(|(key, behaviour)| {
                    world.broker.lock().unwrap().append_new(Message { partition, key, behaviour })
                });
        world.log(format_args!("m{other} is sent behind a failing key"));
        if !world.wait_until(limit, || checks::outcome(world, other).is_some()).await {
            world.violation(format!("m{other} waits for longer than {limit:?} behind another key"));
        }
    }
}

#[test]
fn failures_that_the_store_cannot_record_are_no_crash_loop() {
    let _running = crate::ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let world = World::with_variant(32, None, Some(Ending::Recovery));
        process::start(&world, 0);
        let faults = world.live_processes()[0].faults.clone();
        let id = world.broker.lock().unwrap().append_new(Message {
            partition: 0,
            key: 0,
            behaviour: Behaviour::AlwaysFails,
        });
        assert!(world.wait_until(10 * SECOND, || is_stored(&world, id)).await);
        faults.settles_down(true);
        sleep(20 * world.scenario.lease).await;
        faults.settles_down(false);
        world.outages().is_bug_fixed = true;
        assert!(world.wait_until(60 * SECOND, || checks::is_complete(&world)).await);
        assert_eq!(world.report().violations, [""; 0]);
        world.release();
    });
}

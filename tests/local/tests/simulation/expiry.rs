//! In some runs, some messages have an expiry time, after which their handler must not start.

use std::time::Duration;

use einmal::{Context, Timestamp};
use einmal_testkit::START;

use crate::world::{SECOND, World};

/// A shared transaction is checked once, and then starts handlers for this long.
const SHARED_TX_TIME: Duration = Duration::from_millis(100);

/// Returns the expiry time of the record whose first message is `id`.
pub(crate) fn expires_at(id: usize) -> Option<Timestamp> {
    (id % 5 == 3).then(|| START.after((20 + id as u32 * 37 % 200) * SECOND))
}

pub(crate) fn on_handler_start(world: &World, batch: &[Context]) {
    for context in batch.iter().filter(|_| world.scenario.has_expiry) {
        let first = context.payload().split(|byte| !byte.is_ascii_digit()).find(|digits| !digits.is_empty());
        let expected = first.map(crate::checks::parse_id).and_then(expires_at);
        if context.delivery().expires_at() != expected {
            world.violation(format!("{} has lost its expiry time", context.key()));
        }
        if has_passed(world, expected.map(|at| at.after(SHARED_TX_TIME))) {
            world.violation(format!("{} runs after it has expired", context.key()));
        }
    }
}

/// Any record that contains the message can have caused its dead letter.
pub(crate) fn check_dead_letter(world: &World, id: usize) {
    let broker = world.broker.lock().unwrap();
    let mut records = broker.partitions[broker.messages[id].partition].log.iter();
    if !records.any(|ids| ids.contains(&id) && has_passed(world, expires_at(ids[0]))) {
        world.violation(format!("m{id} is dead-lettered before it has expired"));
    }
}

fn has_passed(world: &World, at: Option<Timestamp>) -> bool {
    at.is_some_and(|at| START.after(world.now()) >= at)
}

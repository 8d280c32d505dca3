//! In some runs, the workers rebuild a projection, and must send nothing for the start of each partition.

use einmal::Position;
use einmal::worker::Rebuild;

use crate::broker::PARTITIONS;
use crate::world::World;

const ENDS: [u8; PARTITIONS] = [5, 15, 25];

pub(crate) fn settings() -> Rebuild {
    let positions = (0..).zip(ENDS).map(|(partition, end)| Position::in_log("topic", partition, end.into()));
    Rebuild::new("previous").up_to(positions)
}

/// Returns whether the log has `id` before the recorded position, and after it. If both, either duplicate can run.
fn sides(world: &World, id: usize) -> (bool, bool) {
    let broker = world.broker.lock().unwrap();
    let partition = broker.messages[id].partition;
    let log = &broker.partitions[partition].log;
    let (before, after) = log.split_at(log.len().min(ENDS[partition].into()));
    (before.concat().contains(&id), after.concat().contains(&id))
}

pub(crate) fn must_send(world: &World, id: usize) -> bool {
    world.scenario.sends(id) && !(world.scenario.rebuilds && sides(world, id).0)
}

pub(crate) fn on_outbox_delivery(world: &World, id: usize) {
    if world.scenario.rebuilds && !sides(world, id).1 {
        world.violation(format!("the rebuild sends the message of m{id} again"));
    }
}

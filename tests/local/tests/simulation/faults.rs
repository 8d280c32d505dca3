//! Starts faults at random times. Each fault runs in its own task, so that faults overlap.

use std::sync::Arc;
use std::time::Duration;

use einmal_testkit::Fault;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::broker::{self, PARTITIONS, Revocation};
use crate::process::{self, Process, ProcessState, Stop};
use crate::world::{Outages, World};
use crate::{FAULT_PHASE, control};

/// Injects faults throughout the fault phase, and returns when the last fault has ended.
pub(crate) async fn inject(world: &Arc<World>) {
    let mut faults = JoinSet::new();
    // Some seeds have long gaps between faults, so that long outages are not always cut short by a crash.
    let longest_gap = [10_000, 25_000, 70_000][world.pick(0..3)];
    while world.now() < FAULT_PHASE {
        sleep(world.millis(0..longest_gap)).await;
        faults.spawn(one_fault(Arc::clone(world)));
    }
    faults.join_all().await;
    // Requests that the network has delayed can still arrive. The faults are over only after the last of them.
    sleep(crate::store::LONGEST_DELAY).await;
}

async fn one_fault(world: Arc<World>) {
    let world = &world;
    if world.scenario.inbox.is_some() {
        crate::inbox::wait_for_handler(world).await;
    }
    let duration = world.millis(if world.chance(50) { 100..10_000 } else { 10_000..130_000 });
    let slot = world.pick(0..world.scenario.processes);
    let mut affected = world.live_processes();
    if world.chance(40) {
        affected = world.processes().get(&slot).cloned().into_iter().collect();
    }
    let store = async |name, counter| store_fault(world, name, &affected, duration, counter).await;
    let outage = async |name, counter| outage(world, name, duration, counter).await;
    match world.pick(0..if world.scenario.has_format { 144 } else { 128 }) {
        0..14 => store("store outage", |state| &mut state.store_down).await,
        14..22 => store("store write outage", |state| &mut state.writes_down).await,
        22..32 => store("lossy network", |state| &mut state.lossy_network).await,
        32..48 => broker::rebalance(world, world.pick(0..PARTITIONS), Revocation::Graceful).await,
        48..60 => {
            let unnoticed_for = if world.chance(50) { Duration::ZERO } else { world.millis(0..45_000) };
            broker::rebalance(world, world.pick(0..PARTITIONS), Revocation::Lost(unnoticed_for)).await;
        }
        60..68 => restart_process(world, slot).await,
        68..76 => restart_components(world, slot).await,
        76..80 => control::pause_by_operator(world, duration).await,
        80..85 => outage("failing dead-letter queue", |outages| &mut outages.dead_letters_fail).await,
        85..90 => outage("hanging dead-letter queue", |outages| &mut outages.dead_letters_hang).await,
        90..95 => outage("failing destination", |outages| &mut outages.destination_fails).await,
        95..100 => outage("lost confirmations", |outages| &mut outages.confirmations_lost).await,
        100..110 => control::pause_by_program(world, &affected, duration).await,
        110..115 if world.scenario.inbox.is_some() => {
            outage("refused commits", |outages| &mut outages.commits_refused).await
        }
        115..120 if world.scenario.has_replica => {
            outage("lagging replica", |outages| &mut outages.replica_lags).await
        }
        128.. => outage("decoder outage", |outages| &mut outages.decoder_fails).await,
        120..128 => outage("backlog of expired records", |outages| &mut outages.expiry_is_behind).await,
        _ => outage("failing handlers", |outages| &mut outages.handlers_fail).await,
    }
}

async fn store_fault(
    world: &World,
    name: &str,
    affected: &[Arc<Process>],
    duration: Duration,
    counter: fn(&mut ProcessState) -> &mut u32,
) {
    let change = |by: i32, event: &str| {
        for process in affected.iter().filter(|process| !process.is_dead()) {
            world.log(format_args!("{name} {event} for {process}"));
            process.reconnect();
            let (mut state, faults) = (process.state(), &process.faults);
            if state.lossy_network > 0 {
                state.last_lossy_at = Some(world.now());
            }
            if faults.hanging() > 0 {
                state.hung_until = Some(world.now());
            }
            *counter(&mut state) = counter(&mut state).strict_add_signed(by);
            faults.clear();
            faults.down(state.store_down > 0);
            faults.settles_down(state.writes_down > 0);
            if state.lossy_network > 0 {
                faults.seeded(world.pick(0..usize::MAX) as u64, 0.3, &Fault::ALL);
            }
        }
    };
    change(1, "starts");
    sleep(duration).await;
    change(-1, "ends");
}

async fn outage(world: &World, name: &str, duration: Duration, counter: fn(&mut Outages) -> &mut u32) {
    world.log(format_args!("{name} starts"));
    *counter(&mut world.outages()) += 1;
    sleep(duration).await;
    *counter(&mut world.outages()) -= 1;
    world.log(format_args!("{name} ends"));
}

/// Returns the process in `slot` and a random way to stop it, unless another fault is already restarting it.
fn running_process(world: &World, slot: usize) -> Option<(Arc<Process>, Stop)> {
    let process = world.processes().get(&slot).cloned().filter(|process| process.sender().is_some())?;
    Some((process, if world.chance(50) { Stop::Graceful } else { Stop::Abrupt }))
}

/// Crashes the process or shuts it down gracefully, and then starts a new process.
async fn restart_process(world: &Arc<World>, slot: usize) {
    let Some((process, stop)) = running_process(world, slot) else { return };
    world.log(format_args!("{process} exits: {stop:?}"));
    if stop == Stop::Abrupt {
        process.die();
    }
    process.stop_components(world, stop).await;
    process.die();
    process.forget_components();
    world.processes().remove(&slot);
    sleep(world.millis(0..20_000)).await;
    process::start(world, slot);
}

/// Stops the worker and the relay, and starts them again within the same process.
async fn restart_components(world: &Arc<World>, slot: usize) {
    let Some((process, stop)) = running_process(world, slot) else { return };
    world.log(format_args!("{process} restarts its worker and relay: {stop:?}"));
    process.stop_components(world, stop).await;
    sleep(world.millis(0..5000)).await;
    process.start_components(world);
}

//! The faults of a run. The *incidents*, such as failovers, follow one another, and smaller faults overlap with them.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use einmal::Mode;
use tokio::time::{advance, sleep, timeout};

use super::broker::{Commit, PARTITIONS, Partition};
use super::consumer::POLL_INTERVAL;
use super::exemptions::{self, Exemption};
use super::server::Server;
use super::traffic::{self, Application};
use super::{Run, checks, process};
use crate::world::SECOND;

const INCIDENTS: usize = 4;
const MINUTE: Duration = Duration::from_mins(1);

/// Starts the processes, and returns when the last fault has ended.
pub(super) async fn inject(run: &Arc<Run>, application: &Application) {
    if run.chance(30) {
        reset_offsets(run).await;
    }
    start_all(run);
    let incidents = async {
        for _ in 0..INCIDENTS {
            sleep(run.millis(0..25_000)).await;
            if !run.history().has_stopped {
                incident(run, application).await;
            }
        }
    };
    tokio::select! {
        biased;
        () = incidents => {}
        never = disturb(run) => match never {},
    }
    for slot in 0..run.setup.processes {
        if run.process(slot).is_some_and(|process| process.is_shutting_down()) {
            process::kill(run, slot);
        }
    }
    start_all(run);
}

fn start_all(run: &Arc<Run>) {
    (0..run.setup.processes).for_each(|slot| process::start(run, slot));
}

async fn incident(run: &Arc<Run>, application: &Application) {
    let mut standby = run.cluster().copy(run);
    run.log("the standby stops receiving writes");
    let mut is_restore = false;
    match run.pick(0..100) {
        0..70 if run.setup.is_congested => congest(run, application).await,
        0..12 => return fail_over(run, application, None).await,
        12..50 => sleep(run.millis(0..40_000)).await,
        50..65 => {
            reset_offsets(run).await;
            start_all(run);
            if run.chance(50) {
                standby = run.cluster().copy(run);
            }
            sleep(run.millis(0..20_000)).await;
        }
        65..70 => return switch_off(run, fail_over(run, application, Some(standby))).await,
        70..75 => {
            switch_off(run, async {}).await;
            sleep(run.millis(0..20_000)).await;
        }
        75..85 => {
            idle(run).await;
            // Only the first messages after the idle days are then lost.
            if run.chance(75) {
                standby = run.cluster().copy(run);
            }
            sleep(run.millis(0..20_000)).await;
        }
        85..95 => jump(run, run.pick(2..25), MINUTE).await,
        _ => {
            // A recent loss can raise the limit by a roll.
            jump(run, 12, 2 * MINUTE).await;
            standby = run.cluster().copy(run);
            jump(run, run.pick(15..30), 2 * MINUTE).await;
            is_restore = true;
        }
    }
    fail_over(run, application, Some(standby)).await;
    if is_restore && !run.wait_until(5 * MINUTE, || run.history().has_stopped).await {
        run.violation("the consumer goes on after a restore".to_owned());
    }
    if run.chance(50) {
        interrupt_reread(run, application).await;
    }
}

/// Fills the queues, and the buffers of their readers.
async fn congest(run: &Run, application: &Application) {
    if run.chance(50) {
        make_destination_unavailable(run);
    }
    application.commit(application.prepare(30).await);
    (0..20).for_each(|_| traffic::append_message(run, run.pick(0..PARTITIONS)));
    sleep(run.millis(0..20_000)).await;
}

fn make_destination_unavailable(run: &Run) {
    run.log("the destination is unavailable");
    *run.destination_down_until.lock().unwrap() = run.now() + run.millis(0..30_000);
}

/// Replaces the server with `standby`, or else restarts it.
async fn fail_over(run: &Arc<Run>, application: &Application, standby: Option<Server>) {
    let first_tx = application.prepare(if run.chance(50) || run.setup.is_congested { 30 } else { 0 }).await;
    if run.chance(40) {
        let save_begins = Arc::clone(&run.history().save_begins);
        let _ = timeout(12 * SECOND, save_begins.notified()).await;
    }
    let crashed_at = run.now();
    let standby = standby.unwrap_or_else(|| run.cluster().copy(run));
    crash(run);
    (0..run.setup.processes).filter(|_| run.chance(25)).for_each(|slot| process::kill(run, slot));
    sleep(run.millis(0..[1, 3000, 3000, 40_000][run.pick(0..4)])).await;
    promote(run, standby, crashed_at);
    application.commit(first_tx);
    start_all(run);
}

pub(super) fn crash(run: &Run) {
    run.log("the server crashes");
    run.cluster().is_down = true;
}

pub(super) fn promote(run: &Run, standby: Server, crashed_at: Duration) {
    let positions = Vec::from_iter((0..PARTITIONS).map(|partition| standby.position(partition)));
    run.log(format_args!("a server starts with the positions {positions:?}"));
    checks::on_promotion(run, &standby, crashed_at);
    run.cluster().promote(standby);
}

/// Waits for a reread, and then fails over again or replaces the processes.
async fn interrupt_reread(run: &Arc<Run>, application: &Application) {
    let standby = run.cluster().copy(run);
    let is_rereading = || run.broker().partitions.iter().any(Partition::is_being_reread);
    let deadline = run.now() + 10 * SECOND;
    while !is_rereading() && run.now() < deadline {
        sleep(SECOND / 20).await;
    }
    if run.chance(50) {
        sleep(run.millis(0..3000)).await;
        return fail_over(run, application, Some(standby)).await;
    }
    (0..run.setup.processes).for_each(|slot| process::kill(run, slot));
    start_all(run);
}

/// Stops the group, and moves its offsets in either direction.
async fn reset_offsets(run: &Arc<Run>) {
    while run.broker().partitions.iter().any(|partition| partition.is_owned) || run.has_processes() {
        let slots = 0..run.setup.processes;
        futures_util::future::join_all(slots.map(|slot| process::shut_down(run, slot))).await;
        sleep(SECOND / 10).await;
    }
    let server = run.cluster().latest();
    for number in 0..PARTITIONS {
        (0..run.pick(0..6)).for_each(|_| traffic::append_message(run, number));
        let (start, old, end) = {
            let partition = &run.broker().partitions[number];
            (partition.start, partition.offset(), partition.end())
        };
        let offset = if run.chance(60) { end } else { start.max(old - run.pick(0..20) as i64) };
        run.log(format_args!("a tool moves partition {number} from {old} to {offset}"));
        checks::on_reset(run, number, offset);
        exemptions::grant_if_absent(run, &server, number, 0..offset, Exemption::MovedByTool);
        let partition = &mut run.broker().partitions[number];
        partition.commit = Some(Commit { offset, metadata: None, checked_on: None });
        partition.highest_commit = offset;
    }
}

async fn switch_off(run: &Run, meanwhile: impl Future<Output = ()>) {
    sleep(run.millis(0..15_000)).await;
    run.log("the mode is Off");
    run.mode.set(Mode::Off);
    sleep(run.millis(0..15_000)).await;
    meanwhile.await;
    sleep(run.millis(0..15_000)).await;
    run.log("the mode is Enforce");
    run.mode.set(Mode::Enforce);
    // A consumer notices that at its next poll.
    sleep(POLL_INTERVAL).await;
    let (server, ends) = (run.cluster().latest(), run.history().read_until);
    run.history().read_before_enforce = ends;
    for (number, end) in ends.into_iter().enumerate() {
        exemptions::grant_if_absent(run, &server, number, 0..end, Exemption::BeforeEnforce);
    }
}

/// Lets up to four days pass without new work, which is more than half of the retention.
async fn idle(run: &Run) {
    run.is_idle.store(true, Ordering::Relaxed);
    jump(run, 15, 2 * MINUTE).await;
    jump(run, run.pick(1..17), 360 * MINUTE).await;
    run.is_idle.store(false, Ordering::Relaxed);
}

/// Passes time quickly. After each of the `steps`, the processes get enough time for a message, a commit and a save.
async fn jump(run: &Run, steps: usize, step: Duration) {
    run.log(format_args!("{steps} times {step:?} pass"));
    run.is_jumping.store(true, Ordering::Relaxed);
    // What has begun before must end first.
    sleep(10 * SECOND).await;
    for _ in 0..steps {
        advance(step).await;
        sleep(SECOND).await;
    }
    run.is_jumping.store(false, Ordering::Relaxed);
}

/// Causes the smaller faults.
async fn disturb(run: &Arc<Run>) -> Infallible {
    loop {
        sleep(run.millis(0..15_000)).await;
        if run.is_jumping() {
            continue;
        }
        let (number, slot) = (run.pick(0..PARTITIONS), run.pick(0..run.setup.processes));
        match run.pick(0..100) {
            0..20 => {
                let partition = &mut run.broker().partitions[number];
                partition.is_revoked = partition.is_owned;
            }
            20..35 => {
                run.log(format_args!("the group takes partition {number} from its owner"));
                run.broker().partitions[number].remove_owner();
            }
            35..50 => run.broker().is_flaky_until = run.now() + run.millis(0..20_000),
            50..75 => make_destination_unavailable(run),
            75..80 => delete_messages(run, number),
            _ if run.process(slot).is_none_or(|process| process.is_shutting_down()) => {}
            80..90 => {
                process::kill(run, slot);
                process::start(run, slot);
            }
            _ => {
                process::shut_down(run, slot).await;
                process::start(run, slot);
            }
        }
    }
}

/// Deletes committed messages, as the broker's retention does.
fn delete_messages(run: &Run, number: usize) {
    let start = {
        let partition = &mut run.broker().partitions[number];
        partition.start = partition.start.max(partition.offset() - run.pick(0..20) as i64);
        partition.start
    };
    run.log(format_args!("partition {number} starts at {start}"));
    let server = run.cluster().latest();
    exemptions::grant_if_absent(run, &server, number, 0..start, Exemption::Deleted);
}

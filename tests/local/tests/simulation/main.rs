//! A seeded simulation of the real worker and relay on Tokio's paused clock.
//!
//! Several simulated processes share one store and one consumer group. Store outages, lost responses, rebalances,
//! shutdowns, crashes, pauses, and slow or failing handlers overlap at random, with or without a circuit breaker, a
//! rate limit, offloading, skipped records and a `format`. The `checks`, `control` and `steps` modules list the rules
//! for every run.
//!
//! Each seed runs three times: with a plain store, with an inbox whose server also crashes and refuses commits, and
//! with durable `retries` on one of the two.
//!
//! Each test runs a fixed set of seeds, which is larger in the long suite.
//! `EINMAL_SIM_SEED` runs one seed and prints its trace. `EINMAL_SIM_SECONDS` runs consecutive seeds for that many
//! real seconds, starting at `EINMAL_SIM_SEED` or at 0.
//!
//! This is a separate test program, because a message that was interrupted twice runs in isolation, under a lock that
//! the whole process shares.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    reason = "a test reports a fault by failing"
)]

mod bad_deploy;
mod batch_outages;
mod batch_recovery;
mod batch_throttles;
mod batch_window;
mod broker;
mod catch_up;
mod checks;
mod control;
mod expiry;
mod failover;
mod faults;
mod format;
mod inbox;
mod jobs;
mod lane_fairness;
mod one_reader;
mod partition_fairness;
mod process;
mod progress;
mod queue;
mod rebuild;
mod relay_fairness;
mod retries;
mod router;
mod steady_state;
mod steps;
mod store;
mod world;

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use einmal::{Clock, SystemClock};
use einmal_services::short_or_long;
use einmal_test_support::database;
use inbox::Inbox;
use retries::Ending;
use world::World;

/// Faults and new messages arrive during this simulated time.
const FAULT_PHASE: Duration = Duration::from_secs(240);
/// After the last fault has ended, all work must be complete within this simulated time.
const RECOVERY_LIMIT: Duration = Duration::from_secs(300);
/// Once the work is complete, every health issue must clear within this simulated time.
const HEALTH_LIMIT: Duration = Duration::from_secs(30);

/// Two runs in different threads would block each other at the process-wide isolation lock.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

struct Report {
    trace: Vec<String>,
    violations: Vec<String>,
}

fn simulate(seed: u64) -> Report {
    let durable = simulate_with(
        seed,
        (seed % 2 == 1).then(|| Inbox::from_seed(seed / 2)),
        Some(Ending::from_seed(seed)),
    );
    let (plain, inbox) =
        (simulate_with(seed, None, None), simulate_with(seed, Some(Inbox::from_seed(seed)), None));
    Report {
        trace: [plain.trace, inbox.trace, durable.trace].concat(),
        violations: [plain.violations, inbox.violations, durable.violations].concat(),
    }
}

fn on_paused_clock<T>(run: impl Future<Output = T>) -> T {
    let _running = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(run)
}

fn simulate_with(seed: u64, inbox: Option<Inbox>, retries: Option<Ending>) -> Report {
    on_paused_clock(async {
        let world = World::with_variant(seed, inbox, retries);
        (0..world.scenario.processes).for_each(|slot| process::start(&world, slot));
        let run = async {
            tokio::join!(broker::produce(&world), faults::inject(&world));
            world.log("the faults have ended");
            let limit = RECOVERY_LIMIT + control::breaker_delay(&world) + retries::outlast_bug(&world).await;
            if !world.wait_until(limit, || checks::is_complete(&world)).await {
                return world.violation(format!("the work is not complete: {}", checks::describe(&world)));
            }
            control::send_good_messages(&world).await;
            if !world.wait_until(HEALTH_LIMIT, || checks::health_issues(&world).is_empty()).await {
                world.violation(format!("health issues did not clear: {:?}", checks::health_issues(&world)));
            }
            checks::at_end(&world);
        };
        tokio::select! {
            biased;
            () = run => {}
            () = checks::monitor(&world) => {}
            () = retries::attend_to_dead_letters(&world) => {}
        }
        let report = world.report();
        world.release();
        report
    })
}

fn number_from_env(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.trim().parse().unwrap_or_else(|_| panic!("{name} must be a whole number, but is {text:?}")))
}

#[test]
fn overlapping_faults_break_no_safety_or_liveness_rule() {
    // The further seeds have the remaining inboxes with durable retries, and expiry in a rebuild.
    // In seed 68, a message is past its deadline before it has moved into the store.
    let short = (0..Inbox::VARIANTS).chain([15, 19, 23, 32, 68]);
    // With these, keys wait to share a lookup while the pool is full, without and with a rate limit.
    // That depends on their exact traces, so they must stay without skipped records.
    let full_pool = [58, 214];
    // With these, the messages without a key share one. In 271 and 319, such a message fails in a batch.
    let shared_key = short_or_long(vec![269, 271, 296], vec![257, 269, 271, 296, 306, 309, 319]);
    // With these, the store has a replica that lags. All but 618 consume a FIFO queue.
    let replica = short_or_long(vec![618, 708, 1338], vec![618, 708, 1128, 1218, 1338, 1518]);
    let seeds = short_or_long(Vec::from_iter(short), Vec::from_iter(0..4 * Inbox::VARIANTS));
    run_seeds(simulate, seeds.into_iter().chain(full_pool).chain(shared_key).chain(replica));
}

/// Runs `default_seeds`, unless the environment selects others.
fn run_seeds(simulate: fn(u64) -> Report, default_seeds: impl IntoIterator<Item = u64>) {
    let (first, seconds) = (number_from_env("EINMAL_SIM_SEED"), number_from_env("EINMAL_SIM_SECONDS"));
    let is_single = first.is_some() && seconds.is_none();
    let run = |seed: u64| {
        let report =
            std::panic::catch_unwind(|| simulate(seed)).unwrap_or_else(|_| panic!("seed {seed} panicked"));
        if is_single {
            println!("{}", report.trace.join("\n"));
        }
        assert!(
            report.violations.is_empty(),
            "seed {seed} fails; `cargo xtask simulate --seed {seed}` prints its trace:\n{}",
            report.violations.join("\n")
        );
    };
    let Some(seconds) = seconds else {
        return first.map_or_else(|| default_seeds.into_iter().for_each(run), run);
    };
    let (first, deadline) = (first.unwrap_or(0), SystemClock.monotonic() + Duration::from_secs(seconds));
    for seed in first.. {
        run(seed);
        if SystemClock.monotonic() >= deadline {
            return println!("seeds {first} to {seed} passed");
        }
    }
}

#[test]
fn same_seed_gives_the_same_trace() {
    // Seed 8 has both a format and expiry.
    for seed in short_or_long(8..9, 0..10) {
        let (first, second) = (simulate(seed).trace, simulate(seed).trace);
        assert!(first.len() > 100, "seed {seed} did almost nothing: {first:#?}");
        assert_eq!(first.iter().zip(&second).find(|(first, second)| first != second), None, "seed {seed}");
    }
}

//! The worker of a long job is killed at random moments. The job is dead-lettered exactly when five of its isolated
//! attempts have finished no new step.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use einmal::jobs::{Job, Jobs, Status};
use einmal::{Context, Failure, Policy};
use einmal_services::short_or_long;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::world::{SECOND, World};

const STEPS: usize = 16;
const KILLS_BEFORE_ISOLATION: usize = 2;
const MAX_CRASHES: usize = 5;

#[derive(Default)]
struct Import {
    started: Notify,
    finished_steps: AtomicUsize,
}

async fn handle(import: Arc<Import>, context: Context) -> Result<(), Failure> {
    import.started.notify_one();
    let steps = context.steps();
    for step in 1..=STEPS {
        steps.run(&step.to_string(), |_| work()).await?;
        import.finished_steps.fetch_max(step, Ordering::Relaxed);
    }
    Ok(())
}

async fn work() -> Result<(), Failure> {
    sleep(SECOND).await;
    Ok(())
}

/// Returns the number of kills until the job has ended.
async fn kill_until_the_job_ends(seed: u64) -> usize {
    let world = World::new(seed);
    let jobs = Jobs::builder(world.store.clone(), "imports").clock(world.process_clock()).build().unwrap();
    jobs.enqueue(Job::new("import", "")).await.unwrap();
    let import = Arc::new(Import::default());
    // In hundredths of a step. Most attempts finish a step under an even seed, and few under an odd one.
    let lifetimes = if seed.is_multiple_of(2) { 80..250 } else { 0..140 };
    let mut kills = 0;
    let mut crashes = 0;
    let status = loop {
        let finished_before = import.finished_steps.load(Ordering::Relaxed);
        let shared = Arc::clone(&import);
        let handler = move |context: Context| handle(Arc::clone(&shared), context);
        let policy = Policy::builder().lease(10 * SECOND).build().unwrap();
        let worker = jobs.worker().policy(policy).handle(handler).unwrap();
        let mut process = JoinSet::new();
        process.spawn(async move { _ = worker.run(CancellationToken::new()).await.unwrap() });
        tokio::select! {
            biased;
            () = import.started.notified() => {}
            status = jobs.wait("import", 3600 * SECOND) => break status.unwrap(),
        }
        assert!(crashes < MAX_CRASHES, "seed {seed}: the job runs beyond its limit");
        // No kill coincides with the end of a step.
        sleep(10 * world.millis(lifetimes.clone()) + Duration::from_millis(5)).await;
        process.shutdown().await;
        sleep(SECOND).await;
        kills += 1;
        let has_progressed = import.finished_steps.load(Ordering::Relaxed) > finished_before;
        crashes += usize::from(kills > KILLS_BEFORE_ISOLATION && !has_progressed);
    };
    match status {
        Some(Status::Done(_)) => assert_eq!(import.finished_steps.load(Ordering::Relaxed), STEPS),
        Some(Status::Interrupted) => assert_eq!(crashes, MAX_CRASHES, "seed {seed}"),
        other => panic!("seed {seed}: {other:?}"),
    }
    kills
}

#[test]
fn killed_job_is_a_crash_loop_only_after_five_attempts_without_progress() {
    let kills = short_or_long(0..4, 0..40).map(|seed| crate::on_paused_clock(kill_until_the_job_ends(seed)));
    assert!(kills.max() > Some(KILLS_BEFORE_ISOLATION + MAX_CRASHES), "no crash was excused");
}

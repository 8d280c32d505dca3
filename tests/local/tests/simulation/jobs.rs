//! Checks that job workers share their queue: no worker idles while a job that it could run is due, and jobs that
//! merely wait hold up no others.

mod cancellations;
mod slow_takes;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use einmal::claim::Token;
use einmal::jobs::{Job, JobWorkerBuilder, Jobs};
use einmal::store::queue::QueueName;
use einmal::worker::{CircuitBreaker, PauseSwitch, RateLimit};
use einmal::{Answers, Clock, Context, DedupStore, Failure, MemoryConfig, MemoryStore, Reply};
use einmal_testkit::{FaultyStore, Method};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::world::World;

const SECOND: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(100);
/// How long a worker may idle beside a due job. Delayed jobs and handed-back jobs each take about a second to find.
const MAX_IDLE: Duration = Duration::from_millis(2500);

#[derive(Clone, Copy, Default)]
struct Plan {
    due: Duration,
    takes: Duration,
    /// The delay after the first attempt, if that fails.
    retry_after: Option<Duration>,
    /// The only worker that has a handler for the job.
    only_on: Option<usize>,
}

#[derive(Default)]
struct State {
    waiting: BTreeMap<usize, Plan>,
    enqueued: usize,
    done: usize,
    /// The number of running handlers of each worker.
    running: Vec<usize>,
}

#[derive(Clone)]
struct Pool {
    clock: Arc<dyn Clock>,
    store: Arc<FaultyStore<MemoryStore>>,
    jobs: Jobs,
    state: Arc<Mutex<State>>,
}

fn simulate(seed: u64, scenario: impl AsyncFnOnce(Pool)) {
    let _running = crate::ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let clock: Arc<dyn Clock> = World::new(seed).process_clock();
        let store = Arc::new(FaultyStore::new(MemoryStore::new(MemoryConfig::default(), clock.clone())));
        let jobs = Jobs::builder(store.clone(), "q").clock(clock.clone()).build().unwrap();
        scenario(Pool { clock, store, jobs, state: Arc::default() }).await;
    });
}

impl Pool {
    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Enqueues `count` jobs. `plan.due` counts from now.
    async fn enqueue(&self, count: usize, bytes: usize, plan: Plan) {
        let first = self.state().enqueued;
        self.state().enqueued += count;
        let due = self.clock.monotonic() + plan.due;
        self.state().waiting.extend((first..first + count).map(|id| (id, Plan { due, ..plan })));
        let job = |id: usize| Job::new(id.to_string(), vec![0; bytes]).after(plan.due);
        self.jobs.enqueue_all((first..first + count).map(job)).await.unwrap();
    }

    async fn run(self, worker: usize, context: Context) -> Result<(), Failure> {
        let id = context.key().id().as_str().parse().unwrap();
        let plan = self.state().waiting[&id];
        if plan.only_on.is_some_and(|only| only != worker) {
            return Err(Failure::unsupported("no route"));
        }
        self.state().waiting.remove(&id);
        self.state().running[worker] += 1;
        sleep(plan.takes).await;
        self.state().running[worker] -= 1;
        if let Some(delay) = plan.retry_after {
            self.state()
                .waiting
                .insert(id, Plan { due: self.clock.monotonic() + delay, retry_after: None, ..plan });
            return Err(Failure::retry_after(delay));
        }
        self.state().done += 1;
        Ok(())
    }

    fn worker(&self, handlers: usize) -> JobWorkerBuilder {
        self.jobs.worker().concurrency(handlers)
    }

    fn start(&self, builder: JobWorkerBuilder) {
        let (pool, index) = (self.clone(), self.state().running.len());
        self.state().running.push(0);
        spawn(builder.handle(move |context: Context| pool.clone().run(index, context)).unwrap());
    }

    async fn done_after(&self, time: Duration) -> usize {
        sleep(time).await;
        self.state().done
    }
}

fn spawn(worker: einmal::jobs::JobWorker) {
    tokio::spawn(async move { worker.run(CancellationToken::new()).await.unwrap() });
}

fn taking(takes: Duration) -> Plan {
    Plan { takes, ..Plan::default() }
}

#[test]
fn quick_jobs_do_not_wait_for_a_long_job_on_another_worker() {
    // The warm-up makes the first worker prefetch the quick jobs.
    for warm_up in [0, 100] {
        simulate(0, async |pool| {
            pool.enqueue(warm_up, 0, Plan::default()).await;
            pool.enqueue(1, 0, taking(60 * SECOND)).await;
            pool.enqueue(20, 0, Plan::default()).await;
            pool.start(pool.worker(1));
            sleep(2 * TICK).await;
            pool.start(pool.worker(1));
            assert_eq!(pool.done_after(SECOND).await, warm_up + 20);
        });
    }
}

#[test]
fn quick_jobs_are_taken_in_batches_even_with_one_slot() {
    simulate(0, async |pool| {
        pool.enqueue(2000, 0, taking(Duration::from_millis(1))).await;
        pool.start(pool.worker(1));
        assert_eq!(pool.done_after(2 * SECOND + TICK).await, 2000);
        // Each job also reads its cancellation flag.
        let takes = pool.store.faults().calls(Method::Get) - 2000;
        assert!(takes < 100, "{takes} calls");
    });
}

#[test]
fn jobs_reach_the_only_worker_among_many_that_can_handle_them() {
    simulate(0, async |pool| {
        (0..40).for_each(|_| pool.start(pool.worker(8)));
        pool.enqueue(5, 0, Plan { only_on: Some(30), ..Plan::default() }).await;
        assert_eq!(pool.done_after(SECOND).await, 5);
    });
}

#[test]
fn paused_limited_or_failing_worker_hoards_no_jobs() {
    for kind in ["paused", "limited", "failing"] {
        simulate(0, async |pool| {
            let (switch, builder) = (PauseSwitch::default(), pool.worker(64));
            switch.pause();
            let fail = async |_: Context| Err::<(), _>(Failure::retry_after(SECOND));
            match kind {
                "paused" => pool.start(builder.pause_switch(switch)),
                "limited" => pool.start(builder.rate_limit(RateLimit::per_second(1))),
                _ => spawn(builder.circuit_breaker(CircuitBreaker::default()).handle(fail).unwrap()),
            }
            pool.enqueue(100, 0, Plan::default()).await;
            sleep(10 * SECOND).await;
            pool.start(pool.worker(1));
            assert_eq!(pool.done_after(MAX_IDLE).await, 100, "{kind}");
        });
    }
}

#[test]
fn open_breaker_probes_past_a_run_of_poison_jobs() {
    simulate(0, async |pool| {
        let handler = async |context: Context| {
            if context.payload() == b"good" { Ok(()) } else { Err(Failure::retry("poison")) }
        };
        spawn(pool.worker(1).circuit_breaker(CircuitBreaker::default()).handle(handler).unwrap());
        pool.enqueue(100, 0, Plan::default()).await;
        sleep(20 * SECOND).await;
        pool.jobs.enqueue(Job::new("good", "good")).await.unwrap();
        assert!(!pool.jobs.wait("good", 11 * SECOND).await.unwrap().unwrap().is_open());
    });
}

#[test]
fn batch_workers_each_take_one_full_batch() {
    simulate(0, async |pool| {
        pool.enqueue(1000, 0, Plan::default()).await;
        let sizes = Arc::new(Mutex::new(Vec::new()));
        for sizes in [sizes.clone(), sizes.clone(), sizes.clone()] {
            let handler = move |batch: Vec<Context>| {
                sizes.lock().unwrap().push(batch.len());
                async move {
                    sleep(10 * SECOND).await;
                    Ok(batch.iter().map(|_| Ok(Reply::none())).collect::<Answers>())
                }
            };
            let policy = einmal::Policy::builder().batch(300, SECOND).build().unwrap();
            spawn(pool.worker(1).policy(policy).handle_batches(handler).unwrap());
        }
        sleep(TICK).await;
        assert_eq!(*sizes.lock().unwrap(), [300; 3]);
    });
}

#[test]
fn holder_of_shards_does_not_stall_the_pool() {
    simulate(0, async |pool| {
        (0..2).for_each(|_| pool.start(pool.worker(1).durable_retries(None)));
        sleep(SECOND).await;
        let lease = vec![(QueueName::new(pool.jobs.name()).unwrap(), 10 * SECOND)];
        pool.store.queue().unwrap().hold(Token::random(), lease).await.unwrap();
        sleep(2 * SECOND).await;
        pool.enqueue(2, 0, taking(5 * SECOND)).await;
        assert_eq!(pool.done_after(7 * SECOND).await, 2);
    });
}

async fn random_mix(seed: u64, pool: Pool) {
    let mut random = StdRng::seed_from_u64(seed);
    let workers = [2, 3, 7, 20][random.random_range(0..4)];
    let slots: Vec<usize> = (0..workers).map(|_| random.random_range(1..=6)).collect();
    slots.iter().for_each(|slots| pool.start(pool.worker(*slots)));
    let mut last_busy = vec![Duration::ZERO; workers];
    for tick in 0.. {
        if tick < 200 && random.random_bool(0.06) {
            let (max_count, bytes, millis) =
                [(300, 10, 1), (60, 1000, 40), (20, 500_000, 300), (4, 10, 20_000)]
                    [random.random_range(0..4)];
            let plan = Plan {
                due: SECOND * random.random_range(0..20) * u32::from(random.random_bool(0.3)),
                takes: Duration::from_millis(millis),
                retry_after: random.random_bool(0.3).then(|| SECOND * random.random_range(1..12)),
                only_on: (millis > 1 && random.random_bool(0.2)).then(|| random.random_range(0..workers)),
            };
            pool.enqueue(random.random_range(1..=max_count), bytes, plan).await;
        }
        sleep(TICK).await;
        let (now, state) = (pool.clock.monotonic(), pool.state());
        for worker in 0..workers {
            if state.running[worker] == slots[worker] {
                last_busy[worker] = now;
                continue;
            }
            let runnable =
                state.waiting.iter().filter(|(_, plan)| plan.only_on.is_none_or(|only| only == worker));
            for (id, plan) in runnable {
                let idle = now.saturating_sub(plan.due.max(last_busy[worker]));
                assert!(
                    idle <= MAX_IDLE,
                    "seed {seed}: at {now:?}, worker {worker} idles while job {id} is due"
                );
            }
        }
        assert!(tick < 10_000, "seed {seed}: the jobs did not finish");
        if tick >= 200 && state.done == state.enqueued {
            return;
        }
    }
}

#[test]
fn no_job_worker_idles_while_a_job_that_it_can_run_is_due() {
    for seed in crate::number_from_env("EINMAL_SIM_SEED").map_or(24..32, |seed| seed..seed + 1) {
        simulate(seed, async |pool| random_mix(seed, pool).await);
    }
}

//! Runs a busy consumer through an incident. Each seed draws the load, the handlers, the keys and the kind of failure.
//!
//! - A stored message that has never failed does not wait while every worker has an idle handler.
//! - Retries use at most half of the handlers.
//! - Messages that stay in the store are reported.
//! - The backlog clears within twice the time that the spare capacity allows, plus the delay of a probe.

mod consumer;

use std::time::Duration;

use einmal::worker::Lanes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use self::consumer::{Consumer, Fault, Setup, TIMEOUT};
use crate::world::SECOND;
use crate::{Report, on_paused_clock};

const PROBE_DELAY: Duration = Duration::from_secs(20);
/// The defaults on Kafka and sqlx's default pool.
const SEVEN_CONNECTIONS: Setup = Setup {
    workers: 1,
    handlers: 7,
    is_limited_by_pool: true,
    lanes: Lanes::Partition,
    partitions: 6,
    run_time: Duration::from_millis(500),
};

#[derive(Clone, Copy, Debug)]
struct Incident {
    setup: Setup,
    keys: usize,
    /// The time between two messages.
    gap: Duration,
    /// One key in this many is affected.
    one_in: usize,
    fault: Fault,
    lasts: Duration,
}

impl Incident {
    fn draw(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let mut one_of = |values: &[usize]| *values.choose(&mut random).unwrap();
        let (workers, handlers) = (one_of(&[1, 1, 2]), one_of(&[1, 2, 3, 4, 7, 7, 16, 32]));
        let mut setup = Setup {
            workers,
            handlers,
            is_limited_by_pool: one_of(&[0, 1]) == 1,
            lanes: [Lanes::Partition, Lanes::Key, Lanes::None][one_of(&[0, 0, 1, 1, 2])],
            partitions: 0,
            run_time: SECOND / 2 * (workers * handlers).div_ceil(8).min(4) as u32,
        };
        setup.partitions = setup.capacity();
        Self {
            setup,
            keys: setup.partitions * one_of(&[1, 2, 5, 20, 10_000]),
            gap: setup.run_time * 100 / (setup.capacity() * one_of(&[10, 30, 50, 70, 80, 90])) as u32,
            one_in: one_of(&[1, 1, 3, 11]),
            fault: [Fault::Fails, Fault::Hangs][one_of(&[0, 1])],
            lasts: SECOND * random.random_range(5..60),
        }
    }

    /// Returns the shortest possible time to clear the backlog, in which each lane and key runs one handler at a time.
    fn ideal_recovery(&self, consumer: &Consumer) -> Duration {
        let (setup, busy) = (self.setup, self.setup.run_time.div_duration_f64(self.gap));
        let time = |parts, spare: f64| setup.run_time.mul_f64(consumer.largest_backlog(parts) as f64 / spare);
        let spare = setup.capacity() as f64 - busy;
        let serial = |parts: usize| time(parts, 1.0 - busy / parts as f64);
        time(1, spare).max(match setup.lanes {
            Lanes::Partition => serial(setup.partitions),
            Lanes::Key => serial(self.keys),
            Lanes::None => Duration::ZERO,
        })
    }

    /// Returns how long the backlog took to clear after the incident.
    async fn run(&self, consumer: &Consumer) -> Duration {
        let world = &consumer.world;
        let produce = async {
            for key in (0..self.keys).cycle() {
                consumer.send(key, if key % self.one_in == 0 { self.fault } else { Fault::None });
                sleep(self.gap).await;
            }
        };
        let recover = async {
            sleep(self.lasts).await;
            consumer.fix();
            // The backlog grows until the hanging handlers have returned and a probe has succeeded.
            let mut ideal = self.ideal_recovery(consumer);
            while !consumer.has_caught_up() {
                let elapsed = world.now() - self.lasts;
                if elapsed <= PROBE_DELAY {
                    ideal = ideal.max(self.ideal_recovery(consumer));
                } else if elapsed > 2 * ideal + PROBE_DELAY {
                    let left = consumer.largest_backlog(1);
                    return world
                        .violation(format!("{left} are left after {elapsed:?}, and {ideal:?} would do"));
                }
                sleep(SECOND / 4).await;
            }
        };
        tokio::select! {
            biased;
            () = recover => {}
            () = produce => {}
            () = consumer.monitor() => {}
        }
        world.now() - self.lasts
    }
}

pub(crate) fn simulate(seed: u64) -> Report {
    let incident = Incident::draw(seed);
    on_paused_clock(async {
        let consumer = Consumer::start(seed, incident.setup);
        incident.run(&consumer).await;
        let mut report = consumer.world.report();
        report.violations.iter_mut().for_each(|violation| *violation += &format!(" in {incident:?}"));
        report
    })
}

#[test]
fn busy_consumer_catches_up_after_any_incident() {
    // The short list has each kind of lane, fault and limit, one and two workers, and a reserve.
    crate::run_seeds(simulate, einmal_services::short_or_long(vec![0, 1, 3, 5, 14, 27], (0..48).collect()));
}

fn recovery(seed: u64, incident: Incident) -> Duration {
    on_paused_clock(async {
        let consumer = Consumer::start(seed, incident.setup);
        let recovery = incident.run(&consumer).await;
        println!("caught up {recovery:?} after an outage of {:?}", incident.lasts);
        assert_eq!(consumer.world.report().violations, [""; 0]);
        recovery
    })
}

const OUTAGE: Incident = Incident {
    setup: SEVEN_CONNECTIONS,
    keys: 30,
    gap: Duration::from_millis(100),
    one_in: 1,
    fault: Fault::Fails,
    lasts: Duration::from_secs(20),
};

#[test]
fn consumer_that_needs_five_of_seven_connections_catches_up() {
    assert!(recovery(0, OUTAGE) <= 90 * SECOND);
}

#[test]
fn end_of_an_outage_is_noticed_within_twenty_seconds() {
    let setup = Setup { run_time: SECOND / 100, ..SEVEN_CONNECTIONS };
    for (seed, minutes) in (0..).zip([2, 3, 5, 8, 14]) {
        let fault = if minutes == 3 { Fault::Hangs } else { Fault::Fails };
        let incident =
            Incident { setup, fault, keys: 3, gap: 10 * SECOND, lasts: minutes * 60 * SECOND, ..OUTAGE };
        assert!(recovery(seed, incident) <= PROBE_DELAY);
    }
}

#[test]
fn first_retry_and_its_followers_pass_the_retries_that_time_out() {
    // At the earlier times, most of the tenant's retries are first retries too.
    for (orders, seconds) in [(60, 130), (60, 400), (300, 600)] {
        on_paused_clock(async {
            let consumer = Consumer::start(0, SEVEN_CONNECTIONS);
            (0..orders).for_each(|key| _ = consumer.send(key, Fault::Hangs));
            sleep(seconds * SECOND).await;
            let [.., last] =
                [Fault::FailsOnce, Fault::None, Fault::None].map(|fault| consumer.send(orders, fault));
            let is_done = consumer.world.wait_until(TIMEOUT + 4 * SECOND, || consumer.is_done(last)).await;
            println!("done after {:?}", consumer.world.now() - seconds * SECOND);
            assert!(is_done, "{orders} orders, after {seconds} s");
        });
    }
}

#[test]
fn first_retries_do_not_starve_a_key_that_keeps_failing() {
    on_paused_clock(async {
        let consumer =
            Consumer::start(0, Setup { lanes: Lanes::Key, run_time: 5 * SECOND, ..SEVEN_CONNECTIONS });
        let old = consumer.send(0, Fault::Hangs);
        let mut failures = Vec::new();
        for key in 1..300 {
            consumer.send(key, Fault::FailsOnce);
            sleep(SECOND).await;
            failures.push(consumer.failures(old));
        }
        assert!(consumer.failures(old) > failures[40], "no retry since the first retries began to queue up");
    });
}

#[test]
fn stored_and_new_messages_share_the_handlers() {
    for (lanes, keys) in [(Lanes::Partition, 30), (Lanes::Key, 30), (Lanes::Key, 100)] {
        on_paused_clock(async {
            let consumer = Consumer::start(0, Setup { lanes, ..SEVEN_CONNECTIONS });
            let send = |count, first: usize, fault| -> Vec<_> {
                (0..count).map(|number| consumer.send(first + number % keys, fault)).collect()
            };
            let stored = send(700 + 8 * keys, 0, Fault::Fails);
            sleep(5 * SECOND).await;
            consumer.fix();
            let done = |ids: &[usize]| ids.iter().filter(|id| consumer.is_done(**id)).count();
            assert!(consumer.world.wait_until(120 * SECOND, || done(&stored[..keys]) == keys).await);
            let (new, before) = (send(700, keys, Fault::None), done(&stored));
            sleep(50 * SECOND).await;
            let (new, stored) = (done(&new), done(&stored) - before);
            assert!(
                new.min(stored) >= 200,
                "{lanes:?}, {keys} keys: {new} new and {stored} stored of 700 runs"
            );
        });
    }
}

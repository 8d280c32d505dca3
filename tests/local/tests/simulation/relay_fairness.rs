//! Fairness of the relay: no slot stays idle, and the backlog of an ordering key or address delays nobody else.

mod rig;

use einmal::relay::Undelivered;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use self::rig::{MS, Rig, addressed, keyed};
use crate::world::SECOND;

const NEWCOMER: usize = 1_000_000;

fn unavailable() -> Result<(), Undelivered> {
    Err(Undelivered::postponed("503"))
}

#[tokio::test(start_paused = true)]
async fn other_keys_start_within_a_few_round_trips_behind_backlogs() {
    for (keys, backlog, bytes) in [(1, 200, 500_000), (8, 30, 500_000), (80, 4, 500_000), (100, 40, 10)] {
        let rig = Rig::new(1024, None);
        rig.script(|_, _| (200 * MS, Ok(())));
        for key in 0..keys {
            rig.send(key, backlog, keyed(key, bytes)).await;
        }
        for key in NEWCOMER..NEWCOMER + 50 {
            rig.send(key, 1, keyed(key, 10)).await;
        }
        let _stop = rig.start().1.drop_guard();
        sleep(SECOND).await;
        assert_eq!(rig.sum(|key| key.tried.min(1)), keys + 50, "{keys} keys");
        assert!(rig.drains_within(210 * MS * backlog as u32).await, "{keys} keys");
        assert!((0..keys).all(|key| rig.group(key).confirmed.into_iter().eq(0..backlog)));
    }
}

#[tokio::test(start_paused = true)]
async fn healthy_addresses_start_promptly_beside_slow_and_dead_ones() {
    for slow in [8, 100] {
        let rig = Rig::new(256, Some(64));
        rig.script(move |address, _| match address {
            _ if address >= slow => (50 * MS, Ok(())),
            _ if address % 3 == 0 => (14 * SECOND, unavailable()),
            _ => (10 * SECOND, Ok(())),
        });
        for address in 0..slow {
            rig.send(address, 4000 / slow, addressed(address, 10)).await;
        }
        let _stop = rig.start().1.drop_guard();
        for round in 1..=2 {
            for address in 100..1000 {
                rig.send(address, 1, addressed(address, 10)).await;
            }
            rig.wake().await;
            sleep(2 * SECOND).await;
            assert!(
                (100..1000).all(|address| rig.group(address).tried == round),
                "{slow} slow, round {round}"
            );
            if round == 1 {
                // The slow addresses ramp up until only the reserve is free.
                sleep(70 * SECOND).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn small_messages_pass_large_ones_that_hang() {
    let cases = [(Some(64), 200), (None, 200), (Some(64), 100)];
    for (per_address, hanging) in cases.into_iter().take(einmal_services::short_or_long(2, 3)) {
        let (rig, case) = (Rig::new(256, per_address), format!("{hanging} hang, limit {per_address:?}"));
        let message = if per_address.is_some() { addressed } else { keyed };
        rig.script(
            move |group, _| if group < hanging { (14 * SECOND, unavailable()) } else { (10 * MS, Ok(())) },
        );
        for group in 0..hanging {
            rig.send(group, 3, message(group, 500_000)).await;
        }
        let _stop = rig.start().1.drop_guard();
        for healthy in NEWCOMER..NEWCOMER + 30 {
            rig.send(healthy, 10, message(healthy, 20_000)).await;
            sleep(2 * SECOND).await;
            assert_eq!(rig.group(healthy).confirmed.len(), 10, "{case}: {healthy} waits");
            assert!(rig.sum(|group| group.in_flight) <= 68, "{case}: too many bytes in flight");
        }
        assert!((0..hanging).all(|group| rig.group(group).tried > 0), "{case}: a large message starves");
        rig.script(|_, _| (MS, Ok(())));
        assert!(rig.drains_within(300 * SECOND).await, "{case}");
        assert!(per_address.is_some() || (0..hanging).all(|key| rig.group(key).confirmed == [0, 1, 2]));
    }
}

#[tokio::test(start_paused = true)]
async fn recovered_address_ramps_up_whatever_its_messages_were_told_to_wait() {
    for outage in [(MS, unavailable()), (14 * SECOND, unavailable()), (10 * SECOND, Ok(()))] {
        let (rig, is_dead) = (Rig::new(256, Some(64)), outage.1.is_err());
        rig.script(move |_, _| outage.clone());
        rig.send(0, 3000, addressed(0, 10)).await;
        let _stop = rig.start().1.drop_guard();
        sleep(70 * SECOND).await;
        assert!(!is_dead || rig.group(0).tried < 45, "{} probes", rig.group(0).tried);
        rig.script(|_, _| (50 * MS, Ok(())));
        assert!(rig.drains_within(8 * SECOND).await, "{} confirmed", rig.group(0).confirmed.len());
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_ends_the_backoff_of_postponed_messages() {
    let rig = Rig::new(256, Some(64));
    rig.script(|_, _| (MS, unavailable()));
    rig.send(0, 20, addressed(0, 10)).await;
    rig.start();
    sleep(3600 * SECOND).await;
    rig.script(|_, _| (MS, Ok(())));
    rig.send(0, 1, addressed(0, 10)).await;
    assert!(rig.drains_within(3 * SECOND).await);
}

#[tokio::test(start_paused = true)]
async fn address_gets_about_the_concurrency_that_it_accepts() {
    let rig = Rig::new(256, Some(64));
    rig.script(|_, in_flight| if in_flight < 10 { (100 * MS, Ok(())) } else { (5 * MS, unavailable()) });
    rig.send(0, 2000, addressed(0, 10)).await;
    rig.start();
    sleep(10 * SECOND).await;
    let (confirmed, tried) = (rig.group(0).confirmed.len(), rig.group(0).tried);
    assert!(confirmed > 600 && tried < confirmed + 60, "{confirmed} of {tried}");
}

#[tokio::test(start_paused = true)]
async fn retry_after_pauses_one_address_and_its_parked_messages_survive_a_restart() {
    let rig = Rig::new(256, Some(64));
    let busy = Undelivered::postponed("429").retry_after(60 * SECOND);
    rig.script(move |address, _| (MS, if address == 0 { Err(busy.clone()) } else { Ok(()) }));
    rig.send(0, 2000, addressed(0, 10)).await;
    rig.send(1, 100, addressed(1, 10)).await;
    let (_, stop) = rig.start();
    sleep(2 * SECOND).await;
    assert_eq!(rig.group(1).confirmed.len(), 100);
    sleep(57 * SECOND).await;
    assert_eq!(rig.group(0).tried, 1);
    stop.cancel();
    rig.script(|_, _| (MS, Ok(())));
    rig.start();
    assert!(rig.drains_within(20 * SECOND).await);
}

#[tokio::test(start_paused = true)]
async fn order_per_address_lets_the_healthy_address_continue() {
    let rig = Rig::new(256, Some(64));
    rig.script(|address, in_flight| (MS, if address == 0 || in_flight > 0 { unavailable() } else { Ok(()) }));
    for address in [0, 1].repeat(5) {
        rig.send(address, 1, addressed(address, 10).in_order_per_address("order-1")).await;
    }
    rig.start();
    sleep(SECOND).await;
    assert_eq!((rig.group(0).tried, rig.group(1).confirmed), (1, vec![0, 1, 2, 3, 4]));
    let stored = rig.waiting().await.remove(0).body;
    assert!(stored.starts_with(b"\x01\x01\x0b1:0:order-1"), "the stored ordering key must never change");
}

#[tokio::test(start_paused = true)]
async fn destination_that_fails_every_delivery_is_degraded_until_it_confirms() {
    let rig = Rig::new(64, None);
    rig.script(|_, _| (MS, Err(Undelivered::failed("responded with 500"))));
    rig.send(0, 1, keyed(0, 10)).await;
    let (relay, _) = rig.start();
    sleep(30 * SECOND).await;
    let health = relay.health().read_with_details();
    assert!(health.is_degraded() && health.reasons.concat().contains("responded with 500"), "{health:?}");
    rig.script(|_, _| (MS, Ok(())));
    rig.send(1, 1, keyed(1, 10)).await;
    sleep(2 * SECOND).await;
    assert!(!relay.health().read().is_degraded());
}

#[test]
fn random_backlogs_leave_no_slot_idle_and_delay_no_newcomer() {
    // The short range has runs with and without a limit per address, and with and without a standby relay.
    let seeds = einmal_services::short_or_long(2..=4, 0..=5);
    for seed in crate::number_from_env("EINMAL_SIM_SEED").map_or(seeds, |seed| seed..=seed) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(check_random_mix(seed));
    }
}

async fn check_random_mix(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let at_once = [8, 32, 256][random.random_range(0..3)];
    let per_address = random.random_bool(0.5).then(|| random.random_range(1..=4));
    let (rig, groups) = (Rig::new(at_once, per_address), random.random_range(1..=at_once.min(20) * 3));
    let latencies: Vec<_> = (0..groups).map(|_| [300, 1500, 3000][random.random_range(0..3)] * MS).collect();
    rig.script(move |group, _| (latencies.get(group).copied().unwrap_or(10 * MS), Ok(())));
    let is_ordered = |group: usize| per_address.is_none() || group.is_multiple_of(3);
    let message = |group, bytes| match is_ordered(group) {
        true => addressed(group, bytes).in_order_per_address("key"),
        false => addressed(group, bytes),
    };
    for group in 0..groups {
        let bytes = if group < 4 { [10, 100_000, 600_000][random.random_range(0..3)] } else { 100 };
        let backlog = random.random_range(1..(6000 / groups).min(40_000_000 / bytes));
        rig.send(group, backlog, message(group, bytes)).await;
    }
    // The memory store has one shard, so all relays but the first are on standby.
    let (_, first) = rig.start();
    sleep(SECOND).await;
    let has_standby = random.random_bool(0.5).then(|| rig.start()).is_some();
    // After this time, the relay has seen the speed of every group.
    sleep(15 * SECOND).await;
    for newcomer in NEWCOMER..NEWCOMER + 5 {
        let mut idle = usize::MAX;
        // A slot may be idle for the duration of a store call.
        for _ in 0..5 {
            let runnable = (0..groups).map(|number| {
                let (group, limit) = (rig.group(number), per_address.filter(|_| !is_ordered(number)));
                (group.sent - group.confirmed.len()).min(limit.unwrap_or(1))
            });
            let (expected, in_flight) =
                (runnable.sum::<usize>().min(at_once * 7 / 8), rig.sum(|it| it.in_flight));
            assert!(in_flight <= at_once, "seed {seed}");
            idle = idle.min(expected.saturating_sub(in_flight));
            sleep(13 * MS).await;
        }
        assert_eq!(idle, 0, "seed {seed}: slots are idle");
        rig.send(newcomer, 1, message(newcomer, random.random_range(0..600_000))).await;
        sleep(SECOND).await;
        assert_eq!(rig.group(newcomer).tried, 1, "seed {seed}: a newcomer waits");
    }
    let faults = std::sync::Mutex::new(random);
    rig.script(move |_, _| {
        (MS, if faults.lock().unwrap().random_bool(0.002) { unavailable() } else { Ok(()) })
    });
    if has_standby {
        first.cancel();
    }
    assert!(rig.drains_within(300 * SECOND).await, "seed {seed}: messages are left");
    for number in 0..groups {
        let mut group = rig.group(number);
        if !is_ordered(number) {
            group.confirmed.sort_unstable();
        }
        assert!(group.confirmed.into_iter().eq(0..group.sent), "seed {seed}: group {number} is out of order");
    }
}

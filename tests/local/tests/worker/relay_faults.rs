//! Tests of the relay under store faults, during shutdown, and together with a second relay.

use std::collections::{BTreeMap, HashMap};
use std::sync::Mutex;
use std::time::Duration;

use einmal::relay::{Relay, RelayError, Undelivered};
use einmal::{Clock, FjallConfig, FjallStore};
use einmal_testkit::{Fault, FaultyStore};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::common::outbox::{RunningRelay, is_queue_empty, message, run_for, run_until, send, waiting_texts};
use crate::common::{SECOND, drive, run_until_idle, with_timeout};
use crate::relay::setup;

#[tokio::test]
async fn random_faults_preserve_key_order_and_message_ids() {
    for seed in 0..einmal_services::short_or_long(2, 6) {
        let (clock, store, mut destination) = setup();
        (destination.policy.at_once, destination.policy.max_attempts) = (16, u32::MAX);
        store.faults().seeded(seed, 0.1, &Fault::ALL);
        let random = Mutex::new(StdRng::seed_from_u64(seed));
        destination.script(move |_| {
            let mut random = random.lock().unwrap();
            let duration = Duration::from_millis(random.random_range(0..4) * 10);
            let result = match random.random_range(0..100) {
                0 => Err(Undelivered::down("no")),
                1 => Err(Undelivered::postponed("no")),
                2 => Err(Undelivered::failed("no")),
                _ => Ok(()),
            };
            (duration, result)
        });
        let key = |number: usize| if number.is_multiple_of(3) { number % 40 } else { 0 };
        send(&store, &clock, (0..1200).map(|number| message(&format!("{}-{number}", key(number))))).await;
        let mut relays = [(); 2].map(|()| RunningRelay::for_destination(&store, &clock, &destination));
        for turn in 0..4 {
            run_until(&clock, async || destination.confirmed_count() > 250 * turn).await;
            let old = std::mem::replace(
                &mut relays[turn % 2],
                RunningRelay::for_destination(&store, &clock, &destination),
            );
            if turn < 2 { old.task.abort() } else { old.shutdown.cancel() }
        }
        run_until(&clock, async || is_queue_empty(&store).await).await;

        let (mut ids, mut first) = (HashMap::new(), BTreeMap::<usize, Vec<usize>>::new());
        for (text, id) in destination.confirmed_with_ids() {
            let number = text.split('-').nth(1).unwrap().parse().unwrap();
            match ids.insert(number, id.clone()) {
                Some(before) => assert_eq!(before, id),
                None => first.entry(key(number)).or_default().push(number),
            }
        }
        assert!(ids.len() == 1200 && first.values().all(|numbers| numbers.is_sorted()), "seed {seed}");
    }
}

#[tokio::test]
async fn relay_stops_delivering_before_its_lease_expires_and_resumes_after_the_outage() {
    let (clock, store, destination) = setup();
    destination.script(|_| (SECOND, Ok(())));
    send(&store, &clock, (0..100).map(|number| message(&format!("a-{number}")))).await;
    let relay = RunningRelay::for_destination(&store, &clock, &destination);
    run_until_idle().await;
    store.faults().down(true);
    run_for(&clock, 90 * SECOND).await;
    // The lease lasts 30 s and a delivery may take 10 s, so no delivery may start after 20 s.
    assert!(destination.confirmed_count() > 10 && destination.tried_at().iter().all(|at| *at <= 20 * SECOND));
    assert!(relay.reasons().contains("the queue's store failed"), "{}", relay.reasons());
    store.faults().down(false);
    run_until(&clock, async || is_queue_empty(&store).await && relay.reasons().is_empty()).await;
    assert_eq!(destination.confirmed_count(), 100);
}

#[tokio::test]
async fn relay_shutdown_finishes_deliveries_in_flight_and_hands_over_immediately() {
    let (clock, store, destination) = setup();
    destination.script(|_| (3 * SECOND, Ok(())));
    send(&store, &clock, ["a-1", "a-2"].map(message)).await;
    let first = RunningRelay::for_destination(&store, &clock, &destination);
    run_until_idle().await;
    first.shutdown.cancel();
    assert_eq!(drive(&clock, first.task).await.unwrap().unwrap()[0].sent, 1);
    assert_eq!(waiting_texts(&store).await, ["a-2"]);
    let (_next, now) = (RunningRelay::for_destination(&store, &clock, &destination), clock.monotonic());
    run_until_idle().await;
    assert_eq!((destination.tried(), destination.tried_at()[1]), (vec!["a-1".into(), "a-2".into()], now));
}

#[tokio::test]
async fn permanent_store_failure_stops_the_relay() {
    let (folder, (_, _, destination)) = (tempfile::tempdir().unwrap(), setup());
    let store = FjallStore::open(FjallConfig::new(folder.path()).unwrap()).await.unwrap();
    let relay = RunningRelay::spawn(
        Relay::builder(FaultyStore::new(store.clone())).destination("out", destination).build().unwrap(),
    );
    store.close().await.unwrap();
    assert!(matches!(with_timeout(relay.task).await.unwrap(), Err(RelayError::Store(_))));
    assert!(!relay.relay.health().read().live);
}

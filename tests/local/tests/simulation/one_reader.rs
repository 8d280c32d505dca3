//! Replicas compete for the lease of a queue's one reader, while they crash, shut down, and lose their store.
//!
//! - Two replicas never hold the lease together, and the next begins only after the time for returning messages.
//! - Once the faults have ended, one of them holds it.

use std::sync::Arc;
use std::time::Duration;

use einmal::__private::ReaderLease;
use einmal::worker::{PauseSwitch, WorkerBuilder, WorkerConfig};
use einmal::{Context, Failure, MemoryStore};
use einmal_test_support::hooks::{Hooked, Shared};
use einmal_test_support::worker::controlled::Rig;
use einmal_testkit::{Fault, Faults, FaultyStore};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio_util::task::AbortOnDropHandle;

const TICK: Duration = Duration::from_millis(100);
/// A quarter of the default lease.
const TIME_TO_RETURN: Duration = Duration::from_secs(3);

struct Replica {
    lease: Arc<ReaderLease>,
    faults: Faults,
    pause: PauseSwitch,
    task: AbortOnDropHandle<()>,
}

impl Replica {
    fn start(rig: &Rig, store: &MemoryStore) -> Self {
        let store = FaultyStore::new(Hooked(Shared(store.clone())));
        let faults = store.faults();
        let builder = WorkerBuilder::new(rig.clone(), WorkerConfig::default()).order_by_key();
        let pause = PauseSwitch::default();
        let builder = builder.pause_switch(pause.clone());
        let worker = builder.build(store, async |_: Context| Ok::<_, Failure>(())).unwrap();
        let lease = Arc::new(ReaderLease::new(&worker, "orders").unwrap());
        let renewed = Arc::clone(&lease);
        let task = AbortOnDropHandle::new(tokio::spawn(async move { match renewed.maintain().await {} }));
        Self { lease, faults, pause, task }
    }
}

async fn simulate(seed: u64) {
    let (rig, mut random) = (Rig::default(), StdRng::seed_from_u64(seed));
    let store = rig.store();
    let mut replicas = [(); 3].map(|()| Replica::start(&rig, &store));
    // The last reader that may still have messages, and how long ago it held the lease.
    let mut last: Option<(usize, Duration)> = None;
    let mut takeovers = 0;
    for tick in 0..3300 {
        let index = random.random_range(0..replicas.len());
        let replica = &mut replicas[index];
        match random.random_range(0..150) {
            _ if tick >= 3000 => replica.faults.clear(),
            0 => replica.faults.down(true),
            1 => replica.faults.seeded(seed, 0.7, &Fault::ALL),
            2 | 3 => replica.faults.clear(),
            4 => *replica = Replica::start(&rig, &store),
            5 => {
                replica.task.abort();
                replica.faults.clear();
                replica.lease.release().await;
                *replica = Replica::start(&rig, &store);
                last.take_if(|(reader, _)| *reader == index);
            }
            _ => {}
        }
        rig.clock.advance(TICK);
        tokio::time::sleep(TICK).await;
        last.iter_mut().for_each(|(_, age)| *age += TICK);
        for reader in (0..replicas.len()).filter(|index| replicas[*index].lease.is_held()) {
            let previous = last.replace((reader, Duration::ZERO)).filter(|(other, _)| *other != reader);
            assert!(
                previous.is_none_or(|(_, age)| age >= TIME_TO_RETURN),
                "seed {seed}, tick {tick}: {previous:?}"
            );
            takeovers += usize::from(previous.is_some());
        }
    }
    assert!(takeovers > 0, "seed {seed} has no takeover after a fault");
    assert_eq!(replicas.iter().filter(|replica| replica.lease.is_held()).count(), 1, "seed {seed}");
}

#[test]
fn queue_never_has_two_readers_and_gets_one_after_any_fault() {
    (0..8).for_each(|seed| crate::on_paused_clock(simulate(seed)));
}

#[test]
fn paused_reader_leaves_the_queue_to_a_standby() {
    crate::on_paused_clock(async {
        let rig = Rig::default();
        let store = rig.store();
        let run_for = async |time: Duration| {
            for _ in 0..time.as_millis() / TICK.as_millis() {
                tokio::time::sleep(TICK).await;
                rig.clock.advance(TICK);
            }
        };
        let paused = Replica::start(&rig, &store);
        run_for(TICK).await;
        let standby = Replica::start(&rig, &store);
        paused.pause.pause();
        run_for(TIME_TO_RETURN).await;
        assert!(paused.lease.is_held(), "a short pause returns no messages");
        run_for(8 * TIME_TO_RETURN).await;
        assert_eq!((paused.lease.is_held(), standby.lease.is_held()), (false, true));
    });
}

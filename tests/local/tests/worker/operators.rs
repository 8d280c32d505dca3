//! Fixtures for the tests of the `Operator` API, which run next to a live worker.
//!
//! The tests of the `cli` crate cover the same operations through the command line, on real stores.

mod collect;
mod decisions;
mod doubts;
mod expiry;
mod history;
mod index;
mod pause;
mod queries;
mod queues;
mod redrive;
mod relays;
mod retries;
mod snoozing_redrives;
mod steps;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use einmal::operator::{
    Actor, DeadLetterInfo, Filter, Operator, Redrive, RedriveCounts, RedriveOptions, Selection,
};
use einmal::worker::Lanes;
use einmal::{Context, DedupStore, Delivery, Failure, MemoryConfig, MemoryStore, Settings};
use einmal_testkit::{FaultyStore, ManualClock, Settlement};

use crate::common::*;

/// Returns the operator in whose name the tests act.
fn ada() -> Actor {
    Actor::new("ada", "the bug is fixed")
}

fn ids(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("m-{number}")).collect()
}

/// Returns the counts of a redrive as an array. The numbers are the messages that:
///
/// 0. ran and have an outcome,
/// 1. were already completed,
/// 2. failed again,
/// 3. were refused,
/// 4. had already been removed,
/// 5. are in flight,
/// 6. are not processed yet.
const fn counts(redrive: &Redrive) -> [u32; 7] {
    let RedriveCounts { done, answered, failed, refused, gone, under_way, left, .. } = redrive.counts;
    [done, answered, failed, refused, gone, under_way, left]
}

/// A worker that stores its dead letters. Its handler fails until the test calls `set_fixed(true)`.
struct Fixture {
    clock: ManualClock,
    store: FaultyStore<MemoryStore>,
    /// The operator uses the inner store, so injected faults do not affect it.
    operator: Operator,
    broker_dlq: MemoryDeadLetters,
    /// The IDs whose handler has succeeded.
    effects: Journal,
    deliveries: Arc<std::sync::Mutex<Vec<Delivery>>>,
    gates: Gates,
    is_fixed: Arc<AtomicBool>,
    settings: Settings,
    running: Option<RunningWorker>,
    offset: i64,
}

impl Fixture {
    fn new() -> Self {
        Self::with_settings(|settings| settings)
    }

    fn with_settings(change: impl FnOnce(Settings) -> Settings) -> Self {
        let (clock, broker_dlq) = (ManualClock::new(), MemoryDeadLetters::default());
        let store = FaultyStore::new(MemoryStore::new(MemoryConfig::default(), clock.shared()));
        let mut fixture = Self {
            operator: Operator::new(store.inner().clone()).with_clock(clock.shared()),
            settings: change(settings(&clock, &broker_dlq).store_dead_letters()),
            effects: Journal::default(),
            deliveries: Arc::default(),
            gates: Gates::default(),
            is_fixed: Arc::default(),
            running: None,
            offset: 0,
            clock,
            store,
            broker_dlq,
        };
        fixture.start();
        fixture
    }

    fn start(&mut self) {
        let (effects, deliveries, gates) =
            (self.effects.clone(), Arc::clone(&self.deliveries), self.gates.clone());
        let is_fixed = Arc::clone(&self.is_fixed);
        let handler = move |context: Context| {
            let (effects, gates, is_fixed) =
                (effects.clone(), gates.clone(), is_fixed.load(Ordering::SeqCst));
            deliveries.lock().unwrap().push(context.delivery().clone());
            async move {
                let id = context.key().id().as_str();
                gates.wait(id).await;
                match id {
                    "later" if !is_fixed => Err(Failure::retry_after(200 * SECOND)),
                    _ if !is_fixed => Err(Failure::reject(format!("no rate for {id}"))),
                    _ if id.starts_with("snoozes") => Err(Failure::snooze(200 * SECOND)),
                    "unwanted" => Err(Failure::ignore()),
                    _ => {
                        effects.append(id);
                        Ok(())
                    }
                }
            }
        };
        self.running =
            Some(start(self.store.clone(), handler, self.settings.clone(), config(Lanes::Partition)));
    }

    fn running(&mut self) -> &mut RunningWorker {
        self.running.as_mut().unwrap()
    }

    async fn kill(&mut self) {
        self.running.take().unwrap().kill().await;
    }

    fn set_fixed(&self, is_fixed: bool) {
        self.is_fixed.store(is_fixed, Ordering::SeqCst);
    }

    async fn push(&mut self, delivery: Delivery) {
        let handle = self.running().source.push(delivery);
        assert_eq!(drive(&self.clock, handle.wait()).await, Settlement::Settled);
    }

    async fn deliver(&mut self, ids: impl IntoIterator<Item = impl AsRef<str>>) {
        for id in ids {
            self.offset += 1;
            self.push(delivery(self.offset, id.as_ref())).await;
        }
    }

    /// Reruns `id` without a redrive, by forcing its key and delivering the message again.
    async fn force_and_deliver(&mut self, id: &str) {
        self.store.inner().force(&key(id), 3600 * SECOND).await.unwrap();
        self.deliver([id]).await;
    }

    async fn dead_letters(&self) -> Vec<DeadLetterInfo> {
        self.operator.dead_letters(&Filter::default(), usize::MAX).await.unwrap()
    }

    async fn select_all(&self) -> Selection {
        self.operator.select(&Filter::default()).await.unwrap()
    }

    /// Starts a redrive, and returns its ID.
    async fn start_redrive(&self, selection: &Selection, options: RedriveOptions) -> String {
        self.operator.redrive(selection, &options, &ada()).await.unwrap().redrives.remove(0)
    }

    async fn redrive_status(&self, id: &str) -> Redrive {
        self.operator.redrives().await.unwrap().into_iter().find(|redrive| redrive.id == id).unwrap()
    }

    async fn wait_for_end(&self, id: &str) -> Redrive {
        let ended = async {
            loop {
                let redrive = self.redrive_status(id).await;
                assert_eq!(counts(&redrive).iter().sum::<u32>() as usize, redrive.total, "{redrive:?}");
                if redrive.state.has_ended() {
                    return redrive;
                }
                einmal::Clock::sleep(&self.clock, SECOND).await;
            }
        };
        drive(&self.clock, ended).await
    }

    async fn redrive_all(&self) -> Redrive {
        self.wait_for_end(&self.start_redrive(&self.select_all().await, RedriveOptions::default()).await)
            .await
    }

    /// Asserts that the handler has succeeded exactly once for each entry of `ids`, in any order.
    fn assert_effects(&self, ids: &[String]) {
        let (mut effects, mut ids) = (self.effects.lines(), ids.to_vec());
        effects.sort();
        ids.sort();
        assert_eq!(effects, ids);
    }
}

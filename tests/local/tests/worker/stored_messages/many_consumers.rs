//! Tests the poll that the consumers of a process share, and how often they call a store in which nothing is due.

use std::time::Duration;

use async_trait::async_trait;
use einmal::operator::{Actor, Operator};
use einmal::outbox::Outbox;
use einmal::store::LocalState;
use einmal::store::queue::QueueStore;
use einmal::worker::WorkerBuilder;
use einmal::{Capabilities, DedupStore, MemoryStore, Scope};
use einmal_test_support::hooks::{Hooked, Hooks};
use einmal_testkit::{Fault, FaultyStore, Method};
use tokio::time::sleep;

use super::QUICK;
use super::world::*;
use crate::common::controlled::MINUTE;
use crate::common::*;

/// A worker stores its history within a minute of its last message.
const UNTIL_IDLE: Duration = Duration::from_secs(70);

/// One process's connection to a shared store.
#[derive(Clone, Debug)]
struct Process {
    store: FaultyStore<MemoryStore>,
    local: LocalState,
}

#[async_trait]
impl Hooks for Process {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.store
    }

    fn capabilities(&self) -> Capabilities {
        self.store.capabilities().shared(true)
    }

    fn local_state(&self) -> Option<&LocalState> {
        Some(&self.local)
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        self.store.queue()
    }
}

fn scope(number: usize) -> Scope {
    Scope::new(format!("consumer-{number}")).unwrap()
}

async fn pause(world: &World, number: usize) {
    let operator = Operator::new(world.store.inner().clone());
    assert!(operator.pause(&scope(number), &Actor::new("ada", "a test")).await.unwrap());
}

impl Process {
    fn new(world: &World) -> Self {
        Self { store: FaultyStore::new(world.store.inner().clone()), local: LocalState::default() }
    }

    fn start_with(&self, world: &World, builder: WorkerBuilder<World>) -> RunningWorker {
        run(builder.build(Hooked(self.clone()), world.handler()).unwrap())
    }

    fn start(&self, world: &World, number: usize) -> RunningWorker {
        self.start_with(world, world.builder().scope(scope(number)))
    }

    /// Counts the calls that read a queue or take from it.
    async fn reads_in_a_minute(&self) -> u64 {
        let before = self.store.faults().calls(Method::Get);
        sleep(MINUTE).await;
        self.store.faults().calls(Method::Get) - before
    }

    /// Waits until the next read has run into `fault`.
    async fn hang_next_read(&self, fault: Fault) {
        let faults = self.store.faults();
        faults.at(Method::Get, 1, fault);
        while faults.hanging() == 0 {
            sleep(QUICK).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn thirty_idle_consumers_read_as_often_as_one() {
    let reads_of = async |consumers| {
        let world = World::new(QUICK);
        let process = Process::new(&world);
        let builder = |number| world.builder().scope(scope(number)).outbox(Outbox::new(["out"]));
        let mut running: Vec<_> =
            (0..consumers).map(|number| process.start_with(&world, builder(number))).collect();
        running.iter_mut().for_each(|running| send(running, "good", "k"));
        sleep(UNTIL_IDLE).await;
        let reads = process.reads_in_a_minute().await;
        process.store.faults().down(true);
        (reads, process.reads_in_a_minute().await)
    };
    let ((one, one_in_outage), (thirty, thirty_in_outage)) = (reads_of(1).await, reads_of(30).await);
    assert!(thirty <= one + 1, "{thirty} reads instead of {one}");
    // Without a poll, each outbox reads every five seconds.
    assert!(
        thirty_in_outage <= one_in_outage + 30 * 12,
        "{thirty_in_outage} reads instead of {one_in_outage}"
    );
}

#[tokio::test(start_paused = true)]
async fn consumers_do_not_take_while_nothing_is_due() {
    let world = World::new(QUICK);
    let process = Process::new(&world);
    let mut running: Vec<_> = (0..30).map(|number| process.start(&world, number)).collect();
    running.iter_mut().for_each(|running| send(running, "snooze", "k"));
    sleep(UNTIL_IDLE).await;
    // The poll makes two calls a second. Each consumer renews its membership, and reports what waits.
    let reads = process.reads_in_a_minute().await;
    assert!(reads <= 2 * 60 + 30 * 30, "{reads} reads");
    let queues = world.store.inner().queue().unwrap().look().await.unwrap();
    assert_eq!(queues.iter().filter(|counts| counts.waiting == 1 && counts.is_held).count(), 30);
}

#[tokio::test(start_paused = true)]
async fn long_wait_ends_on_time_in_the_process_that_stored_it_and_in_any_other() {
    for is_other in [false, true] {
        let world = World::new(QUICK);
        let mut running = vec![Process::new(&world).start(&world, 0)];
        sleep(SECOND / 3).await;
        send(&mut running[0], "snooze", "k");
        sleep(SECOND / 3).await;
        if is_other {
            stop(running.remove(0)).await;
            running.push(Process::new(&world).start(&world, 0));
        }
        world.fix();
        sleep(21 * MINUTE).await;
        let [first, second] = &world.calls("")[..] else { panic!("{:?}", world.calls("")) };
        assert!(second.at - first.at <= 20 * MINUTE + QUICK + SECOND / 4, "{first:?} {second:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn quiet_consumer_finds_the_retry_that_another_process_has_stored() {
    let world = World::new(QUICK);
    let mut quiet = Process::new(&world).start(&world, 0);
    send(&mut quiet, "snooze", "a");
    sleep(MINUTE).await;
    for number in 1..=5 {
        let mut other = Process::new(&world).start(&world, 0);
        send(&mut other, &format!("flaky{number}"), "b");
        sleep(QUICK + QUICK / 10).await;
        stop(other).await;
        sleep(2 * SECOND).await;
        assert_eq!(world.completed().len(), number, "{:?}", world.calls(""));
        sleep(5 * SECOND + SECOND / 7).await;
    }
}

#[tokio::test(start_paused = true)]
async fn pause_takes_effect_while_the_consumer_that_polls_is_stalled() {
    let world = World::new(QUICK);
    let process = Process::new(&world);
    let running: Vec<_> = (0..3).map(|number| process.start(&world, number)).collect();
    sleep(10 * SECOND).await;
    process.hang_next_read(Fault::HangBefore).await;
    for number in 0..3 {
        pause(&world, number).await;
    }
    sleep(3 * SECOND).await;
    assert_eq!(running.iter().filter(|running| running.worker.is_paused()).count(), 2);
}

#[tokio::test(start_paused = true)]
async fn poll_that_began_before_a_pause_does_not_resume_a_starting_consumer() {
    let world = World::new(QUICK);
    let process = Process::new(&world);
    let _polling = process.start(&world, 0);
    sleep(10 * SECOND).await;
    process.hang_next_read(Fault::ReplyLost).await;
    pause(&world, 1).await;
    let mut paused = process.start(&world, 1);
    send(&mut paused, "good", "k");
    sleep(QUICK).await;
    process.store.faults().release();
    sleep(10 * SECOND).await;
    assert!(paused.worker.is_paused() && world.calls("").is_empty(), "{:?}", world.calls(""));
}

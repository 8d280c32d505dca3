//! Runs a handler with three steps against a mock bank, and kills its process at random moments.
//!
//! The bank is a log file, so the checks don't depend on the store.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use einmal::worker::{Lanes, Worker, WorkerConfig};
use einmal::{
    Context, DedupStore, Delivery, Failure, Idempotent, Policy, Position, Recovered, Scope, Settings,
    SledConfig, SledStore,
};
use einmal_services::wait::until;
use einmal_testkit::{MemoryDeadLetters, manual_source};
use einmal_tests::running::WAIT_TIMEOUT;
use einmal_tests::shared_store::LEASE;
use einmal_tests::worker_files::{Lines, lines};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::job_pool::{on_postgres, on_redis, open};

/// The environment variable that passes a `Setup` to a child process, as JSON.
const CHILD_ENV: &str = "EINMAL_KILLED_STEPS_WORKER";
/// The number of kills that must hit a handler between the results of its first and last steps.
const KILLS: usize = 10;
/// Each process gets this many new orders, so that it has work before the leases of its predecessor expire.
const NEW_ORDERS: usize = 6;
/// The bank's log, in the child's working directory.
const LOG: &str = "bank.log";

#[derive(Serialize, Deserialize)]
struct Setup {
    /// The store's name and the address of its server, or `None` for sled.
    server: Option<(String, String)>,
    orders: usize,
}

/// A call to the bank, or a result that a step has returned to the handler.
#[derive(Debug, Serialize, Deserialize)]
struct Event {
    order: String,
    step: String,
    /// The idempotency key of a call, or `None` for a result.
    key: Option<String>,
    receipt: u64,
}

fn read_events(folder: &Path) -> Vec<Event> {
    // A kill can cut a line short.
    lines(&folder.join(LOG)).unwrap().iter().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

/// A client of the bank for one order. Every call has an effect and returns a new receipt.
struct Bank<'a>(&'a str);

impl Bank<'_> {
    fn log(&self, step: &str, key: Option<&str>, receipt: u64) {
        let event = Event { order: self.0.into(), step: step.into(), key: key.map(Into::into), receipt };
        let line = format!("\n{}", serde_json::to_string(&event).unwrap());
        Lines::append_to(Path::new(LOG)).unwrap().push(&line).unwrap();
    }

    async fn call(&self, step: &str, key: &str) -> Result<u64, Failure> {
        let latency = || tokio::time::sleep(Duration::from_millis(rand::random_range(0..15)));
        let receipt = rand::random();
        latency().await;
        self.log(step, Some(key), receipt);
        latency().await;
        Ok(receipt)
    }

    fn find(key: &str) -> Recovered<u64> {
        let call = read_events(Path::new(".")).into_iter().find(|event| event.key.as_deref() == Some(key));
        call.map_or(Recovered::NotDone, |call| Recovered::Done(call.receipt))
    }
}

async fn fulfil(context: Context) -> Result<(), Failure> {
    let (steps, bank) = (context.steps(), Bank(context.key().id().as_str()));
    let receipt = steps.run("reserve", async |step| bank.call("reserve", step.key()).await).await?;
    bank.log("reserve", None, receipt);
    let charge = steps.run_or_recover(
        "charge",
        async |step| bank.call("charge", step.key()).await,
        async |step| Ok::<_, Failure>(Bank::find(step.key())),
    );
    bank.log("charge", None, charge.await?);
    let receipt = steps.run("notify", async |step| bank.call("notify", step.key()).await).await?;
    bank.log("notify", None, receipt);
    Ok(())
}

/// The body of a child process, which receives all orders again and exits when they are settled.
#[tokio::test]
#[ignore = "not a test: other tests start it as a child process"]
async fn child_worker() {
    let Ok(setup) = std::env::var(CHILD_ENV) else { return };
    let Setup { server, orders } = serde_json::from_str(&setup).unwrap();
    let store: Arc<dyn DedupStore> = match server {
        Some((name, address)) => open(&name, &address).await,
        None => Arc::new(SledStore::open(SledConfig::new("store").unwrap()).await.unwrap()),
    };
    let policy = Policy::builder().lease(LEASE).max_crashes(100).build().unwrap();
    let settings =
        Settings::new(Scope::new("orders").unwrap()).policy(policy).dead_letters(MemoryDeadLetters::new());
    let config = WorkerConfig { lanes: Lanes::None, ..WorkerConfig::default() };
    let worker = Worker::new(&Idempotent::new(store, fulfil, settings).unwrap(), config).unwrap();
    let (mut controller, source) = manual_source();
    for order in (0..).take(orders) {
        let delivery = Delivery::new(Position::in_log("orders", 0, order), Some("order".into()));
        controller.push(delivery.with_headers(vec![("message-id".into(), Some(format!("m{order}").into()))]));
    }
    tokio::select! {
        ended = worker.run(source, CancellationToken::new()) => panic!("the worker ended: {ended:?}"),
        settled = tokio::time::timeout(WAIT_TIMEOUT, controller.wait_all()) => drop(settled.unwrap()),
    }
}

fn spawn_child(folder: &Path, setup: &Setup) -> Child {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--ignored", "--exact", "steps::child_worker", "--nocapture"]).current_dir(folder);
    command.env(CHILD_ENV, serde_json::to_string(setup).unwrap()).stdout(Stdio::null()).spawn().unwrap()
}

async fn check_random_kills(server: Option<(String, String)>) {
    let folder = tempfile::tempdir().unwrap();
    let (folder, mut setup, mut kills) = (folder.path(), Setup { server, orders: 0 }, 0);
    while kills < KILLS {
        setup.orders += NEW_ORDERS;
        assert!(setup.orders < 10 * KILLS * NEW_ORDERS, "only {kills} kills hit a handler between its steps");
        let before = read_events(folder).len();
        // An order causes six events.
        let kill_at = before + rand::random_range(1..=6 * NEW_ORDERS);
        let mut child = spawn_child(folder, &setup);
        until("calls to the bank", WAIT_TIMEOUT, || read_events(folder).len() >= kill_at).await;
        child.kill().unwrap();
        child.wait().unwrap();
        let events = read_events(folder).split_off(before);
        let results =
            |step: &str| events.iter().filter(|event| event.step == step && event.key.is_none()).count();
        kills += usize::from(results("reserve") > results("notify"));
    }
    assert!(spawn_child(folder, &setup).wait().unwrap().success());
    check_events(&read_events(folder), setup.orders);
}

fn check_events(events: &[Event], orders: usize) {
    let mut steps = BTreeMap::<_, Vec<_>>::new();
    events.iter().for_each(|event| steps.entry((&event.order, &*event.step)).or_default().push(event));
    let keys: BTreeSet<_> = events.iter().filter_map(|event| event.key.as_ref()).collect();
    assert_eq!((steps.len(), keys.len()), (3 * orders, 3 * orders), "each step must run, with its own key");
    let (mut repeated, mut skipped) = (0, 0);
    for ((_, step), events) in steps {
        let (calls, results) = events.split_at(events.iter().take_while(|event| event.key.is_some()).count());
        assert!(!calls.is_empty() && !results.is_empty(), "a step is unfinished: {events:#?}");
        assert!(results.iter().all(|event| event.key.is_none()), "a recorded step ran again: {events:#?}");
        assert!(step != "charge" || calls.len() == 1, "an order was charged twice: {events:#?}");
        let last = calls[calls.len() - 1];
        assert!(calls.iter().all(|call| call.key == last.key), "a step's key changed: {events:#?}");
        assert!(results.iter().all(|result| result.receipt == last.receipt), "a result changed: {events:#?}");
        repeated += calls.len() - 1;
        skipped += results.len() - 1;
    }
    assert!(skipped >= KILLS, "only {skipped} recorded steps were skipped");
    println!(
        "{orders} orders: {skipped} recorded steps were skipped, and {repeated} interrupted ones ran again"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn kills_repeat_no_recorded_step_on_sled() {
    check_random_kills(None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kills_repeat_no_recorded_step_on_postgres() {
    on_postgres(async |store| check_random_kills(Some((store.name.clone(), store.address.clone()))).await)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kills_repeat_no_recorded_step_on_redis() {
    on_redis(async |store| check_random_kills(Some((store.name.clone(), store.address.clone()))).await).await;
}

//! Tests each command as people and scripts call it, against a worker that runs in the test process. This module has
//! the worker and the assertion helpers, and the submodules have the tests.

mod changes;
mod control;
mod corrections;
mod diagnosis;
mod endpoints;
#[cfg(feature = "serve")]
mod erasure;
mod expiry;
#[cfg(feature = "serve")]
mod held_jobs;
#[cfg(feature = "serve")]
mod held_keys;
mod large_payloads;
mod missing_ids;
mod output;
#[cfg(feature = "serve")]
mod record_keys;
mod reruns;
#[cfg(feature = "serve")]
mod retries;
mod split_events;
mod steps;
#[cfg(feature = "serve")]
mod stopped;
mod stores;
#[cfg(feature = "serve")]
mod waiting;

use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use einmal::jobs::{Job, JobWorker};
use einmal::worker::{Lanes, Worker, WorkerConfig};
use einmal::{
    Context, DedupStore, Delivery, Failure, Idempotent, Identify, Position, Scope, Settings, SledConfig,
    SledStore, Tombstones,
};
use einmal_testkit::{Settlement, SourceController, manual_source};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::harness::{StoreKind, until};

const PROGRAM: &str = env!("CARGO_BIN_EXE_einmal");

/// A worker with the scope `orders`, whose handler rejects messages until [`TestWorker::fix`] is called.
///
/// Three IDs are special: `slow` blocks until the fix, `later` always asks for a retry, and `evil` is rejected with
/// an error that contains control characters.
struct TestWorker {
    address: String,
    is_fixed: Arc<AtomicBool>,
    /// The IDs of the completed messages.
    effects: Arc<Mutex<Vec<String>>>,
    running: Option<(SourceController, CancellationToken, JoinHandle<()>)>,
    sled: Option<SledStore>,
    identify: Identify,
    tombstones: Tombstones,
    offset: i64,
    runtime: Runtime,
    folder: TempDir,
}

impl TestWorker {
    fn empty() -> Self {
        let folder = tempfile::tempdir().unwrap();
        Self {
            address: folder.path().join("store").to_str().unwrap().to_owned(),
            is_fixed: Arc::default(),
            effects: Arc::default(),
            running: None,
            sled: None,
            identify: Identify::default(),
            tombstones: Tombstones::default(),
            offset: 0,
            runtime: Runtime::new().unwrap(),
            folder,
        }
    }

    /// Starts a worker on a sled store, and dead-letters one message for each of `ids`.
    fn with_dead_letters(ids: &[&str]) -> Self {
        let mut worker = Self::empty();
        worker.start();
        ids.iter().for_each(|id| worker.deliver(id));
        worker
    }

    fn start(&mut self) {
        let store = self.runtime.block_on(SledStore::open(SledConfig::new(&self.address).unwrap())).unwrap();
        self.sled = Some(store.clone());
        self.start_on(store);
    }

    fn start_on(&mut self, store: impl DedupStore) {
        let (is_fixed, effects) = (Arc::clone(&self.is_fixed), Arc::clone(&self.effects));
        let handler = move |context: Context| {
            let (is_fixed, effects) = (Arc::clone(&is_fixed), Arc::clone(&effects));
            async move {
                let id = context.key().id().as_str();
                while id == "slow" && !is_fixed.load(Ordering::SeqCst) {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                match id {
                    "later" => Err(Failure::retry_after(Duration::from_secs(200))),
                    _ if is_fixed.load(Ordering::SeqCst) => {
                        effects.lock().unwrap().push(id.to_owned());
                        Ok(())
                    }
                    "evil" => Err(Failure::reject("<script>\r\x1b[2J\u{9b}\u{202e}")),
                    _ => Err(Failure::reject(format!("no rate for {id}"))),
                }
            }
        };
        self.start_with(store, handler);
    }

    fn start_with(&mut self, store: impl DedupStore, handler: impl einmal::Handler) {
        let _entered = self.runtime.enter();
        let settings = Settings::new(Scope::new("orders").unwrap())
            .identify(self.identify.clone())
            .tombstones(self.tombstones)
            .store_dead_letters();
        let config = WorkerConfig { lanes: Lanes::None, ..WorkerConfig::default() };
        let worker = Worker::new(&Idempotent::new(store, handler, settings).unwrap(), config).unwrap();
        let ((controller, source), stop) = (manual_source(), CancellationToken::new());
        let stopped = stop.clone();
        let task = self.runtime.spawn(async move { drop(worker.run(source, stopped).await) });
        self.running = Some((controller, stop, task));
    }

    /// Enqueues `jobs`, and runs their worker until the test ends.
    fn run_jobs(&self, worker: JobWorker, jobs: impl IntoIterator<Item = Job>) {
        self.runtime.block_on(worker.jobs().enqueue_all(jobs)).unwrap();
        self.runtime.spawn(async move { worker.run(CancellationToken::new()).await });
    }

    fn stop(&mut self) {
        let (_controller, stop, task) = self.running.take().unwrap();
        stop.cancel();
        self.runtime.block_on(task).unwrap();
        self.runtime.block_on(self.sled.take().unwrap().close()).unwrap();
    }

    fn fix(&self) {
        self.is_fixed.store(true, Ordering::SeqCst);
    }

    fn push(&mut self, id: impl AsRef<[u8]>) -> einmal_testkit::Handle {
        self.offset += 1;
        let delivery = Delivery::new(Position::in_log("orders", 0, self.offset), Some("PAYLOAD\x1b".into()));
        let header = ("message-id".into(), Some(Bytes::copy_from_slice(id.as_ref())));
        self.running.as_mut().unwrap().0.push(delivery.with_headers(vec![header]))
    }

    fn deliver(&mut self, id: impl AsRef<[u8]>) {
        let handle = self.push(id);
        assert_eq!(self.runtime.block_on(handle.wait()), Settlement::Settled);
    }

    /// Delivers a record. An empty `id` leaves out the ID header.
    fn deliver_record(&mut self, id: &str, key: impl AsRef<[u8]>, payload: impl AsRef<[u8]>) {
        self.offset += 1;
        let [key, payload] = [key.as_ref(), payload.as_ref()].map(Bytes::copy_from_slice);
        let header = (!id.is_empty()).then(|| ("message-id".into(), Some(id.to_owned().into())));
        let delivery = Delivery::new(Position::in_log("orders", 0, self.offset), Some(payload))
            .with_key(Some(key))
            .with_headers(Vec::from_iter(header));
        let handle = self.running.as_mut().unwrap().0.push(delivery);
        assert_eq!(self.runtime.block_on(handle.wait()), Settlement::Settled);
    }

    fn effects(&self) -> Vec<String> {
        let mut effects = self.effects.lock().unwrap().clone();
        effects.sort();
        effects
    }

    /// Returns an `einmal` command for this store, with `line` split at whitespace as its arguments.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(PROGRAM);
        command.env("EINMAL_STORE", &self.address).args(line.split_whitespace()).stdin(Stdio::null());
        command
    }

    #[track_caller]
    fn expect_exit(&self, code: i32, line: &str) -> String {
        expect_exit(code, &mut self.command(line))
    }

    #[track_caller]
    fn json(&self, code: i32, line: &str) -> Value {
        let output = run(code, self.command(line).arg("--json"));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    fn until_listed(&self, state: &str) {
        until(&format!("a key in the state {state}"), || {
            self.json(0, &format!("list {state}")) != Value::Array(Vec::new())
        });
    }
}

/// Returns the exit code of a complete erasure beside a worker. Its bytes remain in the files of an embedded store.
const fn erased_exit(kind: StoreKind) -> i32 {
    if matches!(kind, StoreKind::Sled | StoreKind::Fjall) { 3 } else { 0 }
}

#[track_caller]
fn run(code: i32, command: &mut Command) -> Output {
    let output = command.output().unwrap();
    let printed = printed(&output);
    assert_eq!(output.status.code(), Some(code), "{printed}");
    assert!(!printed.contains(['\r', '\x1b', '\u{9b}', '\u{202e}']), "{printed:?}");
    assert!(!printed.contains("hunter2"), "{printed}");
    output
}

fn printed(output: &Output) -> String {
    String::from_utf8([&output.stdout[..], &output.stderr].concat()).unwrap()
}

/// Runs `command` and returns its output. Asserts that it exits with `code`, and prints no password or terminal
/// control characters.
#[track_caller]
fn expect_exit(code: i32, command: &mut Command) -> String {
    printed(&run(code, command))
}

#[track_caller]
fn assert_contains(printed: &str, parts: &[&str]) {
    for part in parts {
        assert!(printed.contains(part), "{part:?} is not in:\n{printed}");
    }
}

//! Tests of the embedded stores on a disk that fills up, returns I/O errors, or becomes read-only.
//!
//! The store must become poisoned, which means that every later call fails, with an error that names the cause. A
//! worker must exit without settling anything that is not durable. After the disk is repaired, a restart must find
//! all acknowledged writes.

#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test reports a fault by failing")]

mod small_disks;

use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use einmal::claim::ClaimAnswer;
use einmal::{DedupStore, DedupStoreExt, Durability, FjallStore, SledStore, StoreError, StoreErrorKind};
use einmal_services::wait::until;
use einmal_test_support::gateway;
use einmal_tests::failing_disk::{Fault, FaultyDisk};
use einmal_tests::kill_test::{KillTest, wait, wait_until};
use einmal_tests::power::acks::{self, Acks};
use einmal_tests::power::read_back::{Findings, read_back};
use einmal_tests::power::sandbox;
use einmal_tests::power::subject::{Embedded, Subject, key, request};
use einmal_tests::power::writer::load;
use einmal_tests::worker_files::{Lines, Tail, lines};

const TIMEOUT: Duration = Duration::from_secs(60);

fn acknowledged_writes(acks: &Path) -> u64 {
    acks::read(acks).unwrap().values().sum()
}

/// Makes the disk fail under load, and waits until every load task has failed. Returns the poisoned store and the
/// errors.
async fn fail_under_load<S: Embedded>(disk: &FaultyDisk, acks: &Path) -> (S, Vec<StoreError>) {
    const PROGRESS_BEFORE_FAULT: u64 = 500;
    let store = S::open_in(&disk.path().join("store"), Durability::Fsync, einmal::StoreFormat::Compact)
        .await
        .unwrap();
    let ack_log = Arc::new(Lines::append_to(acks).unwrap());
    let mut load = load(&store, &Acks::new(), &ack_log);
    until("acknowledged writes", TIMEOUT, || acknowledged_writes(acks) > PROGRESS_BEFORE_FAULT).await;
    disk.inject_fault().unwrap();
    let mut errors = Vec::new();
    while let Some(ended) = load.join_next().await {
        errors.push(ended.unwrap().unwrap_err().downcast::<StoreError>().unwrap());
    }
    (store, errors)
}

/// Asserts that every call fails with a `Poisoned` error that names the disk fault.
async fn assert_poisoned<S: Embedded>(store: &S, fault: Fault) {
    let assert_poisoned_error = |error: StoreError| {
        assert_eq!(error.kind(), StoreErrorKind::Poisoned, "{error}");
        assert!(fault.is_named_by(&error.to_string()), "{error}");
    };
    let one = key("one").unwrap();
    assert_poisoned_error(store.claim(request("one", None).unwrap()).await.unwrap_err());
    assert_poisoned_error(store.get(&one).await.unwrap_err());
    assert_poisoned_error(store.forget(&one).await.unwrap_err());
    assert_poisoned_error(store.purge_expired(1).await.unwrap_err());
    assert_poisoned_error(store.stats().await.unwrap_err());
    assert_poisoned_error(store.entries("ledger").unwrap_err());
    assert_poisoned_error(store.close_files().await.unwrap_err());
}

/// Asserts that the reopened store has every acknowledged write, and that it accepts new writes.
async fn assert_recovered<S: Embedded>(disk: &FaultyDisk, acks: &Path) {
    let name = S::NAME;
    let subject = Subject::parse(&format!("{name}:fsync")).unwrap();
    let (directory, path) = (disk.path(), acks.to_owned());
    let found = tokio::task::spawn_blocking(move || read_back(&subject, &directory, &path)).await.unwrap();
    let Findings { opened, error, lost, wrong, .. } = found.unwrap();
    assert_eq!((opened, error, lost, wrong), (true, None, 0, Vec::new()));
    let store = S::open_in(&disk.path().join("store"), Durability::Fsync, einmal::StoreFormat::Compact)
        .await
        .unwrap();
    let before = acknowledged_writes(acks);
    let ack_log = Arc::new(Lines::append_to(acks).unwrap());
    let mut load = load(&store, &acks::read(acks).unwrap(), &ack_log);
    until("writes after the restart", TIMEOUT, || acknowledged_writes(acks) > before + 100).await;
    load.shutdown().await;
    store.close_files().await.unwrap();
}

fn check_store<S: Embedded>(fault: Fault, test: &str) {
    let Some(sandbox) = sandbox::enter(test) else { return };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let mut disk = FaultyDisk::make(fault, sandbox.path()).unwrap();
        let acks = sandbox.path().join("acks");
        let (store, errors) = fail_under_load::<S>(&disk, &acks).await;
        println!("{fault:?}, after {} operations: {}", acknowledged_writes(&acks), errors.first().unwrap());
        for error in &errors {
            assert_eq!(error.kind(), StoreErrorKind::Poisoned, "{error}");
            assert!(fault.is_named_by(&error.to_string()), "{error}");
        }
        assert_poisoned(&store, fault).await;
        drop(store);
        disk.repair().unwrap();
        assert_recovered::<S>(&disk, &acks).await;
    });
}

/// On an idle store, the first write after the fault is the record that a handler has started. That failed write must
/// poison the store itself, because no write to the write-ahead log follows it.
fn check_idle_store(fault: Fault, test: &str) {
    let Some(sandbox) = sandbox::enter(test) else { return };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let disk = FaultyDisk::make(fault, sandbox.path()).unwrap();
        let store =
            SledStore::open_in(&disk.path().join("store"), Durability::Fsync, einmal::StoreFormat::Compact)
                .await
                .unwrap();
        disk.inject_fault().unwrap();
        assert_poisoned(&store, fault).await;
    });
}

/// Fails the fsync that makes a handler's start durable. That must poison the store, because the next fsync can
/// succeed without writing the lost data.
fn check_start_sync(fault: Fault, test: &str) {
    let Some(sandbox) = sandbox::enter(test) else { return };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let disk = FaultyDisk::make(fault, sandbox.path()).unwrap();
        let store =
            SledStore::open_in(&disk.path().join("store"), Durability::Fsync, einmal::StoreFormat::Compact)
                .await
                .unwrap();
        let response = store.claim(request("started", None).unwrap()).await.unwrap();
        let ClaimAnswer::Acquired(claim) = response else { panic!("{response:?}") };
        disk.inject_fault().unwrap();
        let error = store.sync_starts(&[claim]).await.unwrap_err();
        assert_eq!(error.kind(), StoreErrorKind::Poisoned, "{error}");
        assert_poisoned(&store, fault).await;
    });
}

/// Checks that a worker process exits and logs the cause when its disk fails. After the repair, the next worker must
/// finish with every message processed once.
fn check_worker(fault: Fault, lanes: &'static str, test: &str) {
    const MESSAGES: usize = 6_000;
    const PROGRESS_BEFORE_FAULT: usize = 300;
    let Some(sandbox) = sandbox::enter(test) else { return };
    let mut disk = FaultyDisk::make(fault, sandbox.path()).unwrap();
    let program = env!("CARGO_BIN_EXE_kill-worker");
    let kill_test = KillTest::new(program, MESSAGES.to_string(), MESSAGES, lanes, "inbox").unwrap();
    fs::create_dir(disk.path().join("store")).unwrap();
    std::os::unix::fs::symlink(disk.path().join("store"), kill_test.dir.store()).unwrap();
    // Slow the handler down by 2 ms per message, so that the disk fails before all messages are processed.
    fs::write(kill_test.dir.pause(), "2").unwrap();

    let log = sandbox.path().join("log");
    let logging = Some(("einmal=warn", File::create(&log).unwrap()));
    let mut worker = kill_test.spawn_with_log(None, logging).unwrap();
    let mut settled = Tail::new(kill_test.dir.settled());
    wait_until(&mut worker, "work", || Ok(settled.count()? > PROGRESS_BEFORE_FAULT)).unwrap();
    disk.inject_fault().unwrap();
    let mut ended = None;
    let end = || {
        ended = worker.try_wait()?;
        Ok(ended.is_some())
    };
    let exited = wait("the worker to exit", end);
    // If the worker is still running, it must not outlive the test.
    worker.kill().unwrap();
    exited.unwrap();
    let ended = ended.unwrap();
    let output = lines(&log).unwrap();
    println!("{}", output.join("\n"));
    assert!(!ended.success(), "{ended}: the worker finished despite the disk fault");
    assert_eq!(ended.code(), Some(1), "{ended}: {output:?}");
    let logs_the_cause = |line: &String| line.contains("the store is poisoned") && fault.is_named_by(line);
    assert!(output.iter().any(logs_the_cause), "{output:?}");
    let reports_the_stop =
        |line: &String| line.starts_with("Error: the worker stopped") && fault.is_named_by(line);
    assert!(output.iter().any(reports_the_stop), "{output:?}");
    assert!(
        !output.iter().any(|line| line.contains("could not be released")),
        "these warnings would hide the cause"
    );

    disk.repair().unwrap();
    let interrupted = kill_test.after(worker.id()).unwrap();
    let after = kill_test.spawn(None).unwrap().wait().unwrap();
    assert!(after.success(), "{after}");
    kill_test.all_done_once(interrupted).unwrap();
}

macro_rules! failing_disk_tests {
    ($($name:ident: $run:ident $(::<$store:ty>)?($($argument:expr),*);)*) => {$(
        #[test]
        fn $name() {
            $run $(::<$store>)?($($argument,)* stringify!($name));
        }
    )*};
}

failing_disk_tests! {
    sled_is_poisoned_and_recovers_on_a_full_disk: check_store::<SledStore>(Fault::Full);
    fjall_is_poisoned_and_recovers_on_a_full_disk: check_store::<FjallStore>(Fault::Full);
    sled_is_poisoned_and_recovers_on_a_full_tmpfs: check_store::<SledStore>(Fault::FullMemory);
    fjall_is_poisoned_and_recovers_on_a_full_tmpfs: check_store::<FjallStore>(Fault::FullMemory);
    sled_is_poisoned_and_recovers_on_io_errors: check_store::<SledStore>(Fault::Broken);
    fjall_is_poisoned_and_recovers_on_io_errors: check_store::<FjallStore>(Fault::Broken);
    sled_is_poisoned_and_recovers_on_a_read_only_disk: check_store::<SledStore>(Fault::ReadOnly);
    fjall_is_poisoned_and_recovers_on_a_read_only_disk: check_store::<FjallStore>(Fault::ReadOnly);
    idle_store_is_poisoned_on_a_full_disk: check_idle_store(Fault::Full);
    idle_store_is_poisoned_on_a_read_only_disk: check_idle_store(Fault::ReadOnly);
    failed_start_sync_poisons_the_store_on_a_read_only_disk: check_start_sync(Fault::ReadOnly);
    worker_exits_and_recovers_on_a_full_disk: check_worker(Fault::Full, "partition");
    worker_exits_and_recovers_on_a_full_tmpfs: check_worker(Fault::FullMemory, "none");
    worker_exits_and_recovers_on_io_errors: check_worker(Fault::Broken, "partition");
    worker_exits_and_recovers_on_a_read_only_disk: check_worker(Fault::ReadOnly, "none");
}

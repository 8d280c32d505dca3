//! Tests of the warnings that the stores log. They use one global subscriber, because the embedded store logs from
//! its writer thread.
#![cfg(feature = "sled")]
#![allow(missing_docs, clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use std::fmt::{Debug, Write};
use std::path::Path;
use std::sync::{Mutex, Once};
use std::time::Duration;

use einmal::claim::{ClaimAnswer, ClaimRequest, ForceAnswer, Rules, Token};
use einmal::{
    DedupKey, DedupStore, DedupStoreExt, MemoryStore, MessageId, Scope, SledConfig, SledStore, StoreErrorKind,
};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

const HOUR: Duration = Duration::from_secs(3600);

static WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct WarningRecorder;

struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        write!(self.0, "{field}={value:?} ").unwrap();
    }
}

impl Subscriber for WarningRecorder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::WARN && metadata.target().starts_with("einmal")
    }
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn event(&self, event: &Event<'_>) {
        let mut line = Line(String::new());
        event.record(&mut line);
        WARNINGS.lock().unwrap().push(line.0);
    }
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

fn install_subscriber() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| tracing::subscriber::set_global_default(WarningRecorder).unwrap());
}

/// Returns the warnings that contain `detail`, which must be unique to the calling test.
fn warnings(detail: &str) -> Vec<String> {
    WARNINGS.lock().unwrap().iter().filter(|line| line.contains(detail)).cloned().collect()
}

fn key(id: &str) -> DedupKey {
    DedupKey::new(Scope::new("orders").unwrap(), MessageId::new(id).unwrap())
}

async fn complete(store: &dyn DedupStore, key: &DedupKey) {
    let rules = Rules {
        lease: HOUR,
        retention: HOUR,
        max_failures: 5,
        max_crashes: 2,
        max_delay: HOUR,
        max_result: 99,
    };
    let token = Token::random();
    let request =
        ClaimRequest { key: key.clone(), token, fingerprint: None, rules, started: true, group: None };
    let ClaimAnswer::Acquired(claim) = store.claim(request).await.unwrap() else { panic!("not acquired") };
    assert_eq!(store.force(key, HOUR).await.unwrap(), ForceAnswer::RefusedLive);
    store.complete(&claim, None).await.unwrap();
}

/// Checks that a successful `force` logs a warning, and that a refused `force` does not.
async fn assert_forced_run_is_logged(store: &dyn DedupStore, id: &str) {
    install_subscriber();
    let key = key(id);
    assert_eq!(store.force(&key, HOUR).await.unwrap(), ForceAnswer::Absent);
    complete(store, &key).await;
    assert_eq!(warnings(id), [""; 0]);
    let ForceAnswer::Forced(generation) = store.force(&key, HOUR).await.unwrap() else {
        panic!("not forced")
    };
    let logged = warnings(id);
    assert_eq!(logged.len(), 1, "{logged:?}");
    let generation = format!("generation={generation} ");
    assert!(logged.iter().all(|line| line.contains("forced") && line.contains(&generation)), "{logged:?}");
}

async fn open(path: &Path) -> SledStore {
    SledStore::open(SledConfig::new(path).unwrap()).await.unwrap()
}

#[tokio::test]
async fn memory_store_logs_a_forced_run() {
    assert_forced_run_is_logged(&MemoryStore::default(), "in-memory").await;
}

#[tokio::test]
async fn sled_store_logs_a_forced_run() {
    let dir = tempfile::tempdir().unwrap();
    assert_forced_run_is_logged(&open(dir.path()).await, "on-disk").await;
}

#[tokio::test]
async fn failed_force_is_not_logged() {
    install_subscriber();
    let dir = tempfile::tempdir().unwrap();
    let fail = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let probe = {
        let fail = std::sync::Arc::clone(&fail);
        move |_| assert!(!fail.load(std::sync::atomic::Ordering::SeqCst), "injected panic")
    };
    let store = SledStore::open(SledConfig::builder(dir.path()).probe(probe).build().unwrap()).await.unwrap();
    let key = key("not-made");
    complete(&store, &key).await;
    fail.store(true, std::sync::atomic::Ordering::SeqCst);
    assert_eq!(store.force(&key, HOUR).await.unwrap_err().kind(), StoreErrorKind::Poisoned);
    assert_eq!(warnings("not-made"), [""; 0]);
}

#[tokio::test]
async fn quarantined_snapshot_and_empty_journal_are_logged() {
    install_subscriber();
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).await.close().await.unwrap();
    let path = dir.path().to_str().unwrap();
    assert_eq!(warnings(path), [""; 0]);
    std::fs::write(dir.path().join("snap.0FFFFFFFFFFFFFFF.generating"), "").unwrap();
    std::fs::write(dir.path().join("einmal.started"), "").unwrap();
    open(dir.path()).await;
    let logged = warnings(path);
    assert_eq!(logged.len(), 2, "{logged:?}");
    assert!(logged[0].contains("aside=einmal.aside.snap.0FFFFFFFFFFFFFFF.generating"), "{logged:?}");
    assert!(logged[1].contains("einmal.started is empty"), "{logged:?}");
}

#[tokio::test]
async fn no_empty_store_is_created_between_the_renames_of_a_restore() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let open = |name: &str| SledStore::open(SledConfig::builder(path(name)).build().unwrap());
    for name in ["a.sled.old", "a.sled.new"] {
        open(name).await.unwrap().close().await.unwrap();
    }
    let error = open("a.sled").await.unwrap_err().to_string();
    assert!(error.contains("`.new`") && !path("a.sled").exists(), "{error}");
    std::fs::create_dir(path("a.sled")).unwrap();
    open("a.sled").await.unwrap().close().await.unwrap();
}

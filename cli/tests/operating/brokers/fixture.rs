//! The fixture that the tests of all brokers share: a sled store that `einmal` can reach, a handler with a
//! fixable bug, and helpers that redrive dead letters and check the result.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use einmal::operator::{Actor, DeadLetterInfo, DeadLetterKind, Filter, Operator, RedriveOptions};
use einmal::worker::Summary;
use einmal::{
    Context, DedupKey, DedupStore, Delivery, Failure, MessageId, Scope, SledConfig, SledStore, Timestamp,
};
use einmal_test_support::logs::Logs;
use futures_util::StreamExt;
use serde_json::Value;
use tempfile::TempDir;
use tokio::task::JoinSet;

use crate::harness::{id, until};

/// A handler that rejects every message until it is fixed. From then on, its effect is to record each delivery.
#[derive(Clone, Default)]
pub(super) struct BuggyHandler {
    is_fixed: Arc<AtomicBool>,
    effects: Arc<Mutex<BTreeMap<String, Vec<Delivery>>>>,
}

impl BuggyHandler {
    pub(super) fn fix(&self) {
        self.is_fixed.store(true, Ordering::SeqCst);
    }

    pub(super) fn as_handler(&self) -> impl Fn(Context) -> std::future::Ready<Result<(), Failure>> + use<> {
        let handler = self.clone();
        move |context| {
            if !handler.is_fixed.load(Ordering::SeqCst) {
                return std::future::ready(Err(Failure::reject("no tax rate")));
            }
            let id = context.key().id().as_str().to_owned();
            handler.effects.lock().unwrap().entry(id).or_default().push(context.delivery().clone());
            std::future::ready(Ok(()))
        }
    }

    pub(super) fn effects(&self) -> usize {
        self.effects.lock().unwrap().values().map(Vec::len).sum()
    }

    /// Asserts that message `number` had exactly one effect, and returns its delivery.
    pub(super) fn only_delivery(&self, number: usize) -> Delivery {
        let effects = self.effects.lock().unwrap();
        let [delivery] = &effects[&id(number)][..] else { panic!("message {number} had several effects") };
        delivery.clone()
    }
}

pub(super) struct Fixture {
    /// A unique name, used for the topic or queue and for the scope.
    pub(super) name: String,
    pub(super) store: SledStore,
    pub(super) operator: Operator,
    pub(super) handler: BuggyHandler,
    /// Declared before `folder`, so that the workers are aborted before the store's files are deleted.
    pub(super) workers: Mutex<JoinSet<Summary>>,
    folder: TempDir,
}

impl Fixture {
    pub(super) async fn new() -> Self {
        Logs::warnings();
        let folder = tempfile::tempdir().unwrap();
        let store = SledStore::open(SledConfig::new(folder.path()).unwrap()).await.unwrap();
        let name = format!("collect-{:x}", SystemTime::UNIX_EPOCH.elapsed().unwrap().as_nanos());
        Self {
            name,
            operator: Operator::new(store.clone()),
            store,
            handler: BuggyHandler::default(),
            workers: Mutex::default(),
            folder,
        }
    }

    pub(super) fn dead_letter_queue(&self) -> String {
        format!("{}.dead-letter", self.name)
    }

    pub(super) fn einmal(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_einmal"));
        command.env("EINMAL_STORE", self.folder.path()).args(arguments).arg("--json").stdin(Stdio::null());
        command
    }

    pub(super) fn run_json(&self, arguments: &[&str], code: i32) -> Value {
        let output = self.einmal(arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
    }

    /// Runs `einmal collect` with `source` on a pseudo-terminal. Asserts that it stores the only dead letter after a
    /// yes but not after a no, and that `--yes` skips the prompt.
    pub(super) async fn assert_collect_asks_first(&self, source: &str) {
        if !Command::new("script").arg("--version").output().is_ok_and(|output| output.status.success()) {
            return einmal_services::skip("operating", "script", ": install util-linux");
        }
        for (flag, reply, code, stored) in [("", "n\n", 1, 0), ("", "y\n", 0, 1), ("--yes", "", 0, 1)] {
            let mut script = Command::new("script");
            script
                .args(["-qec", &format!("$E collect {source} {flag}"), "/dev/null"])
                .env("SHELL", "/bin/sh");
            script.env("E", env!("CARGO_BIN_EXE_einmal")).env("EINMAL_STORE", self.folder.path());
            let mut script = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            let mut input = script.stdin.take().unwrap();
            input.write_all(reply.as_bytes()).unwrap();
            let output = script.wait_with_output().unwrap();
            assert_eq!(output.status.code(), Some(code), "{output:?}");
            assert_eq!(String::from_utf8_lossy(&output.stdout).contains("[y/N]"), flag.is_empty());
            assert_eq!(self.stored_dead_letters().await.len(), stored);
        }
    }

    pub(super) async fn stored_dead_letters(&self) -> Vec<DeadLetterInfo> {
        self.operator.dead_letters(&Filter::default(), usize::MAX).await.unwrap()
    }

    /// Runs `future` from synchronous code inside the runtime.
    fn block_on<T>(future: impl Future<Output = T>) -> T {
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(future))
    }

    pub(super) fn until_stored(&self, count: u64) {
        let queues = || Self::block_on(self.operator.overview()).unwrap().queues;
        until("dead letters to be stored", || {
            queues().iter().flat_map(|queue| queue.dead_letters.values()).sum::<u64>() >= count
        });
    }

    /// Redrives all dead letters, and waits for the redrive to end.
    pub(super) async fn redrive(&self) {
        let all = self.operator.select(&Filter::default()).await.unwrap();
        self.operator.redrive(&all, &RedriveOptions::default(), &Actor::new("ada", "")).await.unwrap();
        let redrives = || Self::block_on(self.operator.redrives()).unwrap();
        until("the redrive to end", || redrives().iter().all(|redrive| redrive.state.has_ended()));
    }

    /// Fixes the handler, runs `einmal redrive`, and asserts that each of `count` dead letters has one effect.
    pub(super) async fn fix_and_redrive(&self, count: usize) {
        assert_eq!(self.stored_dead_letters().await.len(), count);
        self.handler.fix();
        let output = self.einmal(&["redrive", "--yes"]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        (0..count).for_each(|number| drop(self.handler.only_delivery(number)));
    }

    /// Applies `force` to the even-numbered IDs among `count` failed messages, so that they run on their next
    /// delivery.
    pub(super) async fn force_half(&self, count: usize) {
        let force = async |number| {
            let key = DedupKey::new(Scope::new(&self.name).unwrap(), MessageId::new(id(number)).unwrap());
            self.store.force(&key, Duration::from_secs(3600)).await.unwrap();
        };
        futures_util::stream::iter((0..count).step_by(2)).for_each_concurrent(64, force).await;
    }

    /// Runs the given `einmal collect` command, and kills it when it has stored a tenth of the `count` dead letters.
    pub(super) fn kill_collect_midway(&self, collect: &[&str], count: usize) {
        let mut command = self.einmal(collect).stdout(Stdio::null()).spawn().unwrap();
        self.until_stored(count as u64 / 10);
        command.kill().unwrap();
        command.wait().unwrap();
    }

    /// Runs `einmal redrive` after collecting `count` dead letters, half of which were completed. Asserts that every
    /// message has exactly one effect.
    pub(super) async fn redrive_and_assert_each_once(&self, count: usize, started_at: Instant) {
        assert_eq!(self.stored_dead_letters().await.len(), count / 2, "only the failed half must be stored");
        eprintln!("collected {count} dead letters after {:?}", started_at.elapsed());
        let output = self.einmal(&["redrive", "--yes", "--rate", "5000"]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let counts = self.operator.redrives().await.unwrap()[0].counts;
        assert_eq!([counts.done, counts.answered].map(|count| count as usize), [count / 2, 0], "{counts:?}");
        (0..count).for_each(|number| drop(self.handler.only_delivery(number)));
        assert!(self.stored_dead_letters().await.is_empty());
        let audit = self.operator.audit(10).await.unwrap();
        assert!(audit.iter().any(|entry| entry.action == "collect"), "{audit:?}");
        eprintln!("the redrive ended after {:?}", started_at.elapsed());
    }

    /// Returns the dead-letter headers that a worker of version 0.1.0 (commit 85aafa9) writes on both brokers.
    pub(super) fn version_0_1_0_headers(&self) -> Vec<(&'static str, String)> {
        let all = [
            ("einmal-letter-id", &*"5f".repeat(32)),
            ("einmal-reason", "rejected"),
            ("einmal-detail", "no tax rate"),
            ("einmal-scope", &self.name),
            ("einmal-id", &id(0)),
            ("einmal-attempts", "3"),
            ("einmal-sent-at", "1000000"),
            ("einmal-first-at", "2000000"),
            ("einmal-last-at", "3000000"),
        ];
        all.map(|(name, value)| (name, value.to_owned())).into()
    }

    /// Asserts that the only stored dead letter matches [`Self::version_0_1_0_headers`], redrives it, and returns the
    /// delivery that the handler received.
    pub(super) async fn redrive_version_0_1_0_dead_letter(&self) -> Delivery {
        let [dead_letter] = &self.stored_dead_letters().await[..] else {
            panic!("expected exactly one dead letter")
        };
        assert_eq!((dead_letter.kind, &dead_letter.id), (DeadLetterKind::Operation, &"5f".repeat(32)));
        assert_eq!((&*dead_letter.reason, dead_letter.error.as_deref()), ("rejected", Some("no tax rate")));
        let at = |seconds: u64| Timestamp::from_micros(seconds * 1_000_000);
        assert_eq!((dead_letter.attempts, dead_letter.first_at, dead_letter.at), (3, Some(at(2)), at(3)));
        self.handler.fix();
        // The store has never seen this ID.
        let refused = self.einmal(&["redrive", "--yes"]).output().unwrap();
        let shown = String::from_utf8_lossy(&refused.stderr);
        assert!(refused.status.code() == Some(1) && shown.contains("1 will be left out"), "{refused:?}");
        assert!(shown.contains("--include-unrecorded"), "{shown}");
        let included = self.einmal(&["redrive", "--yes", "--include-unrecorded"]).output().unwrap();
        let shown = String::from_utf8_lossy(&included.stderr);
        assert!(included.status.success() && shown.contains("without steps: 1 of those"), "{included:?}");
        let delivery = self.handler.only_delivery(0);
        assert_eq!((delivery.sent_at(), &**delivery.position().source()), (Some(at(1)), &*self.name));
        delivery
    }

    /// Asserts that the log reports this fixture's dead letters as published, and has no unexpected warning about
    /// them.
    pub(super) fn assert_no_false_warning(&self) {
        let log = Logs::warnings().text();
        let (published, others): (Vec<_>, Vec<_>) = log
            .lines()
            .filter(|line| line.contains(&self.name))
            .filter(|line| line.contains("dead letter") || line.contains("dead-lettered"))
            .partition(|line| line.contains("dead letter published"));
        // One warning is expected: a message near the topic's size limit would not fit once it has dead-letter
        // headers.
        let is_expected = |line: &&str| line.contains("max.message.bytes");
        assert!(!published.is_empty() && others.iter().all(is_expected), "{others:?}");
    }
}

/// Returns the delivery's headers without those that a redrive adds.
pub(super) fn original_headers(delivery: &Delivery) -> Vec<einmal::Header> {
    let added = [einmal::DeadLetter::REDRIVES, einmal::DeadLetter::FAILED_BEFORE];
    delivery.headers().iter().filter(|(name, _)| !added.contains(&&**name)).cloned().collect()
}

/// Asserts that the command exited with `code`, printed `message` to standard error, and revealed no password.
pub(super) fn assert_fails(output: &Output, code: i32, message: &str) {
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(code) && output.stdout.is_empty(), "{output:?}");
    assert!(printed.contains(message) && !printed.contains("hunter2"), "{printed}");
}

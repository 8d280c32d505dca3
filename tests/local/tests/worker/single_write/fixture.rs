//! Workers on the model database, whose calls and handler runs can be read and paused.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use einmal::outbox::{Message, Outbox};
use einmal::worker::{Lanes, Worker};
use einmal::{
    Answers, BatchTxHandler, Context, Failure, Idempotent, InboxMode, MemoryConfig, MemoryStore, Reply,
    Settings, StoreError, StoreErrorKind, TxHandler,
};
use einmal_test_support::database::{Client, Database, Network, Tx, connection_lost, is_commit};
use einmal_testkit::{ManualClock, Settlement};

use crate::common::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Style {
    Single,
    Shared,
    Batch,
}

/// Every handler style, in a lane and unordered.
pub(super) fn variants() -> impl Iterator<Item = (Style, Lanes)> {
    let styles = [Style::Single, Style::Shared, Style::Batch].into_iter();
    styles.flat_map(|style| [(style, Lanes::Partition), (style, Lanes::None)])
}

pub(super) struct Server {
    pub(super) clock: ManualClock,
    pub(super) database: Arc<Database>,
    pub(super) dead_letters: MemoryDeadLetters,
    pub(super) rollback_time: Duration,
    mode: InboxMode,
}

impl Server {
    pub(super) fn new(mode: InboxMode) -> Self {
        let clock = ManualClock::new();
        let database =
            Database::new(clock.shared(), MemoryStore::new(MemoryConfig::default(), clock.shared()));
        Self {
            clock,
            database,
            dead_letters: MemoryDeadLetters::default(),
            rollback_time: Duration::ZERO,
            mode,
        }
    }

    pub(super) fn settings(&self) -> Settings {
        settings(&self.clock, &self.dead_letters).inbox_mode(self.mode).outbox(Outbox::new(["out"]))
    }

    pub(super) fn connect(&self) -> (Client, Probe) {
        let probe = Probe { rollback_time: self.rollback_time, ..Probe::default() };
        (self.database.connect(Arc::new(probe.clone())), probe)
    }

    pub(super) fn lane(&self) -> (Process, Probe) {
        self.start(Style::Single, Lanes::Partition)
    }

    pub(super) fn start(&self, style: Style, lanes: Lanes) -> (Process, Probe) {
        let policy =
            policy().batch(32, Duration::ZERO).shared_tx(if style == Style::Shared { 32 } else { 1 });
        self.start_with(style, lanes, self.settings().policy(policy.build().unwrap()))
    }

    pub(super) fn start_with(&self, style: Style, lanes: Lanes, settings: Settings) -> (Process, Probe) {
        let ((store, probe), config) = (self.connect(), config(lanes));
        let worker = match style {
            Style::Batch => {
                Worker::new(&Idempotent::batch_in_tx(store, probe.clone(), settings).unwrap(), config)
            }
            _ => Worker::new(&Idempotent::in_tx(store, probe.clone(), settings).unwrap(), config),
        };
        (Process { running: run(worker.unwrap()), partition: 0, offset: 0, clock: self.clock.clone() }, probe)
    }

    pub(super) fn rows(&self) -> String {
        self.database.durable_rows().join(" ")
    }

    pub(super) fn sorted_rows(&self) -> String {
        let mut rows = self.database.durable_rows();
        rows.sort();
        rows.join(" ")
    }
}

pub(super) struct Process {
    pub(super) running: RunningWorker,
    pub(super) partition: i32,
    offset: i64,
    clock: ManualClock,
}

impl Process {
    /// Delivers one message for each word, and lets the worker run without advancing the clock.
    pub(super) async fn push(&mut self, ids: &str) {
        for id in ids.split_whitespace() {
            self.running.source.push(delivery_from(self.partition, self.offset, id));
            self.offset += 1;
        }
        run_until_idle().await;
    }

    pub(super) async fn consume(&mut self, ids: &str) {
        self.push(ids).await;
        self.finish().await;
    }

    /// Advances the clock until every delivery is settled.
    pub(super) async fn finish(&self) {
        run_until_idle().await;
        let results = drive(&self.clock, self.running.source.wait_all()).await;
        assert!(results.iter().all(|result| *result == Settlement::Settled), "{results:?}");
        assert_counters_add_up(self.running.worker.summary());
    }

    pub(super) fn settled(&self) -> usize {
        self.running.source.settled().len()
    }
}

/// The network and the handler of one process. The message ID decides how a run ends.
#[derive(Clone, Debug, Default)]
pub(super) struct Probe {
    pub(super) calls: Journal,
    /// The ID of each run, followed by "!" if it was told of an interruption.
    pub(super) runs: Journal,
    /// A run waits at the gate named after its ID, and a call at the gate named after the call.
    pub(super) gates: Gates,
    /// The calls whose first responses are lost.
    pub(super) lost_responses: Journal,
    /// While this is set, the server refuses to commit, as it does if a deferred trigger fails.
    pub(super) refuses_commits: Arc<AtomicBool>,
    rollback_time: Duration,
}

impl Probe {
    /// Returns the arguments of each call with this name.
    pub(super) fn calls_of(&self, name: &str) -> Vec<String> {
        self.calls
            .lines()
            .iter()
            .filter_map(|call| Some(call.strip_prefix(name)?.trim().to_owned()))
            .collect()
    }
}

#[async_trait]
impl Network for Probe {
    async fn request(&self, call: &str) -> Result<(), StoreError> {
        self.calls.append(call);
        self.gates.wait(call).await;
        if is_commit(call) && self.refuses_commits.load(Ordering::Relaxed) {
            return Err(StoreError::new(StoreErrorKind::Misuse, "a deferred trigger failed"));
        }
        Ok(())
    }

    async fn response(&self, call: &str) -> Result<(), StoreError> {
        if self.calls.count(call) <= self.lost_responses.count(call) {
            Err(connection_lost())
        } else {
            Ok(())
        }
    }

    fn rollback_time(&self) -> Duration {
        self.rollback_time
    }
}

#[async_trait]
impl TxHandler<Client> for Probe {
    async fn handle(&self, context: Context, tx: &mut Tx) -> Result<Reply, Failure> {
        let id = context.key().id().as_str();
        self.runs.append(format!("{id}{}", if context.interrupted() { "!" } else { "" }));
        tx.rows.push(id.to_owned());
        self.gates.wait(id).await;
        match id.trim_end_matches(char::is_numeric) {
            "retry" if context.attempt() == 1 => return Err(Failure::retry("a cause")),
            "panic" if context.attempt() == 1 => panic!("the handler panics"),
            "conflict" if self.runs.count(id) == 1 => return Err(StoreError::conflict("a cause").into()),
            "reject" => return Err(Failure::reject("a reason")),
            "ignore" => return Err(Failure::ignore()),
            "send" => _ = context.send(Message::to("out").payload("sent"))?,
            _ => {}
        }
        Ok(Reply::bytes(id.to_owned()))
    }
}

#[async_trait]
impl BatchTxHandler<Client> for Probe {
    async fn handle(&self, batch: Vec<Context>, tx: &mut Tx) -> Result<Answers, Failure> {
        let mut results = Vec::new();
        for context in batch {
            results.push(TxHandler::handle(self, context, tx).await);
        }
        Ok(results)
    }
}

//! A service with one source of any kind, through all its restarts: what a test does to it, and what it observes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use einmal::operator::{
    Actor, DeadLetterInfo, Decided, Decision, Filter, Operator, RedriveOptions, Selection,
};
use einmal::{DedupKey, DedupStore, MessageId, Scope};
use einmal_app::Service;
use einmal_test_support::clock::SkippingClock;
use einmal_test_support::ledger::Ledger;
use einmal_test_support::logs::Logs;
use einmal_testkit::MemoryDeadLetters;
use serde_json::{Value, json};

use super::application::{Application, Behaviour, Handling};
use super::process::Process;
use super::senders::Backlog;
use super::servers::{Broker, Server};
use super::sources::Source;
use crate::common::{Collect, until};

pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const MINUTE: Duration = Duration::from_secs(60);

/// A changed setting takes effect at the next [`deploy`](Self::deploy).
pub(super) struct Deployment {
    pub(super) source: Source,
    pub(super) name: &'static str,
    pub(super) id_at: &'static str,
    pub(super) has_custom_fingerprint: bool,
    pub(super) splits_arrays: bool,
    pub(super) orders_by_field: bool,
    pub(super) external_dlq: Option<MemoryDeadLetters>,
    pub(super) operator: Operator,
    pub(super) clock: SkippingClock,
    pub(super) application: Arc<Application>,
    /// The test's own connection, which has no outages.
    pub(super) database: Ledger,
    /// The connection of the latest process.
    pub(super) connection: Ledger,
    /// The warnings and errors of all processes.
    pub(super) logs: Logs,
    process: Option<Process>,
    pub(super) broker: Option<Broker>,
    backlog: Backlog,
    receipts: Collect,
}

pub(super) fn ada() -> Actor {
    Actor::new("ada", "")
}

impl Deployment {
    /// Returns `None` if the test is skipped. Tokio's clock must be paused unless the source has a server.
    pub(super) async fn new(source: Source) -> Option<Self> {
        let broker = if source.has_server() { Some(Broker::start(source).await?) } else { None };
        let clock = SkippingClock::default();
        let database = Ledger::new(clock.shared());
        Some(Self {
            source,
            name: "orders",
            id_at: "/id",
            has_custom_fingerprint: false,
            splits_arrays: false,
            orders_by_field: false,
            external_dlq: None,
            operator: Operator::new(database.clone()).with_clock(clock.shared()),
            clock,
            application: Arc::default(),
            connection: database.for_new_process(),
            database,
            logs: Logs::default(),
            process: None,
            broker,
            backlog: Backlog::default(),
            receipts: Collect::default(),
        })
    }

    pub(super) async fn deploy(&mut self) {
        self.stop().await;
        self.connection = self.database.for_new_process();
        let service = Service::builder(self.connection.clone()).clock(self.clock.shared());
        let (service, feed) = self.add_source(service.destination("receipts", self.receipts.clone()));
        self.process =
            Some(Process::start(service, feed, self.backlog.clone(), self.connection.clone()).await);
        if let Some(Broker { server: Server::Mqtt(mosquitto), .. }) = &self.broker {
            let line = format!("Sending SUBACK to {}", self.name);
            until("the subscription", || mosquitto.log().contains(&line)).await;
        }
    }

    pub(super) const fn process(&self) -> &Process {
        self.process.as_ref().unwrap()
    }

    pub(super) const fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub(super) async fn stop(&mut self) {
        if let Some(process) = self.process.take() {
            process.stop().await;
        }
    }

    pub(super) fn kill(&mut self) {
        self.process = None;
    }

    /// Sets the behaviour for all messages.
    pub(super) fn set(&self, handling: Handling) {
        self.application.behaviour.send_replace(Behaviour { default: handling, by_item: BTreeMap::new() });
    }

    pub(super) fn set_for(&self, item: usize, handling: Handling) {
        self.application.behaviour.send_modify(|behaviour| {
            behaviour.by_item.insert(item.to_string(), handling);
        });
    }

    pub(super) async fn publish(&self, messages: Vec<Value>) {
        match &self.broker {
            Some(broker) => broker.publish(&messages).await,
            None => messages.into_iter().for_each(|message| self.backlog.publish(message)),
        }
    }

    /// Counts the messages that the source would deliver again.
    pub(super) async fn unsettled(&self) -> usize {
        match &self.broker {
            Some(broker) => broker.unsettled().await,
            None => self.backlog.unconfirmed(),
        }
    }

    /// Returns when the source has acknowledged `message`, and the worker has had time to run it.
    pub(super) async fn send_json(&self, message: Value) {
        self.publish(vec![message]).await;
        self.soon("the acknowledgement", async || self.unsettled().await == 0).await;
        self.pass(3).await;
    }

    pub(super) async fn send(&self, handling: Handling, id: &str, item: &str) {
        self.set(handling);
        self.send_json(json!({"id": id, "item": item, "shop": "north"})).await;
    }

    /// Returns the payloads that the relay has delivered, sorted. A repeated delivery with the same ID counts once.
    pub(super) fn receipts(&self) -> Vec<String> {
        let by_id = self.receipts.messages().into_iter().map(|message| {
            (message.id().to_string(), String::from_utf8(message.payload().unwrap().to_vec()).unwrap())
        });
        let mut payloads = Vec::from_iter(BTreeMap::from_iter(by_id).into_values());
        payloads.sort();
        payloads
    }

    pub(super) fn runs(&self) -> Vec<String> {
        self.application.runs.lock().unwrap().clone()
    }

    /// Counts the messages in all queues of the store.
    pub(super) async fn stored(&self) -> usize {
        let queues = self.database.queue().unwrap().look().await.unwrap();
        queues.iter().map(|counts| counts.waiting).sum::<u64>().try_into().unwrap()
    }

    pub(super) fn scope(&self) -> Scope {
        let scope = match self.source {
            Source::Jobs => format!("jobs:{}", self.name),
            Source::Wait | Source::Accept => format!("webhook:shop/{}", self.name),
            Source::Route => "http:".to_owned(),
            _ => self.name.to_owned(),
        };
        Scope::stored(&scope).unwrap()
    }

    pub(super) fn key(&self, id: &str) -> DedupKey {
        DedupKey::new(self.scope(), MessageId::new(id).unwrap())
    }

    /// Finds the queue by its scope, as the command does.
    pub(super) async fn queue(&self) -> String {
        let mut queues = self.operator.overview().await.unwrap().queues.into_iter();
        queues.find(|queue| queue.belongs_to(&self.scope())).unwrap().name
    }

    pub(super) async fn decide(&self, id: &str, decision: Decision) {
        assert_eq!(self.operator.decide(&self.key(id), decision, &ada()).await.unwrap(), Decided::Done);
    }

    /// Removes the record even if its message waits, as `einmal forget` did up to version 0.1.4.
    pub(super) async fn remove_record(&self, id: &str) {
        let _ = self.database.forget(&self.key(id)).await.unwrap();
    }

    pub(super) fn effects(&self) -> Vec<String> {
        let mut effects = self.database.rows();
        effects.sort();
        effects
    }

    pub(super) async fn health(&self) -> String {
        self.process().health().await.reasons.join("\n")
    }

    pub(super) async fn dead_letters(&self) -> Vec<DeadLetterInfo> {
        self.operator.dead_letters(&Filter::default(), 100).await.unwrap()
    }

    pub(super) async fn select(&self, archived: bool) -> Selection {
        self.operator.select(&Filter { archived, ..Filter::default() }).await.unwrap()
    }

    /// Redrives all dead letters to a fixed handler. Returns how many ran, were removed without a run, and stayed.
    pub(super) async fn redrive(&self, as_id: Option<&str>) -> [u32; 3] {
        self.set(Handling::Succeed);
        let as_id = as_id.map(|id| MessageId::new(id).unwrap());
        let options = RedriveOptions { as_id, ..RedriveOptions::default() };
        self.operator.redrive(&self.select(false).await, &options, &ada()).await.unwrap();
        let latest = async || self.operator.redrives().await.unwrap().remove(0);
        self.within(5 * MINUTE, "the redrive", async || latest().await.state.has_ended()).await;
        let counts = latest().await.counts;
        [counts.done, counts.answered, counts.refused]
    }
}

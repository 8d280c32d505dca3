//! Sends payments to the service of a cell, and compares its rows and outgoing messages with them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use einmal::relay::Outgoing;
use einmal::worker::Health;
use einmal::{Delivery, Position};
use einmal_services::wait::Wait;
use einmal_services::{server_folder, short_or_long};
use einmal_test_support::logs::Logs;
use einmal_test_support::service::{Collect, TIMEOUT};
use einmal_testkit::{Handle, Settlement};
use tempfile::TempDir;

use super::database::{Database, Server};
use super::services::{App, Handlers, Payment, READ, Receipt, Transaction};
use crate::steps::pools::HOLD;
use crate::steps::rig::Kind;

/// More messages than a pool has connections.
pub(super) const BATCH: i32 = 12;

pub(super) struct Rig {
    transaction: Transaction,
    app: App,
    handlers: Arc<Handlers>,
    payments: Vec<Payment>,
    deliveries: Vec<Handle>,
    /// The inboxes of the embedded stores get an SQLite file, which they don't use.
    pub(super) database: Database,
    folder: TempDir,
}

impl Rig {
    /// Returns `None` if the test is skipped.
    pub(super) async fn start(transaction: Transaction, server: Server) -> Option<Self> {
        Self::start_with_timeout(transaction, server, None).await
    }

    /// Like [`start`](Self::start), but `timeout` replaces the default timeouts.
    pub(super) async fn start_with_timeout(
        transaction: Transaction,
        server: Server,
        timeout: Option<Duration>,
    ) -> Option<Self> {
        // This starts the capture.
        Logs::warnings();
        let kind = transaction.database().unwrap_or(Kind::Sqlite);
        let database = Box::pin(Database::create(kind, server)).await?;
        let (folder, handlers) =
            (server_folder().unwrap(), Arc::new(Handlers { timeout, ..Handlers::default() }));
        let path = folder.path().join("store");
        let app = Box::pin(App::start(transaction, &database.url, &path, &handlers)).await.unwrap();
        Some(Self { transaction, app, handlers, payments: vec![], deliveries: vec![], database, folder })
    }

    /// Restarts the service with an empty embedded store, and redelivers all payments.
    pub(super) async fn replace_store(&mut self) {
        let path = self.folder.path().join("replaced");
        let app = Box::pin(App::start(self.transaction, &self.database.url, &path, &self.handlers)).await;
        std::mem::replace(&mut self.app, app.unwrap()).running.run_until(async {}).await.unwrap();
        self.redeliver();
    }

    /// Sends new payments, and returns their numbers.
    pub(super) fn send(&mut self, count: i32) -> Range<i32> {
        self.send_with(count, None, &[], &[])
    }

    /// Like [`send`](Self::send), with statements `before` and `after` the booking, which must reach `tenant`'s ledger.
    pub(super) fn send_with(
        &mut self,
        count: i32,
        tenant: Option<&str>,
        before: &[&str],
        after: &[&str],
    ) -> Range<i32> {
        let first = i32::try_from(self.payments.len()).unwrap();
        for number in first..first + count {
            let insert = format!("INSERT INTO ledger (payment) VALUES ({number})");
            let script = [before, &[READ, &insert, HOLD], after].concat();
            let script = script.into_iter().map(str::to_owned).collect();
            let payment =
                Payment { id: format!("p{number}"), number, tenant: tenant.map(str::to_owned), script };
            self.deliver(&payment);
            self.payments.push(payment);
        }
        first..first + count
    }

    fn deliver(&mut self, payment: &Payment) {
        let position = Position::in_log("payments", 0, self.deliveries.len().try_into().unwrap());
        let delivery = Delivery::new(position, Some(serde_json::to_vec(payment).unwrap().into()));
        self.deliveries.push(self.app.broker.push(delivery.with_key(Some(payment.id.clone().into()))));
    }

    fn redeliver(&mut self) {
        for payment in self.payments.clone() {
            self.deliver(&payment);
        }
    }

    /// Sends a batch, whose handlers stop between their insert and their commit. Returns how many at least have stopped.
    pub(super) async fn hold(&mut self) -> usize {
        self.hold_with(&[]).await
    }

    /// Like [`hold`](Self::hold), but every other handler continues with the statements in `after`.
    pub(super) async fn hold_with(&mut self, after: &[&str]) -> usize {
        let held = if self.transaction.database() == Some(Kind::Sqlite) { 1 } else { 4 };
        self.handlers.probe.held.store(0, SeqCst);
        self.handlers.probe.is_holding.send_replace(true);
        for _ in 0..BATCH / 2 {
            self.send_with(1, None, &[], after);
            self.send(1);
        }
        self.until("transactions in flight", |rig| rig.handlers.probe.held.load(SeqCst) >= held).await;
        held
    }

    pub(super) fn release(&self) {
        self.handlers.probe.is_holding.send_replace(false);
    }

    pub(super) async fn until(&self, description: &str, condition: impl Fn(&Self) -> bool) {
        let mut wait = wait(description);
        while !condition(self) {
            self.sleep(&mut wait).await;
        }
    }

    /// Keeps sending payments, one at a time, because a step examines its database only when it runs.
    pub(super) async fn send_until(&mut self, description: &str, condition: impl Fn(&Self) -> bool) {
        let mut wait = wait(description).every(Duration::from_millis(250));
        while !condition(self) {
            self.send(1);
            self.check().await;
            self.sleep(&mut wait).await;
        }
    }

    async fn sleep(&self, wait: &mut Wait<'_>) {
        if let Err(error) = wait.sleep().await {
            panic!(
                "{error}: {} of {} receipts, {:?}",
                self.receipts().len(),
                self.payments.len(),
                self.health()
            );
        }
    }

    pub(super) fn health(&self) -> Health {
        self.app.handle.health()
    }

    /// Returns the reasons of the health issues, except that a shared server may run without `fsync`.
    fn issues(&self) -> Vec<String> {
        let mut reasons = self.health().reasons;
        reasons.retain(|reason| !(self.database.is_shared() && reason.contains("`fsync = off`")));
        reasons
    }

    pub(super) fn reports(&self, text: &str) -> bool {
        self.issues().iter().any(|reason| reason.contains(text))
    }

    /// Waits until health reports a waiting message, and the log has `error`. The probes quote no handler's error.
    pub(super) async fn until_failure_is_reported(&self, error: &str) {
        self.until("health to report the waiting messages", |rig| rig.reports("wait")).await;
        self.until("the log to show the error", |_| Logs::warnings().count(&[error]) > 0).await;
    }

    pub(super) async fn until_healthy(&self) {
        self.until("health to clear", |rig| rig.health().ready && rig.issues().is_empty()).await;
    }

    pub(super) fn has_counted_an_attempt(&self) -> bool {
        self.handlers.max_attempt.load(SeqCst) > 1
    }

    #[track_caller]
    pub(super) fn assert_no_attempt_counted(&self) {
        assert!(!self.has_counted_an_attempt(), "the incident has counted as an attempt of a message");
    }

    pub(super) fn has_rerun(&self) -> bool {
        self.handlers.runs.load(SeqCst) > self.payments.len()
    }

    pub(super) fn receipts(&self) -> Vec<Receipt> {
        distinct_receipts(&self.app.receipts)
    }

    /// Waits for all payments, and checks that each has one row in its tenant's ledger, and one receipt.
    pub(super) async fn check(&self) {
        let is_pending = |delivery: &Handle| delivery.fate() == Settlement::Pending;
        self.until("the deliveries to be settled", |rig| !rig.deliveries.iter().any(is_pending)).await;
        assert!(self.deliveries.iter().all(|delivery| delivery.fate() == Settlement::Settled));
        self.check_without(0..0).await;
    }

    /// Checks the rows and receipts like [`check`](Self::check), but the payments in `waiting` must have neither.
    pub(super) async fn check_without(&self, waiting: Range<i32>) {
        let booked = || self.payments.iter().filter(|payment| !waiting.contains(&payment.number));
        self.until("the receipts", |rig| rig.receipts().len() >= booked().count()).await;
        let receipts = Vec::from_iter(self.receipts().into_iter().map(|(number, _)| number));
        assert_eq!(receipts, Vec::from_iter(booked().map(|payment| payment.number)), "the receipts");
        for tenant in BTreeSet::from_iter(self.payments.iter().map(|payment| payment.tenant.as_deref())) {
            let expected = booked().filter(|payment| payment.tenant.as_deref() == tenant);
            let expected = Vec::from_iter(expected.map(|payment| payment.number));
            assert_eq!(self.rows(tenant).await, expected, "the rows of {tenant:?}");
        }
    }

    async fn rows(&self, tenant: Option<&str>) -> Vec<i32> {
        let mut rows = match &self.app.open_tree {
            Some(open_tree) => {
                let values = open_tree(tenant.unwrap_or("ledger")).iter().map(|entry| entry.unwrap().1);
                values.map(|value| i32::from_be_bytes(value[..].try_into().unwrap())).collect()
            }
            None => self.database.payments(tenant).await,
        };
        rows.sort_unstable();
        rows
    }

    /// Checks the payments before and after a redelivery of all of them, waits for health to clear, and shuts down.
    pub(super) async fn finish(mut self) {
        self.check().await;
        self.redeliver();
        self.check().await;
        self.until_healthy().await;
        // The shutdown empties the outbox.
        let receipts = self.receipts();
        self.app.running.run_until(async {}).await.unwrap();
        assert_eq!(distinct_receipts(&self.app.receipts), receipts);
        self.database.remove().await;
    }
}

/// In the long suite, messages fail for long enough to reach long retry delays.
fn wait(description: &str) -> Wait<'_> {
    Wait::new(description, TIMEOUT * short_or_long(1, 3))
}

/// Deduplicates by message ID, as a receiver does, because the relay delivers at least once.
fn distinct_receipts(destination: &Collect) -> Vec<Receipt> {
    let messages = destination.messages();
    let by_id = BTreeMap::from_iter(messages.iter().map(|message| (message.id().to_string(), message)));
    let decode = |message: &Outgoing| serde_json::from_slice(message.payload().unwrap());
    let mut receipts: Vec<Receipt> = by_id.into_values().map(|message| decode(message).unwrap()).collect();
    receipts.sort_unstable();
    receipts
}

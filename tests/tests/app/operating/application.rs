//! The handlers. Each run writes a row, sends a receipt, and then calls a service whose behaviour the test sets.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, bail};
use einmal_app::api::{self, Out, Tx};
use einmal_app::{Failure, HandlerError, Json, Message, Sender, State};
use einmal_test_support::ledger::LedgerTx;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::timeout;

use super::deployment::{MINUTE, SECOND};

pub(super) const ERROR: &str = "no rate";

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Handling {
    #[default]
    Succeed,
    Reject,
    /// Fails with a plain error.
    Fail,
    Postpone,
    /// Never returns.
    Hang,
    /// Waits until the test sets another behaviour.
    Block,
}

#[derive(Default)]
pub(super) struct Behaviour {
    pub(super) default: Handling,
    pub(super) by_item: BTreeMap<String, Handling>,
}

#[derive(Default)]
pub(super) struct Application {
    pub(super) behaviour: watch::Sender<Behaviour>,
    /// The item of each run that has started.
    pub(super) runs: Mutex<Vec<String>>,
}

impl Application {
    async fn book(&self, order: Value, out: &Sender, tx: &mut LedgerTx) -> anyhow::Result<()> {
        let item = order["item"].as_str().unwrap().to_owned();
        self.runs.lock().unwrap().push(item.clone());
        tx.rows.push(item.clone());
        out.send(Message::to("receipts").payload(item.clone()))?;
        let handling = |behaviour: &Behaviour| *behaviour.by_item.get(&item).unwrap_or(&behaviour.default);
        let mut behaviour = self.behaviour.subscribe();
        let handling = handling(&*behaviour.wait_for(|now| handling(now) != Handling::Block).await?);
        match handling {
            Handling::Succeed | Handling::Block => Ok(()),
            Handling::Reject => bail!(HandlerError::from(Failure::reject(ERROR))),
            Handling::Fail => bail!(ERROR),
            Handling::Postpone => bail!(HandlerError::from(Failure::retry_after(200 * SECOND))),
            Handling::Hang => std::future::pending().await,
        }
    }
}

pub(super) async fn on_message(
    Json(order): Json<Value>,
    State(application): State<Arc<Application>>,
    out: Sender,
    tx: &mut LedgerTx,
) -> anyhow::Result<()> {
    application.book(order, &out, tx).await
}

pub(super) async fn on_request(
    axum::extract::State(application): axum::extract::State<Arc<Application>>,
    out: Out,
    mut tx: Tx<LedgerTx>,
    Json(order): Json<Value>,
) -> api::Result {
    // Einmal never cancels the handler of a route, so it needs a timeout of its own.
    let booked = timeout(7 * MINUTE, application.book(order, &out, &mut tx)).await;
    Ok(booked.context("the handler exceeded its own time limit")??)
}

/// Returns the ordering key of a message.
pub(super) fn key_of(message: &Value) -> &str {
    message.get("key").unwrap_or(&message["item"]).as_str().unwrap()
}

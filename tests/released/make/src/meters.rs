//! An ordered consumer that receives messages without an ID. The release stores them under stand-in IDs, and the tests
//! finish them.

use anyhow::Result;
use einmal::worker::{DurableRetries, Worker, WorkerBuilder, WorkerConfig};
use einmal::{Context, DedupStore, Failure};

use crate::service::{Effects, policy};
use crate::waiting::Partitioned;

pub const SCOPE: &str = "meters";

pub fn worker(store: impl DedupStore, effects: &Effects) -> Result<Worker> {
    let effects = effects.clone();
    let record = move |context: Context| {
        let (id, payload) = (context.key().id().as_str(), String::from_utf8_lossy(context.payload()));
        effects.add(format!("{id}: {payload}"));
        async { Ok::<_, Failure>(()) }
    };
    let builder = WorkerBuilder::new(Partitioned(SCOPE), WorkerConfig::default())
        .order_by_key()
        .store_dead_letters()
        .policy(policy()?)
        .durable_retries(DurableRetries::default().dead_letter_holds_key(true));
    Ok(builder.build(store, record)?)
}

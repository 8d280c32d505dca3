//! The scopes of the inbox chaos run. Each has its own topic and inbox mode, and is checked separately.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use rdkafka::producer::{DefaultProducerContext, Producer as _, ThreadedProducer};
use serde::Serialize;
use tokio_postgres::{Client, Row};

use crate::chaos::kafka::PARTITIONS;
use crate::chaos::producer::Producer;
use crate::inbox_worker::Mode::{self, ClaimFirst, SingleWrite};
use crate::inbox_worker::Transactions::{self, Batch, PerMessage, Shared};
use crate::inbox_worker::{Consumer, Source};
use crate::kafka::{Topic, WAIT_TIMEOUT, send};
use crate::log_broker::id_of;

/// The index of the worker that has its own topic, with duplicates of the first partitions.
const RIVAL: usize = 2;
const RIVAL_PARTITIONS: usize = 2;
/// Messages arrive in bursts of this size, because batches need a backlog in their lane.
const BURST: usize = 10 * PARTITIONS;

/// Each scope's name, mode, kind of transaction (random if `None`), and whether it is `SERIALIZABLE`.
const SCOPES: [(&str, Mode, Option<Transactions>, bool); 6] = [
    ("claim-first", ClaimFirst, None, false),
    ("single-write", SingleWrite, Some(PerMessage), false),
    ("single-write-shared", SingleWrite, Some(Shared), false),
    ("single-write-batch", SingleWrite, Some(Batch), false),
    ("serializable-claim-first", ClaimFirst, None, true),
    ("serializable-single-write", SingleWrite, None, true),
];

pub(super) struct Scope {
    pub(super) name: &'static str,
    pub(super) mode: Mode,
    transactions: Option<Transactions>,
    is_serializable: bool,
    pub(super) topic: Topic,
    rival_topic: Topic,
}

/// The ledger rows of one scope.
#[derive(Debug, Serialize)]
pub(super) struct ScopeReport {
    /// Whether every ID has exactly one row, and the scope's mode was really used.
    pub(super) ok: bool,
    rows: usize,
    lost: usize,
    doubled: usize,
    single_writes: usize,
    serializable: usize,
    interrupted: usize,
}

impl Scope {
    pub(super) async fn create_all(brokers: &str) -> Result<Vec<Self>> {
        let mut scopes = Vec::new();
        for (name, mode, transactions, is_serializable) in SCOPES {
            let topic = Topic::create(brokers.to_owned(), name, PARTITIONS, &[]).await?;
            let rival_topic = Topic::create(brokers.to_owned(), name, RIVAL_PARTITIONS, &[]).await?;
            scopes.push(Self { name, mode, transactions, is_serializable, topic, rival_topic });
        }
        Ok(scopes)
    }

    /// Chooses this scope's consumer for a new process of the worker `instance`.
    pub(super) fn consumer(&self, instance: usize, random: &mut StdRng) -> Consumer {
        let Topic { brokers, name, .. } = if instance == RIVAL { &self.rival_topic } else { &self.topic };
        let mode = if instance == RIVAL && random.random() { ClaimFirst } else { self.mode };
        Consumer {
            source: Source::Kafka {
                brokers: brokers.clone(),
                topic: name.clone(),
                group: name.clone(),
                instance,
            },
            scope: self.name.to_owned(),
            mode,
            transactions: self.transactions.unwrap_or_else(|| match random.random_range(0..3) {
                0 => PerMessage,
                1 => Shared,
                _ => Batch,
            }),
            is_ordered: random.random(),
            is_serializable: self.is_serializable,
        }
    }

    /// Compares the ledger with the `produced` messages.
    pub(super) async fn report(&self, client: &Client, produced: usize) -> Result<ScopeReport> {
        let sql = "SELECT id, is_single_write, isolation = 'serializable', is_interrupted
            FROM ledger WHERE scope = $1";
        let rows = client.query(sql, &[&self.name]).await?;
        let found: HashSet<String> = rows.iter().map(|row| row.get(0)).collect();
        let ids: HashSet<_> = (0..produced).map(id_of).collect();
        let count = |column: usize| rows.iter().filter(|row: &&Row| row.get(column)).count();
        let [single_writes, serializable, interrupted] = [1, 2, 3].map(count);
        let has_used_its_mode = (single_writes > 0) == (self.mode != ClaimFirst)
            && serializable == if self.is_serializable { rows.len() } else { 0 };
        Ok(ScopeReport {
            ok: found == ids && rows.len() == ids.len() && has_used_its_mode,
            rows: rows.len(),
            lost: ids.difference(&found).count(),
            doubled: rows.len() - found.len(),
            single_writes,
            serializable,
            interrupted,
        })
    }
}

/// Sends the same messages to every scope, `per_second` in total.
pub(super) fn produce(scopes: &[Scope], brokers: &str, per_second: usize) -> Result<Producer> {
    let mut client = rdkafka::ClientConfig::new();
    client.set("bootstrap.servers", brokers).set("enable.idempotence", "true").set("message.timeout.ms", "0");
    let producer: ThreadedProducer<DefaultProducerContext> = client.create()?;
    let topics: Vec<_> =
        scopes.iter().map(|scope| (scope.topic.name.clone(), scope.rival_topic.name.clone())).collect();
    let period = Duration::from_millis((1_000 * BURST * scopes.len() / per_second.max(1)).try_into()?);
    Ok(Producer::start(move |pace| {
        while let Some(numbers) = pace.burst(BURST, period) {
            for (topic, rival_topic) in &topics {
                for number in numbers.clone() {
                    let partition = number % PARTITIONS;
                    send(&producer, topic, partition.try_into()?, number, "")?;
                    if partition < RIVAL_PARTITIONS {
                        send(&producer, rival_topic, partition.try_into()?, number, "")?;
                    }
                }
            }
        }
        producer.flush(WAIT_TIMEOUT)?;
        ensure!(producer.in_flight_count() == 0, "the producer still has messages in flight");
        Ok(())
    }))
}

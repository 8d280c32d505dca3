//! Measures one pass over the topic, and checks what it wrote.

use std::time::Duration;

use anyhow::{Result, ensure};
use einmal::InboxMode;
use einmal::worker::{DurableRetries, Lanes};
use einmal_bench::postgres::Server;
use einmal_bench::{kafka, micros_per_message, now, process, rate};
use rdkafka::ClientConfig;

use crate::cell::{Cell, Column, Row};
use crate::counters::{self, SingleWrites};
use crate::{hand_written, original, prototype, with_einmal};

/// The share of IDs that a single-write cell must write once. A stall gives a few messages ordinary claims by design.
const MIN_SINGLE_WRITE_PERCENT: f64 = 98.0;

/// The messages per second, and the costs per message. The worker's and the server's CPU times are in microseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    pub(crate) rate: f64,
    pub(crate) worker: f64,
    pub(crate) server: f64,
    pub(crate) allocations: Option<f64>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Measurement {
    pub(crate) usage: Usage,
    /// The size of the inbox's table and its indexes.
    pub(crate) bytes_per_id: f64,
    pub(crate) single_write_percent: Option<f64>,
}

/// The servers and settings that all cells share.
pub(crate) struct Run<'a> {
    pub(crate) server: &'a Server,
    pub(crate) brokers: &'a str,
    pub(crate) topic: &'a str,
    pub(crate) messages: u64,
    pub(crate) lanes: Lanes,
    pub(crate) retries: Option<DurableRetries>,
    pub(crate) single_writes: SingleWrites,
}

impl Run<'_> {
    /// Returns the settings for a new consumer group.
    pub(crate) fn consumer_config(&self) -> ClientConfig {
        kafka::consumer_config(self.brokers, self.topic)
    }

    /// Runs one cell on empty tables, and checks the rows that it wrote.
    pub(crate) async fn measure_cell(&self, Cell { row, column }: Cell) -> Result<Measurement> {
        let client = self.server.client().await?;
        let tables = "DROP SCHEMA IF EXISTS einmal CASCADE; DROP TABLE IF EXISTS public.booked, public.seen;
            CREATE TABLE public.booked (id text, payload bytea); CREATE TABLE public.seen (id text PRIMARY KEY)";
        client.batch_execute(tables).await?;
        // Create Einmal's tables before the checkpoint.
        self.server.store().await?;
        client.batch_execute("CHECKPOINT").await?;
        let usage = match (column, row) {
            (Column::ClaimFirst, _) => with_einmal::run(self, row, InboxMode::ClaimFirst).await,
            (Column::SingleWrite, Row::Deferred) => {
                with_einmal::run(self, row, InboxMode::DeferredFsync).await
            }
            (Column::SingleWrite, _) => with_einmal::run(self, row, InboxMode::SingleWrite).await,
            (Column::Prototype, _) => prototype::run(self, row).await,
            (Column::Hand, _) => hand_written::run(self, row).await,
        }?;

        let ids = i64::try_from((0..self.messages).filter(|number| original(*number) == *number).count())?;
        let table = if column == Column::Hand { "public.seen" } else { "einmal.records" };
        let sql = format!(
            r#"SELECT count(*), count(DISTINCT id COLLATE "C"), pg_total_relation_size('{table}') FROM public.booked"#
        );
        let totals = client.query_one(&sql, &[]).await?;
        let [rows, distinct, bytes] = [0, 1, 2].map(|index| totals.get::<_, i64>(index));
        ensure!(
            (rows, distinct) == (ids, ids),
            "it wrote {rows} rows with {distinct} IDs, but there are {ids} IDs"
        );
        let single_writes = self.single_writes.take();
        let single_write_percent =
            (column == Column::SingleWrite).then(|| 100.0 * single_writes as f64 / ids as f64);
        ensure!(
            single_write_percent.is_none_or(|percent| percent >= MIN_SINGLE_WRITE_PERCENT),
            "it fell back to ordinary claims: only {single_writes} of {ids} IDs took a single write"
        );
        Ok(Measurement { usage, bytes_per_id: bytes as f64 / ids as f64, single_write_percent })
    }

    /// Measures a running consumer. `progress` returns whether a message has arrived, and how many are settled.
    pub(crate) async fn measure(&self, progress: impl Fn() -> (bool, u64)) -> Result<Usage> {
        // Waits for `is_reached`, and returns the instant, the worker's and the server's CPU seconds, and the allocations.
        let until = async |is_reached: &dyn Fn((bool, u64)) -> bool| {
            let (mut last, mut since) = (progress(), now());
            while !is_reached(last) {
                tokio::time::sleep(Duration::from_millis(5)).await;
                if std::mem::replace(&mut last, progress()) != last {
                    since = now();
                }
                ensure!(
                    since.elapsed() < 2 * kafka::REQUEST_TIMEOUT,
                    "the consumer is stalled after {} messages",
                    last.1
                );
            }
            Ok((now(), process::cpu_seconds(), self.server.cpu_seconds()?, counters::allocations()))
        };
        let first = until(&|(has_begun, _)| has_begun).await?;
        let last = until(&|(_, settled)| settled >= self.messages).await?;
        let each = |seconds| micros_per_message(self.messages, seconds);
        let rate = rate(self.messages, (last.0 - first.0).as_secs_f64());
        let allocations =
            first.3.zip(last.3).map(|(first, last)| (last - first) as f64 / self.messages as f64);
        Ok(Usage { rate, worker: each(last.1 - first.1), server: each(last.2 - first.2), allocations })
    }
}

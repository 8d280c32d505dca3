//! One pass over a topic, which runs in a process of its own.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use einmal_bench::{kafka, micros_per_message, now, process, rate};
use rdkafka::ClientConfig;
use serde::{Deserialize, Serialize};
use sqlx::MySqlPool;

use crate::subject::{Program, Subject};
use crate::{consumer, counters, hand_sqlx, hand_written, with_einmal};

/// The line that the process prints at the start and at the end of its measurement. Its parent then reads the proxy's
/// counts. The proxy runs there, so that it does not add to the worker's CPU time.
pub(crate) const MARK: &str = "mark";

/// The messages per second, and the costs per message. The worker's and PostgreSQL's CPU times are in microseconds.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(crate) rate: f64,
    pub(crate) worker: f64,
    pub(crate) server: f64,
    pub(crate) allocations: Option<f64>,
    /// The most memory that the process has used, in KiB.
    pub(crate) peak_kib: Option<u64>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) subject: String,
    pub(crate) brokers: String,
    pub(crate) topic: String,
    /// The topic to which the README's first program sends.
    pub(crate) receipts: String,
    pub(crate) messages: u64,
    pub(crate) database: String,
    pub(crate) mysql: Option<String>,
    pub(crate) server_pid: u32,
    /// The directory for an embedded store.
    pub(crate) dir: PathBuf,
}

impl Run {
    pub(crate) async fn execute(&self) -> Result<Usage> {
        let subject = Subject::parse(&self.subject)?;
        match subject.program {
            Program::Bare => consumer::run_bare(self).await,
            Program::Hand => hand_written::run(self, subject).await,
            Program::HandSqlx => Box::pin(hand_sqlx::run(self, subject)).await,
            _ => with_einmal::run(self, subject).await,
        }
    }

    pub(crate) async fn mysql_pool(&self) -> Result<MySqlPool> {
        Ok(MySqlPool::connect(self.mysql.as_deref().context("MariaDB was not started")?).await?)
    }

    /// Returns the settings for a new consumer group.
    pub(crate) fn consumer_config(&self) -> ClientConfig {
        kafka::consumer_config(&self.brokers, &self.topic)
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
            println!("{MARK}");
            Ok((
                now(),
                process::family_cpu_seconds(std::process::id()),
                process::family_cpu_seconds(self.server_pid),
                counters::allocations(),
            ))
        };
        let first = until(&|(has_begun, _)| has_begun).await?;
        let last = until(&|(_, settled)| settled >= self.messages).await?;
        let each = |seconds| micros_per_message(self.messages, seconds);
        let rate = rate(self.messages, (last.0 - first.0).as_secs_f64());
        let allocations =
            first.3.zip(last.3).map(|(first, last)| (last - first) as f64 / self.messages as f64);
        let (worker, server) = (each(last.1 - first.1), each(last.2 - first.2));
        Ok(Usage { rate, worker, server, allocations, peak_kib: process::peak_kib() })
    }
}

//! Prepares the topic and the tables for a measurement, starts its process, and checks what it wrote.

use std::collections::hash_map::{Entry, HashMap};
use std::num::NonZeroU64;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use einmal_bench::kafka;
use einmal_bench::postgres::Server;
use einmal_services::Service;
use tokio::runtime::Runtime;

use crate::run::{Run, Usage};
use crate::subject::{Subject, Work};
use crate::{Args, PARTITIONS, payment};

const RESET: &str = "DROP SCHEMA IF EXISTS einmal CASCADE; DROP TABLE IF EXISTS public.booked, public.seen;
    CREATE TABLE public.booked (id text, cents int8); CREATE TABLE public.seen (id text PRIMARY KEY)";
const TOTALS: &str =
    r#"SELECT count(*), count(DISTINCT id COLLATE "C"), count(DISTINCT xmin::text) FROM public.booked"#;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Measurement {
    pub(crate) usage: Usage,
    pub(crate) rows_per_commit: Option<f64>,
}

pub(crate) struct Rig<'a> {
    args: &'a Args,
    brokers: String,
    server: Server,
    runtime: Runtime,
    /// The topic for each number of messages and of keys.
    topics: HashMap<(u64, Option<NonZeroU64>), String>,
}

impl<'a> Rig<'a> {
    pub(crate) fn start(args: &'a Args) -> Result<Self> {
        let brokers =
            Service::Kafka.address().context("no Kafka broker is set: run `cargo xtask bench service`")?;
        let (server, runtime) = (Server::start_with_sync_delay(&args.dir, args.sync_delay)?, Runtime::new()?);
        println!("{}", runtime.block_on(server.describe())?);
        Ok(Self { args, brokers, server, runtime, topics: HashMap::new() })
    }

    /// Measures the subject `name` with `program`, which is a build of this benchmark.
    pub(crate) fn measure(&mut self, program: &Path, name: &str) -> Result<Measurement> {
        let (subject, dir) = (Subject::parse(name)?, tempfile::tempdir_in(&self.args.dir)?);
        let messages = subject.messages(self.args.messages);
        let run = Run {
            subject: name.to_owned(),
            topic: self.topic(messages, subject.keys)?,
            brokers: self.brokers.clone(),
            messages,
            database: self.server.address(),
            server_pid: self.server.pid()?,
            dir: dir.path().join("store"),
        };
        let client = self.runtime.block_on(async {
            let client = self.server.client().await?;
            client.batch_execute(RESET).await?;
            // Create Einmal's tables before the checkpoint.
            self.server.store().await?;
            client.batch_execute("CHECKPOINT").await?;
            anyhow::Ok(client)
        })?;
        let mut command = Command::new(program);
        command.arg("--child").arg(serde_json::to_string(&run)?);
        let output = command.output().context(program.display().to_string())?;
        let logs = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{logs}the measured process ended with {}", output.status);
        let usage = serde_json::from_str(str::from_utf8(&output.stdout)?.lines().last().unwrap_or_default())?;

        let ids =
            if subject.work == Work::Nothing { 0 } else { i64::try_from(payment::distinct_ids(messages))? };
        let totals = self.runtime.block_on(client.query_one(TOTALS, &[]))?;
        let [rows, distinct, commits] = [0, 1, 2].map(|index| totals.get::<_, i64>(index));
        ensure!(
            (rows, distinct) == (ids, ids),
            "it wrote {rows} rows with {distinct} IDs, but there are {ids} IDs"
        );
        Ok(Measurement { usage, rows_per_commit: (rows > 0).then(|| rows as f64 / commits as f64) })
    }

    fn topic(&mut self, messages: u64, keys: Option<NonZeroU64>) -> Result<String> {
        let spec = kafka::TopicSpec { messages, partitions: PARTITIONS, compression: "none" };
        Ok(match self.topics.entry((messages, keys)) {
            Entry::Occupied(topic) => topic.get().clone(),
            Entry::Vacant(free) => free
                .insert(kafka::create_topic(&spec, &self.brokers, |number| payment::record(number, keys))?)
                .clone(),
        })
    }
}

impl Drop for Rig<'_> {
    fn drop(&mut self) {
        for topic in self.topics.values() {
            if let Err(error) = kafka::delete_topic(&self.brokers, topic) {
                eprintln!("{topic} was not deleted: {error}");
            }
        }
    }
}

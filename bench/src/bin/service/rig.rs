//! Prepares the topic and the tables for a measurement, starts its process, and checks what it wrote.

use std::collections::hash_map::{Entry, HashMap};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use einmal_bench::kafka;
use einmal_bench::network::Network;
use einmal_bench::postgres::Server;
use einmal_services::postgres::drop_schema_sql;
use einmal_services::{Service, mariadb, which};
use sqlx::{Connection, MySqlConnection};
use tokio::runtime::Runtime;

use crate::payment::Load;
use crate::run::{MARK, Run, Usage};
use crate::subject::{Subject, Work};
use crate::{Args, PARTITIONS};

const RESET: &str = "DROP TABLE IF EXISTS public.booked, public.seen;
    CREATE TABLE public.booked (id text, cents int8); CREATE TABLE public.seen (id text PRIMARY KEY)";
const TOTALS: &str =
    r#"SELECT count(*), count(DISTINCT id COLLATE "C"), count(DISTINCT xmin::text) FROM public.booked"#;
const RESET_MYSQL: &str = "DROP TABLE IF EXISTS booked, seen, einmal_step_results;
    CREATE TABLE booked (id varchar(64), cents bigint); CREATE TABLE seen (id varchar(64) PRIMARY KEY)";
/// MySQL does not show which transaction wrote a row.
const MYSQL_TOTALS: &str = "SELECT count(*), count(DISTINCT id), NULL FROM booked";

#[derive(Clone, Copy, Debug)]
pub(crate) struct Measurement {
    pub(crate) usage: Usage,
    pub(crate) traffic: Option<Traffic>,
    pub(crate) rows_per_commit: Option<f64>,
}

/// What the proxy counted: the round trips per message, and the connections that were open at the end.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Traffic {
    pub(crate) round_trips: f64,
    pub(crate) connections: f64,
}

pub(crate) struct Rig<'a> {
    args: &'a Args,
    brokers: String,
    server: Server,
    mariadb: Option<mariadb::Server>,
    network: Arc<Network>,
    /// The URLs of the two servers behind the proxy.
    database: String,
    mysql: Option<String>,
    runtime: Runtime,
    topics: HashMap<Load, String>,
}

impl<'a> Rig<'a> {
    pub(crate) fn start(args: &'a Args, needs_mysql: bool) -> Result<Self> {
        let brokers =
            Service::Kafka.address().context("no Kafka broker is set: run `cargo xtask bench service`")?;
        let (server, runtime) = (Server::start_with_sync_delay(&args.dir, args.sync_delay)?, Runtime::new()?);
        println!("{}", runtime.block_on(server.describe())?);
        let mariadb = needs_mysql.then(|| start_mariadb(&args.dir, &runtime)).transpose()?;
        let network = Network::new(Duration::from_micros(args.network_delay));
        let database = network.proxy(server.address())?;
        let mysql = mariadb.as_ref().map(|server| network.proxy(server.address())).transpose()?;
        Ok(Self { args, brokers, server, mariadb, network, database, mysql, runtime, topics: HashMap::new() })
    }

    /// Measures the subject `name` with `program`, which is a build of this benchmark.
    pub(crate) fn measure(&mut self, program: &Path, name: &str) -> Result<Measurement> {
        let (subject, dir) = (Subject::parse(name)?, tempfile::tempdir_in(&self.args.dir)?);
        let load = subject.load(subject.messages(self.args.messages));
        let run = Run {
            subject: name.to_owned(),
            topic: self.topic(load)?,
            receipts: self.topic(Load {
                messages: 1,
                keys: None,
                has_duplicates: false,
                has_types: false,
            })?,
            brokers: self.brokers.clone(),
            messages: load.messages,
            database: self.database.clone(),
            mysql: self.mysql.clone(),
            server_pid: self.server.pid()?,
            dir: dir.path().join("store"),
        };
        let (client, mysql) = self.runtime.block_on(async {
            let client = self.server.client().await?;
            client.batch_execute(&drop_schema_sql("einmal")).await?;
            client.batch_execute(RESET).await?;
            // Create Einmal's tables before the checkpoint.
            self.server.store().await?;
            client.batch_execute("CHECKPOINT").await?;
            let Some(server) = self.mariadb.as_ref().filter(|_| subject.work == Work::Step) else {
                return Ok((client, None));
            };
            let mut mysql = MySqlConnection::connect(&server.address()).await?;
            sqlx::raw_sql(RESET_MYSQL).execute(&mut mysql).await?;
            anyhow::Ok((client, Some(mysql)))
        })?;
        let (usage, traffic) = self.execute(program, &run)?;

        let writes_rows = !matches!(subject.work, Work::Nothing | Work::Ledger);
        let ids = if writes_rows { i64::try_from(load.handled_ids())? } else { 0 };
        let (rows, distinct, commits): (i64, i64, Option<i64>) = self.runtime.block_on(async {
            if let Some(mut mysql) = mysql {
                return Ok(sqlx::query_as(MYSQL_TOTALS).fetch_one(&mut mysql).await?);
            }
            let totals = client.query_one(TOTALS, &[]).await?;
            anyhow::Ok((totals.get(0), totals.get(1), totals.get(2)))
        })?;
        ensure!(
            (rows, distinct) == (ids, ids),
            "it wrote {rows} rows with {distinct} IDs, but there are {ids} IDs"
        );
        let rows_per_commit = commits.filter(|_| rows > 0).map(|commits| rows as f64 / commits as f64);
        Ok(Measurement { usage, traffic, rows_per_commit })
    }

    fn execute(&self, program: &Path, run: &Run) -> Result<(Usage, Option<Traffic>)> {
        let (mut command, logs) = (Command::new(program), tempfile::NamedTempFile::new()?);
        command.arg("--child").arg(serde_json::to_string(run)?).stdout(Stdio::piped()).stderr(logs.reopen()?);
        let mut child = command.spawn().context(program.display().to_string())?;
        let (mut counts, mut last_line) = (Vec::new(), String::new());
        for line in BufReader::new(child.stdout.take().context("the process has no output")?).lines() {
            last_line = line?;
            counts.extend(self.network.counts().filter(|_| last_line == MARK));
        }
        let (status, logs) = (child.wait()?, std::fs::read_to_string(logs.path())?);
        ensure!(status.success(), "{logs}the measured process ended with {status}");
        let traffic = counts.first().zip(counts.last()).map(|(&(first, _), &(last, connections))| Traffic {
            round_trips: (last - first) as f64 / run.messages as f64,
            connections: connections.into(),
        });
        Ok((serde_json::from_str(&last_line)?, traffic))
    }

    fn topic(&mut self, load: Load) -> Result<String> {
        let spec = kafka::TopicSpec { messages: load.messages, partitions: PARTITIONS, compression: "none" };
        Ok(match self.topics.entry(load) {
            Entry::Occupied(topic) => topic.get().clone(),
            Entry::Vacant(free) => {
                free.insert(kafka::create_topic(&spec, &self.brokers, |number| load.record(number))?).clone()
            }
        })
    }
}

fn start_mariadb(dir: &Path, runtime: &Runtime) -> Result<mariadb::Server> {
    let program = which("mariadbd").context("MariaDB is not installed: run `cargo xtask setup`")?;
    let server = mariadb::Server::start_in(&program, tempfile::tempdir_in(dir)?)?;
    let description: String = runtime.block_on(async {
        let sql =
            "SELECT concat(version(), ', innodb_flush_log_at_trx_commit ', @@innodb_flush_log_at_trx_commit)";
        sqlx::query_scalar(sql).fetch_one(&mut MySqlConnection::connect(&server.address()).await?).await
    })?;
    println!("MariaDB {description}");
    Ok(server)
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

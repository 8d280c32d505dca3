//! Starts, kills and stops test servers in child processes, and inspects their state.

use std::collections::HashMap;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use einmal_postgres::{PostgresConfig, migrate};
use einmal_services::postgres::drop_schema_sql;
use einmal_services::{Service, address_or_skip};
use einmal_tests::running::{POLL_INTERVAL, Progress, until};
use einmal_tests::shared_store::LEASE;
use einmal_tests::worker_files::lines;
use serde::{Deserialize, Serialize};

use super::client::Client;
use super::halt_points::Step;

/// The environment variable that makes a child process run as a server. It contains a `ServerConfig` as JSON.
pub(super) const CONFIG_VARIABLE: &str = "EINMAL_ACCEPTING_SERVER";

/// The kind and location of a server's store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum StoreLocation {
    Sled(PathBuf),
    Fjall(PathBuf),
    Postgres { address: String, schema: String },
}

impl StoreLocation {
    /// Prepares a new store. Returns `None`, and reports the test as skipped, if PostgreSQL is needed but
    /// unavailable.
    pub(super) async fn make(kind: &str, folder: &Path) -> Option<Self> {
        match kind {
            "sled" => return Some(Self::Sled(folder.join("store"))),
            "fjall" => return Some(Self::Fjall(folder.join("store"))),
            _ => assert_eq!(kind, "postgres"),
        }
        let address = address_or_skip(Service::Postgres, std::thread::current().name().unwrap_or("accept"))?;
        let schema = format!("accept_{:08x}", rand::random::<u32>());
        migrate(&PostgresConfig::builder(&address).schema(&schema).build().unwrap()).await.unwrap();
        let ledger = format!("CREATE TABLE {schema}.ledger (line text)");
        connect(&address).await.batch_execute(&ledger).await.unwrap();
        Some(Self::Postgres { address, schema })
    }

    /// Drops the PostgreSQL schema. A test that fails does not get here, and leaves its schema behind.
    pub(super) async fn remove(self) {
        let Self::Postgres { address, schema } = self else { return };
        connect(&address).await.batch_execute(&drop_schema_sql(&schema)).await.unwrap();
    }
}

pub(super) async fn connect(address: &str) -> tokio_postgres::Client {
    let (client, connection) = tokio_postgres::connect(address, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

/// How the server treats an interrupted attempt.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum OnInterruption {
    RunAgain,
    /// The operation ends as interrupted, and its handler does not run again.
    Park,
    /// The `recover` function reports that the effect has happened.
    Recover,
}

/// The settings that a test passes to its server process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ServerConfig {
    pub(super) location: StoreLocation,
    /// The directory for the files through which the server and the test signal each other.
    pub(super) folder: PathBuf,
    pub(super) halt_at: Option<(Step, String)>,
    /// The key whose phase the server prints at startup.
    pub(super) inspect_key: Option<String>,
    pub(super) on_interruption: OnInterruption,
    pub(super) lease: Duration,
    pub(super) handlers: usize,
    /// Whether the server runs accepted requests. If not, it only accepts them.
    pub(super) runs_worker: bool,
    /// Whether the start of a handler is synced to disk before the handler runs.
    pub(super) syncs_starts: bool,
}

impl ServerConfig {
    pub(super) fn new(location: StoreLocation, folder: &Path) -> Self {
        Self {
            location,
            folder: folder.to_owned(),
            halt_at: None,
            inspect_key: None,
            on_interruption: OnInterruption::RunAgain,
            lease: LEASE,
            handlers: 64,
            runs_worker: true,
            syncs_starts: true,
        }
    }

    /// Returns the path of the file that the server creates when it reaches its halt point.
    pub(super) fn halted_file(&self) -> PathBuf {
        self.folder.join(format!("halted-{}", self.halt_at.as_ref().map_or("", |(_, id)| id)))
    }

    /// Returns the path of the file that lets the paused handler of `id` continue.
    pub(super) fn resume_file(&self, id: &str) -> PathBuf {
        self.folder.join(format!("go-{id}"))
    }

    pub(super) fn resume(&self, id: &str) {
        std::fs::write(self.resume_file(id), "").unwrap();
    }

    /// Returns the key and the process ID of each handler run that has started.
    pub(super) fn runs(&self) -> Vec<(String, u32)> {
        let run =
            |line: &String| line.split_once(' ').and_then(|(id, pid)| Some((id.into(), pid.parse().ok()?)));
        lines(&self.folder.join("runs")).unwrap().iter().filter_map(run).collect()
    }

    pub(super) async fn start(&self) -> Server {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--ignored", "--exact", "accept::server::serves", "--nocapture"]);
        command
            .env(CONFIG_VARIABLE, serde_json::to_string(self).unwrap())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let wait_for_address = move || {
            let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines().map_while(Result::ok);
            let line = lines.find_map(|line| Some(line.strip_prefix("listening at ")?.to_owned()));
            let (address, initial_phase) = line
                .as_deref()
                .and_then(|line| line.split_once(' '))
                .expect("the server did not print its address");
            Server { address: address.parse().unwrap(), initial_phase: initial_phase.to_owned(), child }
        };
        tokio::task::spawn_blocking(wait_for_address).await.unwrap()
    }
}

/// A server process, which is killed on drop.
pub(super) struct Server {
    pub(super) child: Child,
    pub(super) address: SocketAddr,
    /// The phase that `ServerConfig::inspect_key` had when the server started.
    pub(super) initial_phase: String,
}

impl Server {
    pub(super) fn client(&self) -> Client {
        Client::new(self.address)
    }

    pub(super) fn kill(mut self) {
        self.child.kill().unwrap();
        assert_eq!(self.child.wait().unwrap().signal(), Some(9), "the server exited before it was killed");
    }

    /// Shuts the server down gracefully by closing its standard input.
    pub(super) async fn stop(mut self) {
        drop(self.child.stdin.take());
        until("the server to exit", || Ok(self.child.try_wait()?.is_some())).await.unwrap();
        assert!(self.child.wait().unwrap().success());
    }

    pub(super) async fn read(&self, path: &str) -> String {
        let response = self.client().get(path).await;
        assert_eq!(response.status, 200, "{path}: {response:?}");
        response.body
    }

    /// Waits until the queue is empty, without polling any single operation.
    pub(super) async fn wait_until_queue_is_empty(&self) {
        let mut progress = Progress::new("queued requests", 0);
        while !progress.has_reached_target(self.read("/waiting").await.parse().unwrap()).unwrap() {
            tokio::time::sleep(2 * POLL_INTERVAL).await;
        }
    }

    /// Returns the rows of the inbox table by key, and asserts that no key has two rows.
    pub(super) async fn rows(&self) -> HashMap<String, String> {
        let mut rows = HashMap::new();
        for row in self.read("/rows").await.lines() {
            let other = rows.insert(row.split('|').next().unwrap().to_owned(), row.to_owned());
            assert_eq!(other, None, "{row} is the second row of its key");
        }
        rows
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

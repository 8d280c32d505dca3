//! A test deployment: a store on any backend, and workers that run as child processes, so that tests can kill them.

mod worker;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use einmal_services::postgres::Cluster;
use einmal_services::redis::{Flavour, Server};
use einmal_services::wait;
use tempfile::TempDir;

pub(crate) const SCOPE: &str = "orders";
pub(crate) const TIMEOUT: Duration = Duration::from_secs(240);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreKind {
    Sled,
    Fjall,
    Postgres,
    Redis,
}

/// A store, its server if it needs one, and the worker processes that use it.
pub(crate) struct Deployment {
    pub(crate) kind: StoreKind,
    /// The value for `--store`.
    pub(crate) address: String,
    workers: Vec<Child>,
    postgres: Option<Cluster>,
    redis: Option<Server>,
    folder: TempDir,
}

/// Blocks until `condition` holds. The timeout is far longer than any passing test needs.
#[track_caller]
pub(crate) fn until(description: &str, condition: impl FnMut() -> bool) {
    wait::until_blocking(description, TIMEOUT, condition);
}

/// Returns the number of dead letters for the tests that redrive many of them.
pub(crate) fn dead_letter_count() -> usize {
    std::env::var("EINMAL_TEST_DEAD_LETTERS").map_or(1_000, |count| count.parse().unwrap())
}

/// Returns the ID of message `number`.
pub(crate) fn id(number: usize) -> String {
    format!("order-{number}")
}

impl Deployment {
    /// Creates a deployment with an empty store. Returns `None`, which skips the test, if the server is not
    /// installed.
    pub(crate) fn new(kind: StoreKind) -> Option<Self> {
        worker::run_if_child_process();
        let folder = tempfile::tempdir().unwrap();
        let address = folder.path().join("store").to_str().unwrap().to_owned();
        let mut deployment = Self { kind, address, workers: Vec::new(), postgres: None, redis: None, folder };
        match kind {
            StoreKind::Sled | StoreKind::Fjall => {}
            StoreKind::Postgres => {
                let Some(server) = Cluster::make(deployment.folder.path()).unwrap() else {
                    einmal_services::skip("operating", "postgres", ": install postgresql");
                    return None;
                };
                server.start(&[]).unwrap();
                (deployment.address, deployment.postgres) = (server.address(), Some(server));
            }
            StoreKind::Redis => {
                let mut server =
                    Server::new(&Flavour::ALL[0].program_or_skip()?, deployment.folder.path(), &[]).unwrap();
                server.start().unwrap();
                (deployment.address, deployment.redis) = (server.address(), Some(server));
            }
        }
        Some(deployment)
    }

    /// Dead-letters `count` messages, and then completes half of them by forcing and redelivering them. Call this
    /// before any worker starts.
    pub(crate) fn create_dead_letters(&self, count: usize) {
        assert!(self.command(&format!("fail {count}")).status().unwrap().success());
    }

    /// Starts a worker whose bug is fixed. It also receives a steady stream of new messages, as if from a broker.
    pub(crate) fn start_worker(&mut self) {
        let mut worker = self.command("work").spawn().unwrap();
        let ready = self.folder.path().join(format!("ready-{}", worker.id()));
        until("the worker to be ready", || {
            assert!(worker.try_wait().unwrap().is_none(), "the worker exited during start-up");
            ready.exists()
        });
        self.workers.push(worker);
    }

    pub(crate) fn kill_workers(&mut self) {
        for mut worker in self.workers.drain(..) {
            worker.kill().unwrap();
            worker.wait().unwrap();
        }
    }

    /// Kills the store's server, if it has one, and restarts it.
    pub(crate) fn crash_server(&mut self) {
        if let Some(server) = &self.postgres {
            server.kill().unwrap();
            server.start(&[]).unwrap();
        }
        if let Some(server) = &mut self.redis {
            server.kill();
            server.start().unwrap();
        }
    }

    /// Returns an `einmal` command for this store.
    pub(crate) fn einmal(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_einmal"));
        command.args(["--store", &self.address]).args(arguments).stdin(Stdio::null());
        command
    }

    /// Returns how often the fixed handler has started on a message that had been dead-lettered.
    pub(crate) fn runs(&self) -> usize {
        std::fs::read_to_string(self.path("runs")).unwrap_or_default().lines().count()
    }

    /// Kills the workers, and asserts that each of `count` messages had its effect exactly once, subject to the
    /// exceptions below.
    ///
    /// A message may run again only after an interrupted attempt, and the handler must be told so. On PostgreSQL, a
    /// server crash can lose that information. On Redis, the effects are not checked, because there is no transaction
    /// for them.
    pub(crate) fn assert_each_once(&mut self, count: usize) {
        self.kill_workers();
        let (runs, mut ids) = (std::fs::read_to_string(self.path("runs")).unwrap(), BTreeSet::new());
        for (id, was_interrupted) in runs.lines().map(|line| line.split_once(' ').unwrap()) {
            let is_rerun = !ids.insert(id.to_owned());
            // A PostgreSQL crash can lose the record that an attempt started, together with the attempt's effect.
            let is_explained = was_interrupted == "true" || self.kind == StoreKind::Postgres;
            assert!(
                !is_rerun || is_explained,
                "{id} ran again although its previous attempt was not interrupted"
            );
        }
        let mut all: Vec<_> = (0..count).map(id).collect();
        all.sort();
        assert!(ids.iter().eq(&all), "{} of {count} messages ran", ids.len());
        if self.kind != StoreKind::Redis {
            assert!(self.command("effects").status().unwrap().success());
            let effects = std::fs::read_to_string(self.path("effects")).unwrap();
            let mut effects: Vec<_> = effects.lines().collect();
            effects.sort_unstable();
            assert!(effects == all, "{} effects for {count} messages", effects.len());
        }
        eprintln!(
            "{:?}: {count} messages, {} attempts interrupted by a kill",
            self.kind,
            runs.lines().count() - count
        );
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Returns a command that runs this test binary as a child process that performs `task`. The child runs one test,
    /// whose call of `Deployment::new` performs the task and exits. Any test that starts with that call would do.
    fn command(&self, task: &str) -> Command {
        let mut command = Command::new(std::env::current_exe().unwrap());
        let folder = self.folder.path().display();
        command
            .args(["--exact", "redrive_with_crashes::redrive_survives_crashes_on_sled", "--nocapture"])
            .stdout(Stdio::null());
        command.env(worker::TASK_VARIABLE, format!("{:?}\n{}\n{folder}\n{task}", self.kind, self.address));
        command
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        self.kill_workers();
    }
}

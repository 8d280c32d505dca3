//! A store with dead letters, and workers on it that are processes and can be killed.

mod worker;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use einmal_services::postgres::Cluster;
use einmal_services::redis::{Flavour, Server};
use tempfile::TempDir;

pub(crate) const SCOPE: &str = "orders";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Sled,
    Fjall,
    Postgres,
    Redis,
}

pub(crate) struct Deployment {
    pub(crate) kind: Kind,
    /// For `--store`.
    pub(crate) address: String,
    workers: Vec<Child>,
    postgres: Option<Cluster>,
    redis: Option<Server>,
    folder: TempDir,
}

/// Waits for a condition. No test is as slow as its limit.
pub(crate) fn until(description: &str, mut condition: impl FnMut() -> bool) {
    let started_at = Instant::now();
    while !condition() {
        assert!(started_at.elapsed() < Duration::from_secs(240), "it never came to this: {description}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// How many letters the large tests have.
pub(crate) fn dead_letter_count() -> usize {
    std::env::var("EINMAL_TEST_LETTERS").map_or(1_000, |count| count.parse().unwrap())
}

/// The id of the letter `number`. The even ones are done meanwhile.
pub(crate) fn id(number: usize) -> String {
    format!("order-{number}")
}

impl Deployment {
    /// With an empty store. `None`, and the test is skipped, where its server is not installed.
    pub(crate) fn new(kind: Kind) -> Option<Self> {
        worker::run_if_child_process();
        let folder = tempfile::tempdir().unwrap();
        let address = folder.path().join("store").to_str().unwrap().to_owned();
        let mut deployment = Self { kind, address, workers: Vec::new(), postgres: None, redis: None, folder };
        match kind {
            Kind::Sled | Kind::Fjall => {}
            Kind::Postgres => {
                let Some(server) = Cluster::make(deployment.folder.path()).unwrap() else {
                    einmal_services::skip("operating", "PostgreSQL's programs", "install postgresql");
                    return None;
                };
                server.start(&[]).unwrap();
                (deployment.address, deployment.postgres) = (server.address(), Some(server));
            }
            Kind::Redis => {
                let mut server =
                    Server::new(&Flavour::ALL[0].program_or_skip()?, deployment.folder.path(), &[]).unwrap();
                server.start().unwrap();
                (deployment.address, deployment.redis) = (server.address(), Some(server));
            }
        }
        Some(deployment)
    }

    /// Has `count` messages fail for good, and then half of them done in another way. Before any worker starts.
    pub(crate) fn create_dead_letters(&self, count: usize) {
        assert!(self.command(&format!("fail {count}")).status().unwrap().success());
    }

    /// One whose bug is fixed, and which has a broker's messages to work on too.
    pub(crate) fn start_worker(&mut self) {
        let mut worker = self.command("work").spawn().unwrap();
        let ready = self.folder.path().join(format!("ready-{}", worker.id()));
        until("the worker is ready", || {
            assert!(worker.try_wait().unwrap().is_none(), "the worker has ended");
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

    /// Kills the store's server, if it has one, and starts it again.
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

    /// The program, on this store.
    pub(crate) fn einmal(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_einmal"));
        command.args(["--store", &self.address]).args(arguments).stdin(Stdio::null());
        command
    }

    /// How often the fixed handler has begun with one of the letters' ids.
    pub(crate) fn runs(&self) -> usize {
        std::fs::read_to_string(self.path("runs")).unwrap_or_default().lines().count()
    }

    /// Each of `count` messages has had its effect once. It ends the workers.
    ///
    /// Redis has no transaction for an effect. There, as everywhere, a second run is only of one that was cut off, and is told so.
    pub(crate) fn assert_each_once(&mut self, count: usize) {
        self.kill_workers();
        let (runs, mut ids) = (std::fs::read_to_string(self.path("runs")).unwrap(), BTreeSet::new());
        for (id, was_interrupted) in runs.lines().map(|line| line.split_once(' ').unwrap()) {
            let is_rerun = !ids.insert(id.to_owned());
            // A crash of PostgreSQL can forget a start, together with its effect.
            let is_explained = was_interrupted == "true" || self.kind == Kind::Postgres;
            assert!(!is_rerun || is_explained, "{id} ran again after a run that had ended");
        }
        let mut all: Vec<_> = (0..count).map(id).collect();
        all.sort();
        assert!(ids.iter().eq(&all), "{} of {count} have run", ids.len());
        if self.kind != Kind::Redis {
            assert!(self.command("effects").status().unwrap().success());
            let effects = std::fs::read_to_string(self.path("effects")).unwrap();
            let mut effects: Vec<_> = effects.lines().collect();
            effects.sort_unstable();
            assert!(effects == all, "{} effects of {count} messages", effects.len());
        }
        eprintln!(
            "{:?}: {count} messages, {} runs that a kill cut off",
            self.kind,
            runs.lines().count() - count
        );
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// This program once more. Any test that begins with a scene would do.
    fn command(&self, task: &str) -> Command {
        let mut command = Command::new(std::env::current_exe().unwrap());
        let folder = self.folder.path().display();
        command.args(["--exact", "redrive_with_crashes::redrive_survives_crashes_on_sled", "--nocapture"]).stdout(Stdio::null());
        command.env(worker::TASK, format!("{:?}\n{}\n{folder}\n{task}", self.kind, self.address));
        command
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        self.kill_workers();
    }
}

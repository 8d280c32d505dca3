//! The harness of the kill tests. It starts and kills `kill-worker` processes, and compares their logs with their
//! store.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use einmal::claim::Record;
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine};
use einmal::store::{fjall::Fjall, sled::Sled};
use einmal::{DedupKey, DedupStore, MessageId, Scope};
use einmal_services::wait::Wait;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::kill_points::KillPoint;
use crate::log_broker::id_of;
use crate::running::{POLL_INTERVAL, Progress, WAIT_TIMEOUT};
use crate::worker_files::{Start, Tail, WorkerDir, lines, started_by};

const SIGKILL: i32 = 9;

/// The scope of a worker's keys.
pub const SCOPE: &str = "kill";

/// A series of worker processes that use the same directory, one after another.
#[derive(Debug)]
pub struct KillTest {
    /// The directory with the workers' store and logs.
    pub dir: WorkerDir,
    program: &'static str,
    /// The store's name: `sled` or `fjall`.
    store: &'static str,
    source: String,
    messages: usize,
    lanes: &'static str,
    effect: &'static str,
    _directory: tempfile::TempDir,
}

impl KillTest {
    /// Prepares a test in which `program` consumes `messages` messages from `source`. The store is sled by default.
    ///
    /// # Errors
    /// If the temporary directory can't be created.
    pub fn new(
        program: &'static str,
        source: String,
        messages: usize,
        lanes: &'static str,
        effect: &'static str,
    ) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let dir = WorkerDir(directory.path().to_owned());
        Ok(Self { dir, program, store: "sled", source, messages, lanes, effect, _directory: directory })
    }

    /// Selects the store: `sled` or `fjall`.
    #[must_use]
    pub const fn on(mut self, store: &'static str) -> Self {
        self.store = store;
        self
    }

    /// Starts a worker. With `kill`, the worker kills itself when it reaches the point for the nth time.
    ///
    /// # Errors
    /// If the process can't be started.
    pub fn spawn(&self, kill: Option<(KillPoint, usize)>) -> Result<Child> {
        self.spawn_with_log(kill, None)
    }

    /// Starts a worker like [`spawn`](Self::spawn). `log` gives a `RUST_LOG` filter and the file for the worker's
    /// stderr.
    ///
    /// # Errors
    /// If the process can't be started.
    pub fn spawn_with_log(
        &self,
        kill: Option<(KillPoint, usize)>,
        log: Option<(&str, File)>,
    ) -> Result<Child> {
        let mut command = Command::new(self.program);
        command
            .args(["--store", self.store])
            .arg(&self.dir.0)
            .arg(&self.source)
            .args([self.lanes, self.effect]);
        if let Some((point, nth)) = kill {
            command.args([format!("{point:?}"), nth.to_string()]);
        }
        if let Some((levels, file)) = log {
            command.env("RUST_LOG", levels).stderr(file);
        }
        Ok(command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?)
    }

    /// Returns the number of rows that the handler wrote for each message ID. No worker may be running.
    ///
    /// # Errors
    /// If the store can't be read.
    pub fn rows(&self) -> Result<HashMap<String, usize>> {
        match self.store {
            "fjall" => rows::<Fjall>(&self.dir.store()),
            _ => rows::<Sled>(&self.dir.store()),
        }
    }

    /// Returns the number of distinct IDs among the first `messages` messages.
    #[must_use]
    pub fn distinct(messages: usize) -> usize {
        (0..messages).map(id_of).collect::<HashSet<_>>().len()
    }

    /// Returns the IDs of the produced messages.
    #[must_use]
    pub fn ids(&self) -> HashSet<String> {
        (0..self.messages).map(id_of).collect()
    }

    /// Returns the store's record for each message ID. No worker may be running.
    ///
    /// # Errors
    /// If the store can't be read, or a record is missing.
    pub async fn records(&self) -> Result<HashMap<String, Record>> {
        match self.store {
            "fjall" => self.records_in::<Fjall>().await,
            _ => self.records_in::<Sled>().await,
        }
    }

    async fn records_in<E: Engine>(&self) -> Result<HashMap<String, Record>> {
        let store = EmbeddedStore::<E>::open(EmbeddedConfig::new(self.dir.store())?).await?;
        let mut records = HashMap::new();
        for id in self.ids() {
            let key = DedupKey::new(Scope::new(SCOPE)?, MessageId::new(id.clone())?);
            let record = store.get(&key).await?.with_context(|| format!("{id} has no record"))?;
            records.insert(id, record);
        }
        store.close().await?;
        Ok(records)
    }

    /// Starts a worker, and waits until it has started more than `more` handlers.
    ///
    /// # Errors
    /// If the worker can't be started, or exits too early.
    pub fn spawn_to_work(&self, more: usize) -> Result<Child> {
        let mut starts = Tail::from_end(self.dir.starts())?;
        let mut child = self.spawn(None)?;
        wait_until(&mut child, "the first handlers", || Ok(starts.count()? > more))?;
        Ok(child)
    }

    /// Starts a worker, and kills it within 60 ms of its first handler start. Returns the number of handlers that
    /// were interrupted before their effect.
    ///
    /// # Errors
    /// If the worker exits too early, or the [checks after the kill](KillTest::after) fail.
    pub fn kill_at_random(&self, random: &mut StdRng) -> Result<usize> {
        let mut child = self.spawn_to_work(0)?;
        std::thread::sleep(Duration::from_micros(random.random_range(0..60_000)));
        child.kill()?;
        let ended = child.wait()?;
        ensure!(ended.signal() == Some(SIGKILL), "the worker exited before the kill: {ended}");
        self.after(child.id())
    }

    /// Waits until all messages are settled.
    ///
    /// # Errors
    /// If the worker exits, or stops making progress.
    pub fn until_settled(&self, child: &mut Child) -> Result<()> {
        let (mut tail, mut settled) = (Tail::new(self.dir.settled()), HashSet::new());
        wait_for_all(child, "settled", self.messages, || {
            settled
                .extend(tail.read_new()?.iter().filter_map(|line| Some(line.split_once(' ')?.0.to_owned())));
            Ok(settled.len())
        })
    }

    /// Checks the state after the worker `pid` was killed: every settled message has a row, and no message ran again
    /// after an earlier process had settled it. Returns the number of interrupted handlers, which started but left no
    /// row.
    ///
    /// # Errors
    /// If a check fails.
    pub fn after(&self, pid: u32) -> Result<usize> {
        let (rows, starts) = (self.rows()?, self.dir.read_starts()?);
        self.check_settled_have_rows(&rows)?;
        self.check_no_restart_after_settle(&starts)?;
        Ok(started_by(&starts, pid).into_iter().filter(|id| !rows.contains_key(*id)).count())
    }

    /// Checks that every settled message has an entry in `rows`.
    ///
    /// # Errors
    /// If the check fails.
    pub fn check_settled_have_rows(&self, rows: &HashMap<String, usize>) -> Result<()> {
        let settled = self.dir.read_settled()?;
        let without = settled.keys().filter(|number| !rows.contains_key(&id_of(**number))).count();
        ensure!(without == 0, "{without} messages were settled without an outcome");
        Ok(())
    }

    /// Checks that no process started a message that an earlier process had settled.
    ///
    /// # Errors
    /// If the check fails.
    pub fn no_settled_message_ran_again(&self) -> Result<()> {
        self.check_no_restart_after_settle(&self.dir.read_starts()?)
    }

    fn check_no_restart_after_settle(&self, starts: &[Start]) -> Result<()> {
        // Find the process that first settled each ID.
        let mut settled: HashMap<String, u32> = HashMap::new();
        for line in lines(&self.dir.settled())? {
            let (number, pid) = line.split_once(' ').context("incomplete log line")?;
            settled.entry(id_of(number.parse()?)).or_insert(pid.parse()?);
        }
        let mut order: Vec<u32> = Vec::new();
        for start in starts {
            if !order.contains(&start.pid) {
                order.push(start.pid);
            }
        }
        let start_order = |pid: u32| order.iter().position(|other| *other == pid);
        for start in starts {
            let Some(settled_by) = settled.get(&start.id) else { continue };
            let ran_again =
                start_order(*settled_by).is_some() && start_order(start.pid) > start_order(*settled_by);
            ensure!(!ran_again, "{} was settled by {settled_by} and run again by {}", start.id, start.pid);
        }
        Ok(())
    }

    /// Checks that every ID has exactly one row, every delivery is settled, and exactly `interrupted` runs were
    /// repeated.
    ///
    /// # Errors
    /// If a check fails.
    pub fn all_done_once(&self, interrupted: usize) -> Result<()> {
        self.all_done_once_except(&[], interrupted)
    }

    /// Checks the same as [`all_done_once`](Self::all_done_once), except that the IDs in `dead_lettered` must have no
    /// row.
    ///
    /// # Errors
    /// If a check fails.
    pub fn all_done_once_except(&self, dead_lettered: &[&str], interrupted: usize) -> Result<()> {
        let rows = self.rows()?;
        let mut ids = self.ids();
        ids.retain(|id| !dead_lettered.contains(&id.as_str()));
        ensure!(
            rows.keys().cloned().collect::<HashSet<_>>() == ids,
            "some IDs have no row, or a row has an unexpected ID"
        );
        ensure!(rows.values().all(|count| *count == 1), "some IDs have more than one row");
        let settled = self.dir.read_settled()?.len();
        ensure!(settled == self.messages, "{settled} of {} were settled", self.messages);
        let starts = self.dir.read_starts()?;
        let claims: HashSet<(&str, u64)> = starts.iter().map(|s| (s.id.as_str(), s.fence)).collect();
        let expected_runs = ids.len() + interrupted;
        let runs = claims.len();
        ensure!(
            runs == expected_runs,
            "{runs} runs, but the kills explain {expected_runs}: {:?}",
            repeated(&starts)
        );
        self.check_no_restart_after_settle(&starts)
    }
}

/// Returns the IDs that ran more than once, with the process ID and the fencing token of each run.
fn repeated(starts: &[Start]) -> BTreeMap<&str, Vec<(u32, u64)>> {
    let mut runs = BTreeMap::<_, Vec<_>>::new();
    for Start { id, pid, fence } in starts {
        runs.entry(id.as_str()).or_default().push((*pid, *fence));
    }
    runs.retain(|_, runs| runs.len() > 1);
    runs
}

/// Blocks while `condition` returns `false`, and checks that the worker stays alive. Kills the worker if the wait
/// fails.
///
/// # Errors
/// If the worker exits, the wait times out, or `condition` returns an error.
pub fn wait_until(
    child: &mut Child,
    description: &str,
    mut condition: impl FnMut() -> Result<bool>,
) -> Result<()> {
    let result = wait(description, || {
        Ok(condition()? || {
            ensure!(child.try_wait()?.is_none(), "the worker exited while the test waited for {description}");
            false
        })
    });
    if result.is_err() {
        child.kill()?;
    }
    result
}

/// Blocks until `count` returns `all`. It keeps waiting for as long as the count changes.
///
/// # Errors
/// If the worker exits, the count stalls, or `count` returns an error.
pub fn wait_for_all(
    child: &mut Child,
    description: &str,
    all: usize,
    mut count: impl FnMut() -> Result<usize>,
) -> Result<()> {
    let mut progress = Progress::new(description, all);
    while !progress.has_reached_target(count()?)? {
        ensure!(child.try_wait()?.is_none(), "the worker exited before all messages were {description}");
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Blocks until `condition` returns `true`. It polls every 2 ms, because the caller's next step is often a precisely
/// timed kill.
///
/// # Errors
/// If the wait times out, or `condition` returns an error.
pub fn wait(description: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    let mut wait = Wait::new(description, WAIT_TIMEOUT).every(Duration::from_millis(2));
    while !condition()? {
        wait.block()?;
    }
    Ok(())
}

fn rows<E: Engine>(store: &Path) -> Result<HashMap<String, usize>> {
    let store = EmbeddedStore::<E>::open_blocking(EmbeddedConfig::new(store)?)?;
    let view = store.view("ledger")?;
    let mut rows = HashMap::new();
    let mut after = None;
    loop {
        let page = view.scan(after.as_deref(), 10_000)?;
        let Some((last, _)) = page.last() else { break };
        after = Some(last.clone());
        for (_, id) in page {
            *rows.entry(String::from_utf8(id.to_vec())?).or_default() += 1;
        }
    }
    // Dropping the store would close it in the background. On a busy disk, that takes longer than the next worker
    // waits for the lock.
    let closed = std::thread::spawn(move || einmal_testkit::conformance::block_on(store.close())).join();
    closed.ok().context("the store panicked while it was closed")??;
    Ok(rows)
}

//! A worker process, and what is known of it from outside.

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
use einmal::{Clock, DedupKey, DedupStore, MessageId, Scope, SystemClock};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::log_broker::id_of;
use crate::points::Point;
use crate::running::{LOOK, PATIENCE, Progress};
use crate::witness::{Place, Start, Tail, lines, started_by};

const SIGKILL: i32 = 9;

/// The scope of a worker's keys.
pub const SCOPE: &str = "kill";

/// Runs of one worker program in one place.
#[derive(Debug)]
pub struct Trial {
    /// Where the workers leave their traces.
    pub place: Place,
    program: &'static str,
    /// `sled` or `fjall`.
    store: &'static str,
    source: String,
    messages: usize,
    lanes: &'static str,
    effect: &'static str,
    _directory: tempfile::TempDir,
}

impl Trial {
    /// Of `program`, which is given `source`, a source of `messages`. It works on sled.
    ///
    /// # Errors
    /// When there is no temporary directory.
    pub fn new(
        program: &'static str,
        source: String,
        messages: usize,
        lanes: &'static str,
        effect: &'static str,
    ) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let place = Place(directory.path().to_owned());
        Ok(Self { place, program, store: "sled", source, messages, lanes, effect, _directory: directory })
    }

    /// On `store`: `sled` or `fjall`.
    #[must_use]
    pub const fn on(mut self, store: &'static str) -> Self {
        self.store = store;
        self
    }

    /// Starts a worker, which kills itself at the n-th passing of a point.
    ///
    /// # Errors
    /// When it can't be started.
    pub fn spawn(&self, kill: Option<(Point, usize)>) -> Result<Child> {
        self.spawn_telling(kill, None)
    }

    /// The same with a log of these levels, in a file.
    ///
    /// # Errors
    /// When it can't be started.
    pub fn spawn_telling(&self, kill: Option<(Point, usize)>, log: Option<(&str, File)>) -> Result<Child> {
        let mut command = Command::new(self.program);
        command
            .args(["--store", self.store])
            .arg(&self.place.0)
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

    /// The rows of the ledger, by id. No worker may be running.
    ///
    /// # Errors
    /// When the store can't be read.
    pub fn rows(&self) -> Result<HashMap<String, usize>> {
        match self.store {
            "fjall" => rows::<Fjall>(&self.place.store()),
            _ => rows::<Sled>(&self.place.store()),
        }
    }

    /// How many ids this many messages have.
    #[must_use]
    pub fn distinct(messages: usize) -> usize {
        (0..messages).map(id_of).collect::<HashSet<_>>().len()
    }

    /// The ids that were produced.
    #[must_use]
    pub fn ids(&self) -> HashSet<String> {
        (0..self.messages).map(id_of).collect()
    }

    /// The record of each id. No worker may be running.
    ///
    /// # Errors
    /// When the store can't be read, or has none of one of them.
    pub async fn records(&self) -> Result<HashMap<String, Record>> {
        match self.store {
            "fjall" => self.records_in::<Fjall>().await,
            _ => self.records_in::<Sled>().await,
        }
    }

    async fn records_in<E: Engine>(&self) -> Result<HashMap<String, Record>> {
        let store = EmbeddedStore::<E>::open(EmbeddedConfig::new(self.place.store())?).await?;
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
    /// When it can't be started, or ends before.
    pub fn spawn_to_work(&self, more: usize) -> Result<Child> {
        let mut starts = Tail::from_end(self.place.starts())?;
        let mut child = self.spawn(None)?;
        wait_while(&mut child, "work", || Ok(starts.count()? > more))?;
        Ok(child)
    }

    /// Starts a worker, and kills it at any moment of its first 60 ms at work. How many handlers that cut off before
    /// their effect.
    ///
    /// # Errors
    /// When it ends before, or [what it left](Trial::after) is not as it must be.
    pub fn kill_at_random(&self, random: &mut StdRng) -> Result<usize> {
        let mut child = self.spawn_to_work(0)?;
        std::thread::sleep(Duration::from_micros(random.random_range(0..60_000)));
        child.kill()?;
        let ended = child.wait()?;
        ensure!(ended.signal() == Some(SIGKILL), "it was not killed: {ended}");
        self.after(child.id())
    }

    /// Waits until a worker has settled all that there is.
    ///
    /// # Errors
    /// When it ends before, or settles nothing more.
    pub fn until_settled(&self, child: &mut Child) -> Result<()> {
        let (mut tail, mut settled) = (Tail::of(self.place.settled()), HashSet::new());
        wait_for_all(child, "settled", self.messages, || {
            settled.extend(tail.more()?.iter().filter_map(|line| Some(line.split_once(' ')?.0.to_owned())));
            Ok(settled.len())
        })
    }

    /// Looks at what a worker left that has died: whatever was settled has its row, and nothing ran again that an
    /// earlier process had settled. How many handlers its death cut off: it had started them, and they left no row.
    ///
    /// # Errors
    /// When it is not so.
    pub fn after(&self, pid: u32) -> Result<usize> {
        let (rows, starts) = (self.rows()?, self.place.read_starts()?);
        self.settled_have(&rows)?;
        self.no_settled_message_is_in(&starts)?;
        Ok(started_by(&starts, pid).into_iter().filter(|id| !rows.contains_key(*id)).count())
    }

    /// Fails if something is settled that has none of these rows.
    ///
    /// # Errors
    /// See above.
    pub fn settled_have(&self, rows: &HashMap<String, usize>) -> Result<()> {
        let settled = self.place.read_settled()?;
        let without = settled.keys().filter(|number| !rows.contains_key(&id_of(**number))).count();
        ensure!(without == 0, "{without} messages were settled without an outcome");
        Ok(())
    }

    /// Fails if a message was started by a process after an earlier one had settled it.
    ///
    /// # Errors
    /// See above.
    pub fn no_settled_message_ran_again(&self) -> Result<()> {
        self.no_settled_message_is_in(&self.place.read_starts()?)
    }

    fn no_settled_message_is_in(&self, starts: &[Start]) -> Result<()> {
        // The first settle of each id, in the order of the file.
        let mut settled: HashMap<String, u32> = HashMap::new();
        for line in lines(&self.place.settled())? {
            let (number, pid) = line.split_once(' ').context("half a line")?;
            settled.entry(id_of(number.parse()?)).or_insert(pid.parse()?);
        }
        let mut order: Vec<u32> = Vec::new();
        for start in starts {
            if !order.contains(&start.pid) {
                order.push(start.pid);
            }
        }
        let turn = |pid: u32| order.iter().position(|other| *other == pid);
        for start in starts {
            let Some(by) = settled.get(&start.id) else { continue };
            let again = turn(*by).is_some() && turn(start.pid) > turn(*by);
            ensure!(!again, "{} was settled by {by} and run again by {}", start.id, start.pid);
        }
        Ok(())
    }

    /// Fails unless every id has one row, every delivery is settled, and no more runs were made than the
    /// `interrupted` ones explain.
    ///
    /// # Errors
    /// See above.
    pub fn all_done_once(&self, interrupted: usize) -> Result<()> {
        self.all_done_once_except(&[], interrupted)
    }

    /// The same but for ids that were given up, and are settled without a row.
    ///
    /// # Errors
    /// See above.
    pub fn all_done_once_except(&self, dead_lettered: &[&str], interrupted: usize) -> Result<()> {
        let rows = self.rows()?;
        let mut ids = self.ids();
        ids.retain(|id| !dead_lettered.contains(&id.as_str()));
        ensure!(rows.keys().cloned().collect::<HashSet<_>>() == ids, "lost or made up");
        ensure!(rows.values().all(|count| *count == 1), "doubled");
        let settled = self.place.read_settled()?.len();
        ensure!(settled == self.messages, "{settled} of {} were settled", self.messages);
        let starts = self.place.read_starts()?;
        let claims: HashSet<(&str, u64)> = starts.iter().map(|s| (s.id.as_str(), s.fence)).collect();
        let expected_runs = ids.len() + interrupted;
        let runs = claims.len();
        ensure!(runs == expected_runs, "{runs} runs, of which deaths explain {expected_runs}: {:?}", repeated(&starts));
        self.no_settled_message_is_in(&starts)
    }
}

/// The ids that ran more than once, with the process and the fence of each run.
fn repeated(starts: &[Start]) -> BTreeMap<&str, Vec<(u32, u64)>> {
    let mut runs = BTreeMap::<_, Vec<_>>::new();
    for Start { id, pid, fence } in starts {
        runs.entry(id.as_str()).or_default().push((*pid, *fence));
    }
    runs.retain(|_, runs| runs.len() > 1);
    runs
}

/// Waits for a condition while a worker lives; kills it when it never comes.
///
/// # Errors
/// When the worker ends before it, or the condition never comes or can't be looked at.
pub fn wait_while(child: &mut Child, description: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    let result = wait(description, || {
        Ok(condition()? || {
            ensure!(child.try_wait()?.is_none(), "the worker ended by itself before {description}");
            false
        })
    });
    if result.is_err() {
        child.kill()?;
    }
    result
}

/// Waits until a worker has brought a count to `all`, for as long as it moves; kills it when it stands still.
///
/// # Errors
/// When the worker ends before, or the count stands still or can't be read.
pub fn wait_for_all(
    child: &mut Child,
    description: &str,
    all: usize,
    mut count: impl FnMut() -> Result<usize>,
) -> Result<()> {
    let mut progress = Progress::new(description, all);
    while !progress.is_all(count()?)? {
        ensure!(child.try_wait()?.is_none(), "the worker ended by itself before all was {description}");
        std::thread::sleep(LOOK);
    }
    Ok(())
}

/// Waits for a condition.
///
/// # Errors
/// When it never comes or can't be looked at.
pub fn wait(description: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    const TICK: Duration = Duration::from_millis(2);
    let started = SystemClock.monotonic();
    while !condition()? {
        ensure!(SystemClock.monotonic() - started < PATIENCE, "never came: {description}");
        std::thread::sleep(TICK);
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
    // Dropped, it would close in the background. On a busy disk that takes longer than the next worker waits for its lock.
    let closed = std::thread::spawn(move || einmal_testkit::conformance::block_on(store.close())).join();
    closed.ok().context("the store panicked while it was closed")??;
    Ok(rows)
}

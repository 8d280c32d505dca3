//! Repeats the cycle of writing, losing power and verifying, and builds the report.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;

use super::acks;
use super::drive::{Drive, RecoveredDrive, SurvivingWrites};
use super::read_back::Findings;
use super::sandbox::{Sandbox, run as run_program};
use super::subject::Subject;
use crate::kill_test::wait_until;

/// The settings of a power-loss run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The store or control under test.
    pub subject: Subject,
    /// The number of power losses.
    pub cycles: usize,
    /// The seed for the random choices. It does not make the timing reproducible.
    pub seed: u64,
    /// Whether every power loss happens during the creation of a new database.
    pub during_creation: bool,
    /// The path of the program that writes and verifies.
    pub program: PathBuf,
}

/// One power loss.
#[derive(Clone, Debug, Serialize)]
pub struct Cycle {
    /// Which writes survived.
    pub keeps: SurvivingWrites,
    /// The number of earlier power losses of the same database.
    pub age: usize,
    /// How many times the writer was killed before the power loss.
    pub kills: usize,
    /// The result of the verification.
    pub found: Findings,
}

/// The result of all power losses of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The name of the store or control under test.
    pub subject: String,
    /// The seed for the random choices.
    pub seed: u64,
    /// The number of acknowledged keys. A key counts once, even if its database goes through several power losses.
    pub acknowledged: u64,
    /// The number of acknowledged keys that were lost, including all keys of databases that could not be opened.
    pub lost: u64,
    /// The number of databases that could not be opened.
    pub not_opened: usize,
    /// The number of power losses that lost data.
    pub losing: usize,
    /// The number of keys that were completed but not yet acknowledged.
    pub beyond: u64,
    /// A description of each inconsistency other than a lost key.
    pub wrong: Vec<String>,
    /// The details of each power loss.
    pub cycles: Vec<Cycle>,
}

impl Report {
    /// Returns whether nothing was lost and nothing was inconsistent.
    #[must_use]
    pub const fn is_whole(&self) -> bool {
        self.lost == 0 && self.not_opened == 0 && self.losing == 0 && self.wrong.is_empty()
    }

    fn add_cycle(&mut self, cycle: Cycle, new_acks: u64) {
        let Findings { opened, error, acknowledged, lost, beyond, wrong, .. } = &cycle.found;
        self.acknowledged += new_acks;
        self.lost += if *opened { *lost } else { *acknowledged };
        self.beyond += beyond;
        self.not_opened += usize::from(!opened);
        self.losing += usize::from(!opened || *lost > 0);
        let label = format!("power loss {}", self.cycles.len() + 1);
        self.wrong.extend(wrong.iter().map(|wrong| format!("{label}: {wrong}")));
        if let Some(error) = error {
            eprintln!("{}, {label}: {error}", self.subject);
        }
        self.cycles.push(cycle);
    }
}

/// The number of power losses after which a database is replaced by a new one.
const MAX_AGE: usize = 4;

/// Simulates `settings.cycles` power losses.
///
/// # Errors
/// If the simulation itself fails. Lost data is reported in the result.
pub fn run(sandbox: &Sandbox, settings: &Settings) -> Result<Report> {
    let mut random = StdRng::seed_from_u64(settings.seed);
    let mut report = Report {
        subject: settings.subject.name(),
        seed: settings.seed,
        acknowledged: 0,
        lost: 0,
        not_opened: 0,
        losing: 0,
        beyond: 0,
        wrong: Vec::new(),
        cycles: Vec::new(),
    };
    // The drive from the previous cycle, its number of power losses, and its number of acknowledged keys.
    let mut before: Option<(RecoveredDrive, usize, u64)> = None;
    let acks = sandbox.path().join("acks");
    for number in 0..settings.cycles {
        let dir = sandbox.path().join(format!("{number}"));
        let (drive, age, acknowledged) = match before.take() {
            Some((recovered, age, acknowledged)) if age < MAX_AGE && !settings.during_creation => {
                (recovered.into_drive(&dir.join("drive"))?, age, acknowledged)
            }
            _ => {
                acks::truncate(&acks, 0)?;
                (Drive::make(&dir.join("drive"), None)?, 0, 0)
            }
        };
        remove_older(sandbox.path(), number)?;
        let keeps = if number % 2 == 0 { SurvivingWrites::Received } else { SurvivingWrites::Flushed };
        let kills = if random.random() { 0 } else { random.random_range(1..4) };
        let launcher = WriterLauncher { settings, acks: &acks, drive: &drive };
        for _ in 0..kills {
            let mut writer = launcher.start(&mut random, age == 0)?;
            writer.0.kill()?;
        }
        let mut writer = launcher.start(&mut random, age == 0 && kills == 0)?;
        let recovered = drive.cut(keeps, &mut writer.0, &acks, &dir.join("left"))?;
        let found = read_back(settings, recovered.path(), &acks)?;
        let intact = found.opened && found.lost == 0 && found.wrong.is_empty();
        let new_acks = found.acknowledged.saturating_sub(acknowledged);
        before = intact.then_some((recovered, age + 1, found.acknowledged));
        report.add_cycle(Cycle { keeps, age, kills, found }, new_acks);
    }
    Ok(report)
}

/// Removes the files of the previous cycle, because they occupy memory in the tmpfs.
fn remove_older(sandbox: &Path, number: usize) -> Result<()> {
    if let Some(older) = number.checked_sub(1) {
        fs::remove_dir_all(sandbox.join(format!("{older}")))
            .context("could not remove the previous drive")?;
    }
    Ok(())
}

struct WriterLauncher<'a> {
    settings: &'a Settings,
    acks: &'a Path,
    drive: &'a Drive,
}

impl WriterLauncher<'_> {
    /// Starts a writer, and returns at a random moment. That is usually after some operations, but with a new
    /// database it can be during the creation.
    fn start(&self, random: &mut StdRng, is_new: bool) -> Result<Writer> {
        const CREATION_TIME: Duration = Duration::from_millis(50);
        const OPERATION_TIME: Duration = Duration::from_millis(3);
        let before = acks::length(self.acks)?;
        let mut writer = Writer(program(self.settings, "write", self.drive.path(), self.acks).spawn()?);
        let is_store = matches!(self.settings.subject, Subject::Store(..));
        if is_store && (self.settings.during_creation || is_new && random.random_ratio(1, 3)) {
            // Return either while the files are being created, or just after the store has marked them as complete.
            let during_creation = random.random();
            let store = self.drive.path().join("store");
            let is_created =
                || store.join("einmal.started").exists() && !store.join("einmal.creating").exists();
            wait_until(&mut writer.0, "the creation of the store", || {
                Ok(if during_creation { store.exists() } else { is_created() })
            })?;
            let max_delay = if during_creation { CREATION_TIME } else { OPERATION_TIME };
            std::thread::sleep(random.random_range(Duration::ZERO..max_delay));
        } else {
            // A line of the log has about seven bytes.
            let until = before + random.random_range(1..8_000);
            wait_until(&mut writer.0, "enough acknowledgements", || Ok(acks::length(self.acks)? >= until))?;
            std::thread::sleep(random.random_range(Duration::ZERO..OPERATION_TIME));
        }
        Ok(writer)
    }
}

/// The writer process. Dropping it kills the process.
struct Writer(Child);

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn read_back(settings: &Settings, directory: &Path, acks: &Path) -> Result<Findings> {
    let output =
        run_program(&mut program(settings, "read", directory, acks)).context("the verification failed")?;
    Ok(serde_json::from_str(&output)?)
}

fn program(settings: &Settings, subcommand: &str, directory: &Path, acks: &Path) -> Command {
    let mut command = Command::new(&settings.program);
    command.args([subcommand, &settings.subject.name()]).args([directory, acks]).stdin(Stdio::null());
    command
}

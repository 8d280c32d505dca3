//! The files through which a test and its worker processes communicate.
//!
//! Workers log what they do in append-only files, with one `write` per line. The logs survive a SIGKILL, so the test
//! can verify the store without trusting it.
//!
//! A SIGKILL can still cut a line where it crosses a page of the file. Readers skip such a line.

use std::collections::{HashMap, HashSet};
use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use anyhow::Result;

/// Starts each line, which separates it from a preceding line that was cut.
const LINE_START: char = '\u{1e}';

/// An append-only file of lines.
#[derive(Debug)]
pub struct Lines(File);

impl Lines {
    /// Opens the file for appending, and creates it if necessary.
    ///
    /// # Errors
    /// If the file can't be opened.
    pub fn append_to(path: &Path) -> Result<Self> {
        Ok(Self(OpenOptions::new().create(true).append(true).open(path)?))
    }

    /// Appends a line.
    ///
    /// # Errors
    /// If the write fails.
    pub fn push(&self, line: &str) -> std::io::Result<()> {
        (&self.0).write_all(format!("{LINE_START}{line}\n").as_bytes())
    }
}

/// Reads the complete lines of a file. A missing file counts as empty.
///
/// # Errors
/// If the file can't be read.
pub fn lines(path: &Path) -> Result<Vec<String>> {
    Tail::new(path.to_owned()).read_new()
}

/// Follows a growing file, like `tail -f`.
#[derive(Debug)]
pub struct Tail {
    path: PathBuf,
    read: u64,
    lines: usize,
}

impl Tail {
    /// Starts at the beginning of the file.
    #[must_use]
    pub const fn new(path: PathBuf) -> Self {
        Self { path, read: 0, lines: 0 }
    }

    /// Starts at the current end of the file.
    ///
    /// # Errors
    /// If the file's length can't be read.
    pub fn from_end(path: PathBuf) -> Result<Self> {
        let read = if path.exists() { std::fs::metadata(&path)?.len() } else { 0 };
        Ok(Self { path, read, lines: 0 })
    }

    /// Reads the new lines, and returns the total number of lines read so far.
    ///
    /// # Errors
    /// If the file can't be read.
    pub fn count(&mut self) -> Result<usize> {
        self.read_new()?;
        Ok(self.lines)
    }

    /// Returns the complete lines that were added since the last call. A missing file counts as empty.
    ///
    /// # Errors
    /// If the file can't be read.
    pub fn read_new(&mut self) -> Result<Vec<String>> {
        if !self.path.exists() {
            return Ok(Vec::new());
        }
        let mut file = File::open(&self.path)?;
        file.seek(SeekFrom::Start(self.read))?;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        let complete = text.rfind('\n').map_or("", |end| text.split_at(end + 1).0);
        self.read += complete.len() as u64;
        let more: Vec<_> =
            complete.lines().filter_map(|line| line.rsplit(LINE_START).next()).map(str::to_owned).collect();
        self.lines += more.len();
        Ok(more)
    }
}

/// The directory with a worker's store, logs and control files.
#[derive(Clone, Debug)]
pub struct WorkerDir(pub PathBuf);

impl WorkerDir {
    /// Returns the path of the store.
    #[must_use]
    pub fn store(&self) -> PathBuf {
        self.0.join("store")
    }

    /// Returns the path of the log of handler starts. Each line has the message ID, process ID and fencing token.
    #[must_use]
    pub fn starts(&self) -> PathBuf {
        self.0.join("starts.log")
    }

    /// Returns the path of an optional file with a message ID whose handler hangs forever.
    #[must_use]
    pub fn stalled(&self) -> PathBuf {
        self.0.join("stalled")
    }

    /// Returns the path of an optional file with the duration of each handler call, in milliseconds.
    #[must_use]
    pub fn pause(&self) -> PathBuf {
        self.0.join("pause")
    }

    /// Returns the path of an optional file with the ID of a poison message and its [kind of
    /// crash](crate::poison::CrashKind).
    #[must_use]
    pub fn poison(&self) -> PathBuf {
        self.0.join("poison")
    }

    /// Returns the path of the log of crashes. Each line has the process ID, the attempt, and the number of other
    /// running handlers.
    #[must_use]
    pub fn crashes(&self) -> PathBuf {
        self.0.join("deaths.log")
    }

    /// Returns the path of the file-based broker's dead letters. Each line is JSON with the reason, ID, payload and
    /// attempts.
    #[must_use]
    pub fn dead_letters(&self) -> PathBuf {
        self.0.join("dead-letters.log")
    }

    /// Returns the path of the log of cancelled handlers. Each line has the message ID and process ID.
    #[must_use]
    pub fn cancelled(&self) -> PathBuf {
        self.0.join("cancelled.log")
    }

    /// Returns the path of the log of graceful shutdowns. Each line has the worker's counters as JSON.
    #[must_use]
    pub fn summaries(&self) -> PathBuf {
        self.0.join("summaries.log")
    }

    /// Returns the path of the log of settled deliveries. Each line has the message number and process ID.
    #[must_use]
    pub fn settled(&self) -> PathBuf {
        self.0.join("settled.log")
    }

    /// Reads the handler starts, in chronological order.
    ///
    /// # Errors
    /// If the log can't be read.
    pub fn read_starts(&self) -> Result<Vec<Start>> {
        let start = |line: &String| {
            let mut fields = line.split(' ');
            Some(Start {
                id: fields.next()?.to_owned(),
                pid: fields.next()?.parse().ok()?,
                fence: fields.next()?.parse().ok()?,
            })
        };
        Ok(lines(&self.starts())?.iter().filter_map(start).collect())
    }

    /// Reads the numbers of the settled messages, each with the ID of the process that settled it first.
    ///
    /// # Errors
    /// If the log can't be read.
    pub fn read_settled(&self) -> Result<HashMap<usize, u32>> {
        let mut settled = HashMap::new();
        for line in lines(&self.settled())? {
            let mut fields = line.split(' ');
            if let (Some(Ok(number)), Some(Ok(pid))) =
                (fields.next().map(str::parse), fields.next().map(str::parse))
            {
                settled.entry(number).or_insert(pid);
            }
        }
        Ok(settled)
    }
}

/// A start of the handler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    /// The message ID.
    pub id: String,
    /// The process ID.
    pub pid: u32,
    /// The claim's fencing token.
    pub fence: u64,
}

/// Returns the message IDs whose handlers the process `pid` started.
#[must_use]
pub fn started_by(starts: &[Start], pid: u32) -> HashSet<&str> {
    starts.iter().filter(|start| start.pid == pid).map(|start| start.id.as_str()).collect()
}

//! A poison message, whose handler crashes the whole process by an abort, a stack overflow or a failed allocation.

use std::hint::black_box;
use std::path::Path;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::process::{Resource, Rlimit, setrlimit};

use crate::log_broker::has_duplicate;
use crate::worker_files::{Lines, WorkerDir};

/// How often the poison message crashes a worker: twice while other handlers run, and then five times in isolation,
/// which is the default `max_crashes`.
pub const EXPECTED_CRASHES: usize = 2 + 5;

/// How a handler crashes its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashKind {
    /// The handler calls `abort`.
    Abort,
    /// The handler recurses until the stack overflows.
    StackOverflow,
    /// The handler requests an allocation that is larger than any address space. A memory limit on the process would
    /// not work, because an allocation in a C library could fail first and crash in a different way.
    OutOfMemory,
}

impl CrashKind {
    /// All kinds of crash.
    pub const ALL: [Self; 3] = [Self::Abort, Self::StackOverflow, Self::OutOfMemory];

    /// Returns text that the process writes to stderr when it crashes in this way.
    #[must_use]
    pub const fn stderr_marker(self) -> &'static str {
        match self {
            Self::Abort => "",
            Self::StackOverflow => "has overflowed its stack",
            Self::OutOfMemory => "memory allocation of",
        }
    }

    fn die(self) -> ! {
        // An intended crash should leave no core dump.
        let none = Rlimit { current: Some(0), maximum: Some(0) };
        let _ = setrlimit(Resource::Core, none);
        match self {
            Self::Abort => {}
            Self::StackOverflow => {
                black_box(recurse(0));
            }
            Self::OutOfMemory => {
                black_box(Vec::<u8>::with_capacity(1 << 62));
            }
        }
        std::process::abort()
    }
}

impl FromStr for CrashKind {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> Result<Self> {
        let found = Self::ALL.into_iter().find(|crash| format!("{crash:?}") == name);
        found.with_context(|| format!("unknown kind of crash {name}"))
    }
}

#[inline(never)]
fn recurse(depth: u64) -> u64 {
    let frame = black_box([depth; 512]);
    if depth == u64::MAX {
        return depth;
    }
    recurse(depth + 1) ^ black_box(frame).iter().sum::<u64>()
}

/// Counts the running handlers of this process, and crashes the process when the poison message runs.
#[derive(Debug)]
pub struct Poison {
    poison: Option<(String, CrashKind)>,
    running: AtomicUsize,
    /// Whether the poison message has started an attempt that must crash while other handlers run.
    needs_concurrent_handlers: AtomicBool,
    crashes: Lines,
}

/// Counts a handler as running until it is dropped.
#[derive(Debug)]
pub struct RunningGuard<'a>(&'a AtomicUsize);

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// The number of other handlers that must be running during a crash that is not in isolation.
pub const CONCURRENT_HANDLERS: usize = 2;

impl Poison {
    /// Reads the poison message's ID from the worker's directory. Most tests configure none.
    ///
    /// # Errors
    /// If a file can't be read or opened.
    pub fn from_dir(dir: &WorkerDir) -> Result<Self> {
        Ok(Self {
            poison: read(&dir.poison())?,
            running: AtomicUsize::new(0),
            needs_concurrent_handlers: AtomicBool::new(false),
            crashes: Lines::append_to(&dir.crashes())?,
        })
    }

    /// Returns whether a poison message is configured.
    #[must_use]
    pub const fn is_configured(&self) -> bool {
        self.poison.is_some()
    }

    /// Counts a handler as running until the returned guard is dropped. For the poison message, this logs how many
    /// other handlers are running, and then crashes the process.
    ///
    /// # Errors
    /// If the log can't be written.
    pub async fn enter_handler(&self, id: &str, attempt: u32) -> std::io::Result<RunningGuard<'_>> {
        const TICK: Duration = Duration::from_millis(2);
        self.running.fetch_add(1, Ordering::SeqCst);
        let guard = RunningGuard(&self.running);
        let Some((_, crash)) = self.poison.as_ref().filter(|(poison, _)| poison == id) else {
            return Ok(guard);
        };
        self.needs_concurrent_handlers.store(attempt <= 2, Ordering::SeqCst);
        let mut others = 0;
        // From the third attempt on, the message must run in isolation. Wait a while to detect handlers that start
        // anyway.
        for tick in 0.. {
            others = others.max(self.running.load(Ordering::SeqCst) - 1);
            if if attempt > 2 { tick == 50 } else { others >= CONCURRENT_HANDLERS } {
                break;
            }
            tokio::time::sleep(TICK).await;
        }
        self.crashes.push(&format!("{} {attempt} {others}", std::process::id()))?;
        crash.die()
    }

    /// Blocks a handler until the crash, if the poison message is waiting for concurrent handlers.
    ///
    /// Otherwise, handlers that take turns might never overlap. A slow crash could also let all other messages
    /// finish, and leave none for the next crash. A message that has duplicates is not blocked, because another lane
    /// may be waiting for its outcome.
    pub async fn wait_for_crash(&self, id: &str) {
        if self.needs_concurrent_handlers.load(Ordering::SeqCst) && !has_duplicate(id) {
            std::future::pending::<()>().await;
        }
    }
}

fn read(path: &Path) -> Result<Option<(String, CrashKind)>> {
    if !path.exists() {
        return Ok(None);
    }
    let text = std::fs::read_to_string(path)?;
    let Some((id, crash)) = text.trim().split_once(' ') else {
        bail!("the poison file must contain an ID and a kind of crash")
    };
    Ok(Some((id.to_owned(), crash.parse()?)))
}

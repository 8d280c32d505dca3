//! A message that takes its process with it, in the ways in which programs die.

use std::hint::black_box;
use std::path::Path;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::process::{Resource, Rlimit, setrlimit};

use crate::log_broker::has_duplicate;
use crate::witness::{Lines, Place};

/// How often it may die: twice among others, and then alone up to the policy's limit.
pub const EXPECTED_CRASHES: usize = 2 + 5;

/// How a handler ends its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Death {
    /// By a call of `abort`.
    Abort,
    /// By calling itself until the stack is full.
    StackOverflow,
    /// By an allocation that fails: no address space is that large. A limit on the process would make others fail too, and
    /// one of them first: a library in C dies of that in ways of its own.
    OutOfMemory,
}

impl Death {
    /// Each of them.
    pub const ALL: [Self; 3] = [Self::Abort, Self::StackOverflow, Self::OutOfMemory];

    /// What the process says about it last.
    #[must_use]
    pub const fn stderr_marker(self) -> &'static str {
        match self {
            Self::Abort => "",
            Self::StackOverflow => "has overflowed its stack",
            Self::OutOfMemory => "memory allocation of",
        }
    }

    fn die(self) -> ! {
        // Nobody wants the cores of processes that were to die.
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

impl FromStr for Death {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> Result<Self> {
        let found = Self::ALL.into_iter().find(|death| format!("{death:?}") == name);
        found.with_context(|| format!("there is no death {name}"))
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

/// The handlers that run in this process, and the one among them that will end it.
#[derive(Debug)]
pub struct Poison {
    poison: Option<(String, Death)>,
    running: AtomicUsize,
    /// It has started, and is to die among others.
    needs_concurrent_handlers: AtomicBool,
    deaths: Lines,
}

/// A handler that runs.
#[derive(Debug)]
pub struct RunningGuard<'a>(&'a AtomicUsize);

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// So many others run when it dies in company.
pub const CONCURRENT_HANDLERS: usize = 2;

impl Poison {
    /// What the place says: as a rule there is none.
    ///
    /// # Errors
    /// When its files can't be read or opened.
    pub fn from_dir(place: &Place) -> Result<Self> {
        Ok(Self {
            poison: read(&place.poison())?,
            running: AtomicUsize::new(0),
            needs_concurrent_handlers: AtomicBool::new(false),
            deaths: Lines::append_to(&place.deaths())?,
        })
    }

    /// Whether there is one.
    #[must_use]
    pub const fn is_configured(&self) -> bool {
        self.poison.is_some()
    }

    /// A handler of `id` runs until what this returns is dropped. The poison's does not end, nor does its
    /// process: it sees who else runs, first.
    ///
    /// # Errors
    /// When that can't be written down.
    pub async fn enter_handler(&self, id: &str, attempt: u32) -> std::io::Result<RunningGuard<'_>> {
        const TICK: Duration = Duration::from_millis(2);
        self.running.fetch_add(1, Ordering::SeqCst);
        let guard = RunningGuard(&self.running);
        let Some((_, death)) = self.poison.as_ref().filter(|(poison, _)| poison == id) else {
            return Ok(guard);
        };
        self.needs_concurrent_handlers.store(attempt <= 2, Ordering::SeqCst);
        let mut others = 0;
        // Alone it gives the others time to come, against the rule.
        for tick in 0.. {
            others = others.max(self.running.load(Ordering::SeqCst) - 1);
            if if attempt > 2 { tick == 50 } else { others >= CONCURRENT_HANDLERS } {
                break;
            }
            tokio::time::sleep(TICK).await;
        }
        self.deaths.push(&format!("{} {attempt} {others}", std::process::id()))?;
        death.die()
    }

    /// What a handler of `id` does before it ends: beside the poison that wants company it doesn't. Two that take
    /// turns would else never run at once; and a process can take long to die, and would have nobody left for
    /// the poison's next death. Whose repeat another can wait for does end.
    pub async fn wait_for_crash(&self, id: &str) {
        if self.needs_concurrent_handlers.load(Ordering::SeqCst) && !has_duplicate(id) {
            std::future::pending::<()>().await;
        }
    }
}

fn read(path: &Path) -> Result<Option<(String, Death)>> {
    if !path.exists() {
        return Ok(None);
    }
    let text = std::fs::read_to_string(path)?;
    let Some((id, death)) = text.trim().split_once(' ') else { bail!("a poison is an id and a death") };
    Ok(Some((id.to_owned(), death.parse()?)))
}

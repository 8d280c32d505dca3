//! What is measured, and the comparisons of each table.

use std::num::NonZeroU64;

use anyhow::{Result, anyhow, bail};
use clap::ValueEnum;

/// Einmal's store, or the loop that it is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Program {
    Memory,
    Sled,
    Fjall,
    Postgres,
    ClaimFirst,
    Prototype,
    Hand,
    Bare,
}

/// What the handler does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Work {
    Nothing,
    /// It waits, as for a call to another service, and then does the same as `Single`.
    Waiting,
    Single,
    Deferred,
    Shared,
    Batch,
}

impl Work {
    /// Returns the maximum number of messages that a lane takes at a time.
    pub(crate) const fn size(self) -> usize {
        match self {
            Self::Nothing | Self::Waiting | Self::Single | Self::Deferred => 64,
            Self::Shared => 32,
            Self::Batch => 100,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Order {
    /// One loop reads all partitions.
    Topic,
    Partition,
    Key,
    None,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Subject {
    pub(crate) program: Program,
    pub(crate) work: Work,
    pub(crate) order: Order,
    /// The number of record keys. With `None`, each ID has its own.
    pub(crate) keys: Option<NonZeroU64>,
}

impl Subject {
    pub(crate) fn parse(name: &str) -> Result<Self> {
        let (program, work, order, keys) = match *name.split('/').collect::<Vec<_>>() {
            [program, work, order] => (program, work, order, None),
            [program, work, order, keys] => (program, work, order, Some(keys.parse()?)),
            _ => bail!("{name} is not PROGRAM/WORK/ORDER[/KEYS], such as postgres/batch/key/30"),
        };
        Ok(Self { program: value(program)?, work: value(work)?, order: value(order)?, keys })
    }

    pub(crate) const fn is_einmal(self) -> bool {
        !matches!(self.program, Program::Prototype | Program::Hand | Program::Bare)
    }

    /// Returns its share of `messages`. Slower work gets fewer, so that each measurement takes seconds.
    pub(crate) const fn messages(self, messages: u64) -> u64 {
        messages.div_ceil(match self.work {
            Work::Nothing | Work::Batch => 1,
            Work::Shared => 4,
            Work::Single | Work::Deferred => 10,
            Work::Waiting => 50,
        })
    }
}

fn value<T: ValueEnum>(name: &str) -> Result<T> {
    T::from_str(name, true).map_err(|error| anyhow!(error))
}

/// The rows of the chart: a title, a subject, and the subject that it is compared with.
pub(crate) const HEADLINES: [[&str; 3]; 3] = [
    ["A handler that waits 20 ms", "postgres/waiting/key/1000", "hand/waiting/partition/1000"],
    ["A transaction per message", "postgres/single/key/1000", "hand/single/partition/1000"],
    ["Batches of 100", "postgres/batch/key/1000", "hand/batch/partition/1000"],
];

/// Returns the rows of a table, each with a subject and the subject that it is compared with. Any other `name` is a
/// single row, `SUBJECT` or `SUBJECT:SUBJECT`.
pub(crate) fn rows(name: &str) -> Vec<[String; 2]> {
    let row = |own: &str, other: &str| [own.to_owned(), other.to_owned()];
    let orders = |base| {
        ["/30", "/1000", ""].map(|keys| [format!("{base}/key{keys}"), format!("{base}/partition{keys}")])
    };
    let inbox = |program, work| [format!("{program}/{work}/partition"), format!("hand/{work}/partition")];
    match name {
        "loops" => HEADLINES.map(|[_, own, other]| row(own, other)).into(),
        "order" => ["fjall/nothing", "sled/nothing", "postgres/batch"].map(orders).concat(),
        "cost" => vec![
            row("postgres/batch/partition", "prototype/batch/partition"),
            row("postgres/batch/partition", "hand/batch/topic"),
            row("postgres/batch/partition", "hand/batch/partition"),
            row("memory/nothing/partition", "bare/nothing/topic"),
        ],
        "modes" => ["single", "shared", "batch"]
            .into_iter()
            .flat_map(|work| [inbox("claim-first", work), inbox("postgres", work)])
            .chain([inbox("postgres", "deferred")])
            .collect(),
        _ => vec![name.split_once(':').map_or_else(|| row(name, name), |(own, other)| row(own, other))],
    }
}

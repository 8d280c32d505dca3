//! What is measured, and the comparisons of each table.

use std::num::NonZeroU64;

use anyhow::{Result, anyhow, bail};
use clap::ValueEnum;

use crate::payment::Load;

/// Einmal's store, or the loop that it is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Program {
    Memory,
    Sled,
    Fjall,
    /// PostgreSQL with the built-in client.
    Postgres,
    ClaimFirst,
    /// The inbox on sqlx's default pool.
    Sqlx,
    Hand,
    HandSqlx,
    Bare,
}

/// What the handler does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Work {
    Nothing,
    /// It waits, as for a call to another service, and then does the same as `Single`.
    Waiting,
    Single,
    Shared,
    /// The same as `Shared`, behind a router with five routes that skips half of the messages.
    Routed,
    Batch,
    /// The same as `Single`, but one loop posts each message to a webhook receiver.
    Webhook,
    /// It writes to MySQL, in a transactional step.
    Step,
    /// The README's first program: it appends to a tree in sled, and sends a receipt to Kafka.
    Ledger,
}

impl Work {
    /// Returns the maximum number of messages that a lane takes at a time.
    pub(crate) const fn size(self) -> usize {
        match self {
            Self::Shared | Self::Routed => 32,
            Self::Batch => 100,
            _ => 64,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Order {
    /// One loop of the application's own reads all partitions.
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
        !matches!(self.program, Program::Hand | Program::HandSqlx | Program::Bare)
    }

    /// Subjects on sqlx get only new messages, because Einmal skips a duplicate in fewer round trips than a loop does,
    /// and would look faster than it usually is.
    pub(crate) fn load(self, messages: u64) -> Load {
        Load {
            messages,
            keys: self.keys,
            has_duplicates: !self.uses_sqlx(),
            has_types: self.work == Work::Routed,
        }
    }

    /// Returns its share of `messages`. Slower work gets fewer, so that each measurement takes seconds.
    pub(crate) fn messages(self, messages: u64) -> u64 {
        messages.div_ceil(match (self.uses_sqlx(), self.work) {
            (true, _) if self.order == Order::Topic => 1000,
            (true, Work::Batch) => 2,
            (true, Work::Shared | Work::Routed) => 25,
            (true, Work::Waiting) => 300,
            (true, _) => 125,
            (false, Work::Nothing | Work::Batch) => 1,
            (false, Work::Shared | Work::Ledger) => 4,
            (false, Work::Waiting) => 50,
            (false, _) => 10,
        })
    }

    fn uses_sqlx(self) -> bool {
        matches!(self.program, Program::Sqlx | Program::HandSqlx) || self.work == Work::Step
    }
}

fn value<T: ValueEnum>(name: &str) -> Result<T> {
    T::from_str(name, true).map_err(|error| anyhow!(error))
}

/// The rows of the chart: a title, a subject, and the subject that it is compared with.
pub(crate) const HEADLINES: [[&str; 3]; 2] = [
    ["Against one sequential loop", "sqlx/single/key/1000", "hand-sqlx/single/topic/1000"],
    ["Against a loop per partition", "sqlx/single/key/1000", "hand-sqlx/single/partition/1000"],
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
        "loops" => HEADLINES
            .map(|[_, own, other]| row(own, other))
            .into_iter()
            .chain([
                row("sqlx/shared/key/1000", "hand-sqlx/single/partition/1000"),
                row("sqlx/shared/key/1000", "hand-sqlx/shared/partition/1000"),
                row("sqlx/batch/key/1000", "hand-sqlx/batch/partition/1000"),
                row("sqlx/waiting/key/1000", "hand-sqlx/waiting/partition/1000"),
                row("sqlx/single/topic/1000", "hand-sqlx/single/topic/1000"),
                row("sqlx/webhook/topic/1000", "hand-sqlx/single/topic/1000"),
                row("sled/step/key/1000", "hand-sqlx/step/partition/1000"),
                row("sled/step/topic/1000", "hand-sqlx/step/topic/1000"),
                row("sqlx/step/topic/1000", "hand-sqlx/step/topic/1000"),
            ])
            .collect(),
        "readme" => [
            "sled/ledger/key/1000",
            "sqlx/single/key/1000",
            "sqlx/batch/key/1000",
            "memory/nothing/partition",
        ]
        .map(|subject| row(subject, subject))
        .into(),
        "order" => ["fjall/nothing", "sled/nothing", "postgres/batch"].map(orders).concat(),
        "cost" => vec![
            row("postgres/waiting/key/1000", "hand/waiting/partition/1000"),
            row("postgres/single/key/1000", "hand/single/partition/1000"),
            row("postgres/batch/key/1000", "hand/batch/partition/1000"),
            row("postgres/batch/partition", "hand/batch/topic"),
            row("memory/nothing/partition", "bare/nothing/topic"),
        ],
        "modes" => ["single", "shared", "batch"]
            .into_iter()
            .flat_map(|work| [inbox("claim-first", work), inbox("postgres", work)])
            .collect(),
        _ => vec![name.split_once(':').map_or_else(|| row(name, name), |(own, other)| row(own, other))],
    }
}

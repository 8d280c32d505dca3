//! Gives dead letters back through the claim. An operator stores the plan, and a worker of the letters' scope carries it out.
//!
//! `decide` says what becomes of a letter, `progress` how far a redrive is and how fast it may go, `run` is the worker's side.
//! The plan is an accepted entry, its progress is that entry's note, and what has ended is a row of the same queue.

mod candidate;
mod progress;
mod execute;
mod single;

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::store::system_tables::{REDRIVES_PREFIX, encoding_error, new_row, redrive_queue};
use super::{Actor, LetterKind, Operator, Result, Selection};
use crate::clock::Timestamp;
use crate::error::{InvalidSetting, StoreError, within};
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::store::queue::{AcceptRequest, EntryId, Listed, Noting, QueueName, Which};
use progress::Progress;

pub use candidate::Preview;

/// How letters are given back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedriveOptions {
    /// Runs a second, after the first 3 at 1 and the next 20 at 10 a second have come to their outcomes. 1 to 10,000, default
    /// 100. At most 128 are under way.
    pub rate: u32,
    /// It stops when more than this part of a step, or of a hundred, fails again. In percent, default 20.
    pub max_failed: u8,
    /// The id under which one letter [without an operation](LetterKind::NeedsId) runs.
    pub as_id: Option<MessageId>,
}

impl Default for RedriveOptions {
    fn default() -> Self {
        Self { rate: 100, max_failed: 20, as_id: None }
    }
}

impl RedriveOptions {
    /// The kinds of letters that go through a claim.
    fn check(&self, selection: &Selection) -> Result<[LetterKind; 2], InvalidSetting> {
        within("rate", &self.rate, 1..=10_000)?;
        within("max_failed", &self.max_failed, 0..=100)?;
        let without_id = [LetterKind::NeedsId, LetterKind::Foreign];
        let needs_id = selection.parts.values().any(|part| !part.numbers_of_kind(&without_id).is_empty());
        match self.as_id {
            None => Ok([LetterKind::Operation, LetterKind::Foreign]),
            Some(_) if selection.len() <= 1 && needs_id => Ok(without_id),
            Some(_) => {
                Err(InvalidSetting::new("as_id", "is for exactly one letter, which has no id of its own"))
            }
        }
    }
}

/// A stored format, as JSON.
#[derive(Serialize, Deserialize)]
struct Plan {
    queue: String,
    at: Timestamp,
    actor: Actor,
    options: RedriveOptions,
    /// Of the letters, each as what it adds to the one before.
    numbers: Vec<u64>,
}

/// What [`Operator::redrive`] has begun.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Started {
    /// The [ids](Redrive::id) of the redrives: one for each queue.
    pub redrives: Vec<String>,
    /// Letters of a relay, which are back in their queue already.
    pub resent: u64,
    /// Letters that need an id or can't be read. They stay.
    pub left: u64,
}

/// How far a redrive is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RedriveState {
    /// For a worker of its scope, or for an earlier redrive.
    Waiting,
    /// A worker is at it.
    Running,
    /// It was asked to stop, and its worker has not seen that yet.
    Stopping,
    /// Each letter has come to an end.
    Done,
    /// An operator stopped it.
    Stopped,
    /// It stopped by itself: too many failed again.
    Halted,
}

impl RedriveState {
    /// Whether nothing more will change.
    #[must_use]
    pub const fn has_ended(self) -> bool {
        matches!(self, Self::Done | Self::Stopped | Self::Halted)
    }
}

/// What has come of a redrive's letters. They add up to its total.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RedriveCounts {
    /// They ran, and their outcome is stored.
    pub done: u32,
    /// They were done meanwhile, and did not run.
    pub answered: u32,
    /// They failed again, and are new letters.
    pub failed: u32,
    /// Their key no longer stands failed by them. They stay.
    pub refused: u32,
    /// Somebody else had taken them away.
    pub gone: u32,
    /// They are given back, and have no outcome yet.
    pub under_way: u32,
    /// They are not touched yet.
    pub left: u32,
}

/// A redrive, and how it stands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Redrive {
    /// Eight hexadecimal digits.
    pub id: String,
    /// The store's queue of its letters.
    pub queue: String,
    /// Who asked for it, and why.
    #[serde(flatten)]
    pub actor: Actor,
    /// When.
    pub at: Timestamp,
    /// How far it is.
    pub state: RedriveState,
    /// The letters that it is for.
    pub total: usize,
    /// What has come of them.
    #[serde(flatten)]
    pub counts: RedriveCounts,
    #[serde(skip)]
    entry: EntryId,
}

fn short(entry: EntryId) -> String {
    entry.to_string().chars().take(8).collect()
}

/// A plan needs a key to be accepted under, and so to have a note.
fn key_of(entry: EntryId) -> Result<DedupKey, StoreError> {
    let key =
        Scope::new(REDRIVES_PREFIX).and_then(|scope| Ok(DedupKey::new(scope, MessageId::new(entry.to_string())?)));
    key.map_err(|_| encoding_error())
}

fn deltas<T: Copy + Default + std::ops::Sub<Output = T>>(rising: &[T]) -> Vec<T> {
    rising.iter().scan(T::default(), |last, &number| Some(number - std::mem::replace(last, number))).collect()
}

fn sums<T: Copy + Into<u64>>(deltas: &[T]) -> impl Iterator<Item = u64> {
    deltas.iter().scan(0u64, |sum, &delta| {
        *sum = sum.saturating_add(delta.into());
        Some(*sum)
    })
}

impl Operator {
    /// Has `selection` given back. That goes on without the caller, and survives every process: see
    /// [`redrives`](Self::redrives). A letter comes after the messages that followed it, and beside them.
    ///
    /// # Errors
    /// When the store failed, or the options don't fit.
    pub async fn redrive(
        &self,
        selection: &Selection,
        options: &RedriveOptions,
        actor: &Actor,
    ) -> Result<Started> {
        let kinds = options.check(selection)?;
        self.begin("redrive", selection, false, actor).await?;
        let mut started = Started::default();
        for (queue, part) in &selection.parts {
            let (claimed, sent) = (part.numbers_of_kind(&kinds), part.numbers_of_kind(&[LetterKind::Sent]));
            started.left += (part.dead_letters.len() - claimed.len() - sent.len()) as u64;
            self.store.remove_rows(queue, &part.duplicates).await?;
            for numbers in sent.chunks(512) {
                started.resent += self.call(self.queue()?.resend(queue, numbers.to_vec())).await?;
            }
            if claimed.is_empty() {
                continue;
            }
            let (actor, options) = (actor.clone(), options.clone());
            let plan =
                Plan { queue: queue.to_string(), at: self.now(), actor, options, numbers: deltas(&claimed) };
            let entry = new_row(redrive_queue(queue), serde_json::to_vec(&plan).map_err(|_| encoding_error())?.into());
            started.redrives.push(short(entry.id));
            let request = AcceptRequest { key: key_of(entry.id)?, fingerprint: None, failed_in: None, entry };
            self.call(self.queue()?.accept(vec![request])).await?;
        }
        Ok(started)
    }

    /// Redrives that are open, and the last ten of each queue that have ended; the newest first.
    ///
    /// # Errors
    /// When the store failed.
    pub async fn redrives(&self) -> Result<Vec<Redrive>> {
        let mut all: Vec<Redrive> = Vec::new();
        for counts in self
            .store.all_counts()
            .await?
            .into_iter()
            .filter(|counts| counts.queue.as_str().starts_with(REDRIVES_PREFIX))
            .collect::<Vec<_>>()
        {
            // Those that have ended last: one that ends meanwhile is then found.
            for row in self.store.rows(counts.queue.clone(), Which::Waiting).all().await? {
                let Some(noted) = self.call(self.queue()?.note(row.id, Noting::Read)).await? else {
                    continue;
                };
                let state = match (noted.cancel, counts.is_held && !noted.note.is_empty()) {
                    (true, _) => RedriveState::Stopping,
                    (false, true) => RedriveState::Running,
                    (false, false) => RedriveState::Waiting,
                };
                let mut redrive = read(&row, state, |total| Some(Progress::read(&noted.note)?.counts(total)));
                // The next worker has only to tidy up.
                if let Some(idle) =
                    redrive.as_mut().filter(|of| noted.cancel && !counts.is_held && of.counts.under_way == 0)
                {
                    idle.state = RedriveState::Stopped;
                }
                all.extend(redrive);
            }
            for row in self.store.rows(counts.queue, Which::Dead).all().await? {
                let state = match row.reason.as_deref() {
                    Some(execute::DONE) => RedriveState::Done,
                    Some(execute::HALTED) => RedriveState::Halted,
                    _ => RedriveState::Stopped,
                };
                all.retain(|redrive| redrive.entry != row.id);
                all.extend(read(&row, state, |_| {
                    serde_json::from_str(row.history.last_error.as_ref()?).ok()
                }));
            }
        }
        all.sort_by_key(|redrive| Reverse(redrive.at));
        Ok(all)
    }

    /// Has `redrive` give nothing more back. What is under way still runs. `false` when it has ended before.
    ///
    /// # Errors
    /// When the store failed.
    pub async fn stop_redrive(&self, redrive: &Redrive, actor: &Actor) -> Result<bool> {
        self.record(actor, "stop", format!("redrive {}", redrive.id), None).await?;
        Ok(self.call(self.queue()?.note(redrive.entry, Noting::Cancel)).await?.is_some())
    }
}

fn read(
    row: &Listed,
    state: RedriveState,
    counts: impl FnOnce(usize) -> Option<RedriveCounts>,
) -> Option<Redrive> {
    let Plan { queue, at, actor, numbers, .. } = serde_json::from_slice(&row.body).ok()?;
    let (id, total) = (short(row.id), numbers.len());
    Some(Redrive { id, queue, actor, at, state, total, counts: counts(total)?, entry: row.id })
}

impl Plan {
    fn queue(&self) -> Option<QueueName> {
        QueueName::new(&self.queue).ok()
    }
}

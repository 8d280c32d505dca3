//! Redrives dead letters. Each runs again under a claim of its key, so it is still deduplicated. An operator stores a
//! plan, and a worker of the dead letters' scope [executes](crate::worker_duties::redrive) it.
//!
//! - `candidate` decides what happens to each dead letter.
//! - `identify` finds the ID of a dead letter that has none.
//! - `split` holds the events of a message that has several.
//! - `redrivability` explains that decision to an operator.
//! - `in_flight` finds the dead letters that a redrive is running.
//! - `old_keys` finds the dead letters whose keys a provider may have forgotten.
//! - `order` restores the order of each key.
//! - `overtaken` warns about the dead letters that newer messages have overtaken.
//! - `progress` tracks the counts and the rate limit.
//! - `log` remembers why redriven messages had failed.
//! - `redact` removes erased data from the plans.
//! - `successors` keeps a key held while a dead letter runs under another ID.
//! - `single` redrives one dead letter without a plan.
//!
//! A plan is stored like a job: as an accepted queue entry, whose note holds the progress. When the redrive ends, the
//! plan moves to the dead-letter list of the same queue, which serves as the history.

pub(crate) mod candidate;
mod identify;
pub(crate) mod in_flight;
pub(crate) mod log;
mod old_keys;
mod order;
pub(crate) mod overtaken;
pub(crate) mod progress;
mod redact;
mod redrivability;
mod single;
pub(crate) mod split;
mod successors;

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

pub(super) use self::log::MAX_CAUSE_CHARS;
use super::{Actor, DeadLetterKind, Operator, Result, Selection};
use crate::clock::Timestamp;
use crate::error::{InvalidSetting, StoreError, within};
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::store::queue::{AcceptRequest, EntryId, ListKind, Listed, NoteRequest, QueueName};
use crate::store::system_tables::{REDRIVES_PREFIX, encoding_error, new_row, redrive_queue};
use order::Arranged;
use progress::Progress;

pub use candidate::Preview;
pub use log::PastRedrive;
pub use redrivability::Redrivability;

// The reasons why a redrive has ended. These are stored formats.
pub(crate) const DONE: &str = "done";
pub(crate) const HALTED: &str = "halted";
pub(crate) const STOPPED: &str = "stopped";

/// The options of a redrive.
///
/// # Examples
///
/// ```
/// use einmal::operator::RedriveOptions;
///
/// // Run at most ten dead letters per second, and halt if more than 5% fail again.
/// let options = RedriveOptions { rate: 10, max_failed: 5, ..RedriveOptions::default() };
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedriveOptions {
    /// The maximum number of runs per second, from 1 to 10,000. The default is 100. At most 128 runs are in flight,
    /// apart from those that snooze.
    ///
    /// A redrive ramps up first: 3 runs at 1 per second, then 20 at 10 per second. Each step waits for its outcomes,
    /// and starts another dead letter for each message that snoozes.
    pub rate: u32,
    /// The redrive halts when more than this percentage of a ramp step, or of 100 later runs, fails again. The
    /// default is 20. A message that is parked for an [old doubt](Preview::in_doubt) counts neither as a run nor as a
    /// failure here.
    pub max_failed: u8,
    /// The ID to assign to a single dead letter that [has none of its own](DeadLetterKind::NeedsId), or whose ID was
    /// [reused](Redrivability::IdReused).
    pub as_id: Option<MessageId>,
    /// Whether messages run although they have [expired](crate::Delivery::expires_at). By default, their dead letters
    /// are skipped.
    #[serde(default)]
    pub include_expired: bool,
    /// Whether dead letters run although they have made a job through `on_dead_letter`. By default they are skipped,
    /// because [that job](crate::jobs::FailedMessage) may have undone the finished steps, which do not run again.
    #[serde(default)]
    pub include_hooked: bool,
    /// Whether dead letters run although they were [imported](Operator::collect_unless_completed) without a record of
    /// their ID. By default they are left out, because they may be a broker's copies of dead letters that were redriven
    /// long ago.
    #[serde(default)]
    pub include_unrecorded: bool,
}

impl Default for RedriveOptions {
    fn default() -> Self {
        Self {
            rate: 100,
            max_failed: 20,
            as_id: None,
            include_expired: false,
            include_hooked: false,
            include_unrecorded: false,
        }
    }
}

impl RedriveOptions {
    /// Returns whether the dead letters that were imported without a record stay. An assigned ID has no past.
    pub(in crate::operator) const fn skips_unrecorded(&self) -> bool {
        !self.include_unrecorded && self.as_id.is_none()
    }

    /// Validates the options, and returns the kinds of dead letters that belong in a plan's `numbers`.
    async fn check(&self, operator: &Operator, selection: &Selection) -> Result<[DeadLetterKind; 2]> {
        within("rate", &self.rate, 1..=10_000)?;
        within("max_failed", &self.max_failed, 0..=100)?;
        let without_id = [DeadLetterKind::NeedsId, DeadLetterKind::Foreign];
        let needs_id = selection.parts.values().any(|part| !part.numbers_of_kind(&without_id).is_empty());
        match self.as_id {
            None => Ok([DeadLetterKind::Operation, DeadLetterKind::Foreign]),
            Some(_) if selection.len() <= 1 && needs_id => Ok(without_id),
            Some(_) if selection.len() == 1 && operator.is_id_reused(selection).await? => {
                Ok([DeadLetterKind::Operation; 2])
            }
            Some(_) => Err(InvalidSetting::new(
                "as_id",
                "can be used only with exactly one dead letter that has no ID of its own",
            )
            .into()),
        }
    }
}

/// The plan of a redrive. Its JSON is a stored format.
#[derive(Serialize, Deserialize)]
pub(crate) struct Plan {
    queue: String,
    pub(crate) at: Timestamp,
    pub(crate) actor: Actor,
    pub(crate) options: RedriveOptions,
    /// A stored plan can lack the description of its selection.
    what: Option<String>,
    /// The row numbers of the dead letters, delta-encoded.
    pub(crate) numbers: Vec<u64>,
    /// The same for the dead letters that [need an ID](DeadLetterKind::NeedsId), which follow the others.
    #[serde(default)]
    pub(crate) without_id: Vec<u64>,
    /// The plain numbers of the dead letters that must not run in ascending order. They come last.
    #[serde(default)]
    reordered: Vec<u64>,
}

/// The result of [`Operator::redrive`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Started {
    /// The [IDs](Redrive::id) of the redrives that were created, one for each queue.
    pub redrives: Vec<String>,
    /// The number of outbox messages that are already back in their queue.
    pub resent: u64,
    /// The number of dead letters that were skipped, because they can't be read.
    pub left: u64,
    /// The number of dead letters that were left out. See [`RedriveOptions::include_unrecorded`].
    pub unrecorded: u64,
}

/// The state of a redrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RedriveState {
    /// It is waiting for a worker of its scope, or for an earlier redrive to end.
    Waiting,
    /// A worker is executing it.
    Running,
    /// A stop was requested, and the worker has not seen the request yet.
    Stopping,
    /// Every dead letter has been processed. Some messages can still be [in flight](RedriveCounts::under_way).
    Done,
    /// An operator stopped it.
    Stopped,
    /// It stopped automatically, because too many messages failed again.
    Halted,
}

impl RedriveState {
    /// Returns whether the state is final.
    #[must_use]
    pub const fn has_ended(self) -> bool {
        matches!(self, Self::Done | Self::Stopped | Self::Halted)
    }
}

/// The dead letters of a redrive, counted by result. The counts add up to its total.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RedriveCounts {
    /// Messages that ran and have a stored outcome.
    pub done: u32,
    /// Messages that did not run, because they had been completed in the meantime or a duplicate was redriven.
    pub answered: u32,
    /// Messages that failed again, and are new dead letters.
    pub failed: u32,
    /// Dead letters that were left in place, because their ID is no longer marked as failed by the attempt that
    /// produced them, because the worker found no usable ID, or because the options exclude them.
    pub refused: u32,
    /// Dead letters that someone else had already removed.
    pub gone: u32,
    /// Messages that are in flight: redriven, but without an outcome yet.
    #[doc(alias = "in_flight")]
    pub under_way: u32,
    /// Dead letters that have not been processed yet.
    pub left: u32,
}

/// Explains why a running redrive with messages in flight may show no progress.
#[must_use]
pub fn explain_redrive_wait(redrive: &Redrive) -> Option<&'static str> {
    (redrive.state == RedriveState::Running && redrive.counts.under_way > 0).then_some(
        "The redrive waits for its messages in flight. One that runs or waits for a retry can delay the others, but one \
         that snoozes does not. With nothing left to start, it gives way to the next redrive.",
    )
}

/// A redrive and its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Redrive {
    /// The redrive's ID, which is eight hexadecimal digits.
    pub id: String,
    /// The queue that holds its dead letters.
    pub queue: String,
    /// Who requested the redrive, and why.
    #[serde(flatten)]
    pub actor: Actor,
    /// The selection and its errors, as the audit log describes them. A selection that spans several queues has a
    /// redrive for each. It is `None` if the redrive was stored without a description.
    pub what: Option<String>,
    /// When it was requested.
    pub at: Timestamp,
    /// Its current state.
    pub state: RedriveState,
    /// The number of dead letters that it covers.
    pub total: usize,
    /// The results so far.
    #[serde(flatten)]
    pub counts: RedriveCounts,
    #[serde(skip)]
    entry: EntryId,
}

pub(crate) fn short_id(entry: EntryId) -> String {
    entry.to_string().chars().take(8).collect()
}

/// Returns the key under which a plan is accepted. Only accepted entries have a note.
pub(crate) fn plan_key(entry: EntryId) -> Result<DedupKey, StoreError> {
    let key = Scope::new(REDRIVES_PREFIX)
        .and_then(|scope| Ok(DedupKey::new(scope, MessageId::new(entry.to_string())?)));
    key.map_err(|_| encoding_error())
}

fn delta_encode<T: Copy + Default + std::ops::Sub<Output = T>>(ascending: &[T]) -> Vec<T> {
    ascending
        .iter()
        .scan(T::default(), |last, &number| Some(number - std::mem::replace(last, number)))
        .collect()
}

pub(crate) fn delta_decode<T: Copy + Into<u64>>(deltas: &[T]) -> impl Iterator<Item = u64> {
    deltas.iter().scan(0u64, |sum, &delta| {
        *sum = sum.saturating_add(delta.into());
        Some(*sum)
    })
}

impl Operator {
    /// Starts a redrive of `selection`. It continues without the caller and survives restarts; follow it with
    /// [`redrives`](Self::redrives).
    ///
    /// For jobs, and consumers with lanes, dead letters with the same [key](crate::Delivery::key) run one at a time, in
    /// their original order. They run concurrently with new messages of that key, unless they
    /// [hold it](crate::worker::DurableRetries::dead_letter_holds_key).
    ///
    /// Redrives of one scope run one after another, and dead letters that an earlier redrive has taken count as
    /// `gone`. A redrive with nothing left to start gives way to the next one, while its messages in flight continue.
    /// [`RedriveOptions`] describes the ramp-up and when a redrive halts.
    ///
    /// Any worker of the scope can run a message, so those workers must be able to handle each other's messages. It
    /// gets the headers `einmal-redrives` and `einmal-failed-before`. If it fails again, its new dead letter goes only
    /// to the store. Outbox messages are resent under their original IDs.
    ///
    /// What happens to each dead letter depends on its message ID:
    ///
    /// | The ID | The dead letter |
    /// |---|---|
    /// | is still marked as failed, or was forced or forgotten | runs |
    /// | has been completed since, with the same content | is removed without running |
    /// | has been completed with other content, or the worker can't compare it | is skipped; assign an ID to run it |
    /// | is being processed again | is skipped |
    /// | has failed again since | is skipped; redrive the newer dead letter instead |
    /// | is past its retention | **runs, even if it was completed since** |
    /// | is missing or taken (`bad_id`, `conflict`) | runs if the worker now finds a new ID, and is skipped otherwise |
    ///
    /// If a dead letter is skipped and no other delivery will come, force its ID and redrive it again. Workers of jobs
    /// skip dead letters without an ID of their own. You can assign an ID to a single such dead letter
    /// once (`einmal redrive --as`), provided that the store doesn't know that ID.
    ///
    /// An expired message is skipped, unless the options [include it](RedriveOptions::include_expired).
    /// So is a dead letter that has [made a job](RedriveOptions::include_hooked), or that was
    /// [imported without a record](RedriveOptions::include_unrecorded).
    ///
    /// Messages that the broker or another program dead-lettered have the reason `foreign`. The worker determines their
    /// IDs during the redrive, which is refused with `per_topic` or position-based IDs.
    ///
    /// Steps remain as long as the store or its archive has their dead letter, and are deleted with it. If the store
    /// has neither a dead letter nor a record of the ID, they are removed a year after the last step, or after 30 days
    /// for jobs and HTTP requests. **Import a broker's dead letters within that year**, or their redrive repeats the
    /// steps.
    ///
    /// # Errors
    /// When the store fails, or the options are invalid for this selection.
    pub async fn redrive(
        &self,
        selection: &Selection,
        options: &RedriveOptions,
        actor: &Actor,
    ) -> Result<Started> {
        let kinds = options.check(self, selection).await?;
        self.begin_action("redrive", selection, false, actor).await?;
        let mut started = Started::default();
        for (queue, part) in &selection.parts {
            let mut to_redrive = part.numbers_of_kind(&kinds);
            let to_resend = part.numbers_of_kind(&[DeadLetterKind::Sent]);
            let without_id = match options.as_id {
                Some(_) => Vec::new(),
                None => part.numbers_of_kind(&[DeadLetterKind::NeedsId]),
            };
            let planned = to_redrive.len() + without_id.len();
            started.left += (part.dead_letters.len() - planned - to_resend.len()) as u64;
            self.store.remove_rows(queue, &part.duplicates).await?;
            for numbers in to_resend.chunks(512) {
                started.resent += self.call(self.queue()?.resend(queue, numbers.to_vec())).await?;
            }
            let Arranged { reordered, unrecorded } = self.arrange(queue, &mut to_redrive, options).await?;
            started.unrecorded += unrecorded as u64;
            if planned == unrecorded {
                continue;
            }
            let actor = actor.clone();
            let options = options.clone();
            let plan = Plan {
                queue: queue.to_string(),
                at: self.now(),
                actor,
                options,
                what: Some(selection.description()),
                numbers: delta_encode(&to_redrive),
                without_id: delta_encode(&without_id),
                reordered,
            };
            let entry = new_row(
                redrive_queue(queue),
                serde_json::to_vec(&plan).map_err(|_| encoding_error())?.into(),
            );
            started.redrives.push(short_id(entry.id));
            let request =
                AcceptRequest { key: plan_key(entry.id)?, fingerprint: None, failed_in: None, entry };
            self.call(self.queue()?.accept(vec![request])).await?;
        }
        Ok(started)
    }

    /// Returns the open redrives and the last ten finished ones of each queue, newest first.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn redrives(&self) -> Result<Vec<Redrive>> {
        let mut all: Vec<Redrive> = Vec::new();
        for counts in self
            .store
            .all_counts()
            .await?
            .into_iter()
            .filter(|counts| counts.queue.as_str().starts_with(REDRIVES_PREFIX))
            .collect::<Vec<_>>()
        {
            // Read the finished ones last, so that a redrive that ends in between is still found.
            for row in self.store.rows(counts.queue.clone(), ListKind::Waiting).all().await? {
                let Some(note_state) = self.call(self.queue()?.note(row.id, NoteRequest::Read)).await? else {
                    continue;
                };
                let state = match (note_state.cancel, counts.is_held && !note_state.note.is_empty()) {
                    (true, _) => RedriveState::Stopping,
                    (false, true) => RedriveState::Running,
                    (false, false) => RedriveState::Waiting,
                };
                let mut redrive =
                    read_redrive(&row, state, |total| Some(Progress::read(&note_state.note)?.counts(total)));
                // A stopped redrive with no worker and nothing in flight has ended. Only its cleanup is left for the
                // next worker.
                if let Some(idle) = redrive
                    .as_mut()
                    .filter(|redrive| note_state.cancel && !counts.is_held && redrive.counts.under_way == 0)
                {
                    idle.state = RedriveState::Stopped;
                }
                all.extend(redrive);
            }
            for row in self.store.rows(counts.queue, ListKind::Dead).all().await? {
                let state = match row.reason.as_deref() {
                    Some(DONE) => RedriveState::Done,
                    Some(HALTED) => RedriveState::Halted,
                    _ => RedriveState::Stopped,
                };
                all.retain(|redrive| redrive.entry != row.id);
                all.extend(read_redrive(&row, state, |total| final_counts(&row, total)));
            }
        }
        all.sort_by_key(|redrive| Reverse(redrive.at));
        Ok(all)
    }

    /// Returns a warning for each unfinished redrive that is affected by archiving `selection`. If the selection is
    /// already archived, the warnings say that the redrives of its queues do not run it.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn describe_pending_redrives(&self, selection: &Selection) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        for redrive in self.redrives().await? {
            if !matches!(redrive.state, RedriveState::Waiting | RedriveState::Running) {
                continue;
            }
            let name = format!("Redrive {}, started by {},", redrive.id, redrive.actor.who);
            if let count @ 1.. = self.count_pending(&redrive, selection).await? {
                warnings.push(format!(
                    "{name} has yet to run {count} of these dead letters. It skips those that you archive."
                ));
            } else if selection.is_archived
                && selection.groups().iter().any(|group| group.example.queue == redrive.queue)
            {
                warnings.push(format!("{name} has not ended, but it will not run these dead letters, because they were archived."));
            }
        }
        Ok(warnings)
    }

    /// Counts the dead letters of `selection` that `redrive` has yet to examine.
    async fn count_pending(&self, redrive: &Redrive, selection: &Selection) -> Result<usize> {
        let Some((queue, part)) = selection.parts.iter().find(|(queue, _)| queue.as_str() == redrive.queue)
        else {
            return Ok(0);
        };
        let rows = self.store.rows(redrive_queue(queue), ListKind::Waiting).all().await?;
        let row = rows.iter().find(|row| row.id == redrive.entry);
        let Some(plan) = row.and_then(|row| serde_json::from_slice::<Plan>(&row.body).ok()) else {
            return Ok(0);
        };
        let selected = part.numbers();
        let examined = redrive.total.saturating_sub(redrive.counts.left as usize);
        Ok(plan.all_numbers().skip(examined).filter(|number| selected.binary_search(number).is_ok()).count())
    }

    /// Stops `redrive`, so that it enqueues no more dead letters. Messages in flight still run. Returns `false` if it
    /// had already ended.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn stop_redrive(&self, redrive: &Redrive, actor: &Actor) -> Result<bool> {
        let what = redrive.what.as_ref().map(|what| format!(" of {what}")).unwrap_or_default();
        self.record(actor, "stop", format!("redrive {}{what}", redrive.id), None).await?;
        Ok(self.call(self.queue()?.note(redrive.entry, NoteRequest::Cancel)).await?.is_some())
    }
}

/// Reads the counts of an ended redrive. The dead letters that the stored counts omit count as refused.
fn final_counts(row: &Listed, total: usize) -> Option<RedriveCounts> {
    let counts = serde_json::from_str(row.history.last_error.as_ref()?).ok()?;
    let RedriveCounts { done, answered, failed, gone, under_way, left, .. } = counts;
    let others = [done, answered, failed, gone, under_way, left];
    let refused = others.into_iter().fold(u32::try_from(total).ok()?, u32::saturating_sub);
    Some(RedriveCounts { refused, ..counts })
}

/// Decodes the plan in `row`. `counts` receives the plan's total number of dead letters.
fn read_redrive(
    row: &Listed,
    state: RedriveState,
    counts: impl FnOnce(usize) -> Option<RedriveCounts>,
) -> Option<Redrive> {
    let Plan { queue, at, actor, what, numbers, without_id, reordered, .. } =
        serde_json::from_slice(&row.body).ok()?;
    let id = short_id(row.id);
    let total = numbers.len() + without_id.len() + reordered.len();
    Some(Redrive { id, queue, actor, what, at, state, total, counts: counts(total)?, entry: row.id })
}

impl Plan {
    pub(crate) fn all_numbers(&self) -> impl Iterator<Item = u64> {
        delta_decode(&self.numbers)
            .chain(delta_decode(&self.without_id))
            .chain(self.reordered.iter().copied())
    }

    pub(crate) fn queue(&self) -> Option<QueueName> {
        QueueName::new(&self.queue).ok()
    }
}

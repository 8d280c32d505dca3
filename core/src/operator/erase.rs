//! Erases a customer's data from the whole store.
//!
//! - `redaction` decides what matches, and collects the report.
//! - `events` protects the other events of a matching message.
//! - `records` rewrites the records of keys.
//! - `steps` removes the steps of erased messages.
//!
//! Each system table is redacted by the module that owns its format. The index has only hashes.

mod events;
mod records;
mod redaction;
mod steps;

use std::fmt;

use serde::Serialize;

pub(super) use self::events::Match;
pub(super) use self::redaction::Redaction;
use super::queues::{CANCELLED, is_own_work};
use super::record_key::WantedKey;
use super::spelling::Needle;
use super::{Actor, DeadLetterInfo, DeadLetterKind, Operator, Result, Task, archive};
use crate::error::InvalidSetting;
use crate::message::id::DedupKey;
use crate::store::queue::{Counts, ListKind};
use crate::store::system_tables::{archive_queue, is_internal};

/// The data that [`Operator::erase`] removes: whatever has any of these texts or record keys. `Debug` omits them.
///
/// Texts are also found in UTF-16, Latin-1 and Base64, and with the escapes of JSON, URLs and XML, and HTML's names for
/// letters and common signs. An accented letter does not match its decomposed form. A text of only letters matches the
/// caller in a scope such as `http:ada`, but not the name of a consumer or topic. A hyphen or underscore joins words,
/// so `Jörg Müller` does not match `Hans-Jörg Müller`. Pass the longer word to erase it.
///
/// # Examples
///
/// ```
/// use einmal::operator::{Actor, Erasure, Operator, OperatorError};
///
/// # async fn example(operator: Operator) -> Result<(), OperatorError> {
/// let erasure = Erasure::default().text("ada@example.com").record_key("42");
/// let report = operator.erase(&erasure, &Actor::new("grace", "request 4711")).await?;
/// assert_eq!(report.remaining, 0, "repeat the erasure later");
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Default)]
#[must_use]
pub struct Erasure {
    texts: Vec<Needle>,
    /// The texts again, because a text also names a binary key.
    texts_as_keys: Vec<WantedKey>,
    record_keys: Vec<WantedKey>,
    within_words: bool,
    whole_messages: bool,
    pub(super) cancels_pending: bool,
}

impl fmt::Debug for Erasure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Erasure").finish_non_exhaustive()
    }
}

impl Erasure {
    /// Adds a text of at least three characters. It is searched everywhere as a whole word, in the
    /// [usual spellings](super::ContentFilter::payload_contains).
    pub fn text(mut self, text: &str) -> Self {
        self.texts.push(Needle::new(text));
        self.texts_as_keys.push(WantedKey::new(text));
        self
    }

    /// Adds the messages that have this [record key](super::ContentFilter::record_key) or ordering key. A key that
    /// differs only in case is a [near match](ErasureReport::near_matches), unless it comes from a field or a format,
    /// and so is stored only as a hash.
    pub fn record_key(mut self, key: &str) -> Self {
        self.record_keys.push(WantedKey::new(key));
        self
    }

    /// Sets whether texts also match within longer words, so that `cus_42` matches `cus_421`. The default is `false`.
    pub fn within_words(self, within_words: bool) -> Self {
        Self { within_words, ..self }
    }

    /// Sets whether matching jobs, outbox messages and messages that wait for a retry are cancelled. By default they
    /// remain, because one may be the customer's refund, or tell another service to erase the customer. So do the dead
    /// letters of jobs and of the outbox, unless they are archived.
    pub fn cancel_pending(self, cancels_pending: bool) -> Self {
        Self { cancels_pending, ..self }
    }

    /// Sets whether to erase all events of a matching message that has [several](crate::format::Decoded::Many), even
    /// those of other people. By default they [remain](Obstacle::SharedMessage), and so does their message.
    pub fn whole_messages(self, whole_messages: bool) -> Self {
        Self { whole_messages, ..self }
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        if self.texts.iter().any(|text| text.char_count() < 3) {
            Err(InvalidSetting::new(
                "text",
                "must have at least 3 characters, or it would match unrelated data",
            ))
        } else if self.record_keys.iter().any(WantedKey::is_empty) {
            Err(InvalidSetting::new("record_key", "must not be empty"))
        } else if self.texts.is_empty() && self.record_keys.is_empty() {
            Err(InvalidSetting::new("erasure", "needs a text or a record key"))
        } else {
            Ok(())
        }
    }
}

/// What an erasure has changed, or would change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ErasureReport {
    /// Deleted dead letters, including archived ones and the outbox messages that were just cancelled.
    pub dead_letters: u64,
    /// Cancelled jobs and waiting messages.
    pub cancelled: u64,
    /// Held messages that run out of order, because the message that holds their key is erased. It is an estimate if a
    /// queue has more than 10,000 entries.
    pub released: u64,
    /// Deleted payloads that were stored once for several events.
    pub originals: u64,
    /// Outcomes that lost their result or error. Their duplicates are still detected.
    pub outcomes: u64,
    /// Removed steps. They run again if their message does.
    pub steps: u64,
    /// Records that were removed because their ID or scope contains a text. Their duplicates run again.
    pub forgotten: u64,
    /// Redacted audit entries, redrives, pauses and worker reports.
    pub log_entries: u64,
    /// Matches that remain because of an [`Obstacle`].
    pub remaining: u64,
    /// Places that were left alone, because they have a text only [within a longer word](Erasure::within_words).
    pub within_words: u64,
    /// The first 1000 of those places, and of the messages whose key differs from a [record key](Erasure::record_key)
    /// only in case. Their IDs are not redacted, so that you can inspect them.
    pub near_matches: Vec<String>,
    /// Messages and results that could not be searched, because they are compressed.
    pub unchecked: u64,
    /// Up to 20 descriptions of erased messages and records, and as many for each obstacle. Those whose ID and key
    /// don't match come first, because they may be another customer's.
    pub examples: Vec<Occurrence>,
}

impl ErasureReport {
    /// Returns the total number of changes.
    #[must_use]
    pub const fn changes(&self) -> u64 {
        self.dead_letters
            + self.originals
            + self.cancelled
            + self.outcomes
            + self.steps
            + self.forgotten
            + self.log_entries
    }
}

/// A place where an erasure found data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Occurrence {
    /// Its description, which does not include the searched texts.
    pub name: String,
    /// Why the data remains, if it does.
    pub obstacle: Option<Obstacle>,
    /// The number of places that have this description.
    pub count: u64,
    #[serde(skip)]
    matched_by: MatchedBy,
}

/// The part of a message or record by which it matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MatchedBy {
    /// Only its content, which may merely mention the customer.
    Content,
    IdOrKey,
}

/// Why data can't be erased yet. `Display` says what to do before you repeat the erasure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Obstacle {
    /// It is in a waiting job or message, or in the dead letter of a job or of the outbox, and
    /// [`Erasure::cancel_pending`] is not set.
    Pending,
    /// Its message is being processed, its dead letter is pending, or a worker has yet to release the key that it held.
    InFlight,
    /// An unfinished redrive has it, or may store it again.
    Redrive,
    /// A running worker reports it in an error.
    Worker,
    /// It is in an outcome, and only a store with a queue can [erase one](crate::store::queue::QueueStore::erase_outcome).
    Store,
    /// It is in a message with several events, some of which may be other people's, and [`Erasure::whole_messages`] is
    /// not set.
    SharedMessage,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pending => "it has yet to run or be delivered; wait for that (a dead letter needs a redrive), or cancel it",
            Self::InFlight => "a worker has yet to finish its message, or to release its key; wait for that",
            Self::Redrive => "it may store the data again; wait for a worker to end it",
            Self::SharedMessage => {
                "its message has the data, but also other events; redrive those or let them run, or erase them too \
                 (a message that is not split yet runs all of its events)"
            }
            Self::Store => {
                "a store without a queue can't erase it without letting a duplicate run; wait until its retention \
                 ends, or forget its ID if no duplicate can arrive"
            }
            Self::Worker => {
                "it reports the data in an error; wait until that health issue clears, or restart it"
            }
        })
    }
}

impl Operator {
    /// Returns what [`erase`](Self::erase) would do, without writing anything.
    ///
    /// # Errors
    /// See [`erase`](Self::erase).
    pub async fn preview_erasure(&self, erasure: &Erasure) -> Result<ErasureReport> {
        erasure.check()?;
        Box::pin(self.run_erasure(Redaction::new(erasure, true))).await
    }

    /// Permanently removes the matching data from dead letters, the archive, outcomes, the audit log and all other
    /// records of Einmal. It reads the whole store, and asks the [workers](Self::workers) for their reports. Repeat it
    /// while matches [remain](ErasureReport::remaining).
    ///
    /// An outcome loses its content in one write, so its duplicates never run. Only a record whose ID or scope matches
    /// is [forgotten](ErasureReport::forgotten).
    ///
    /// # Errors
    /// When the store fails, `erasure` is empty or has too short a text, or more than a million messages match.
    pub async fn erase(&self, erasure: &Erasure, actor: &Actor) -> Result<ErasureReport> {
        erasure.check()?;
        let mut actor = actor.clone();
        Redaction::new(erasure, false).actor(&mut actor);
        self.record(&actor, "erase", "everything that matches a search".to_owned(), None).await?;
        Box::pin(self.run_erasure(Redaction::new(erasure, false))).await
    }

    /// Removes the errors of one message from past redrives and the audit log, as
    /// [`Decision::Forget`](super::Decision::Forget) does. Returns whether there were any.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn forget_errors(&self, key: &DedupKey) -> Result<bool> {
        let erasure = Erasure::default();
        let mut redaction = Redaction::new(&erasure, false);
        redaction.keys.insert(key.clone());
        Box::pin(self.redact_redrives(&mut redaction)).await?;
        Box::pin(self.redact_audit(&mut redaction)).await?;
        Ok(redaction.report.log_entries > 0)
    }

    /// Searches in the direction in which messages move, so that none is missed on its way.
    async fn run_erasure(&self, mut redaction: Redaction<'_>) -> Result<ErasureReport> {
        self.find_erased_steps(&mut redaction).await?;
        self.find_split_messages(&mut redaction).await?;
        for counts in self.store.all_counts().await? {
            if counts.waiting > 0 && !is_internal(&counts.queue) {
                self.erase_entries(&counts.queue, &mut redaction).await?;
            }
        }
        let mut tables = self.store.all_counts().await?;
        let mut dead_letters = Vec::new();
        tables.retain(|counts| !is_internal(&counts.queue) || counts.queue == archive_queue());
        tables.sort_by_key(|counts| is_internal(&counts.queue));
        for table in tables {
            let numbers = self.find_erased(&table, &mut redaction).await?;
            self.count_released(&table.queue, &numbers, &mut redaction).await?;
            dead_letters.push((table.queue, numbers));
        }
        self.erase_records(&mut redaction).await?;
        self.redact_redrives(&mut redaction).await?;
        redaction.end_place(|| "the redrives".to_owned());
        self.redact_audit(&mut redaction).await?;
        redaction.end_place(|| "the audit log".to_owned());
        self.redact_pauses(&mut redaction).await?;
        redaction.end_place(|| "the pauses".to_owned());
        self.redact_history(&mut redaction).await?;
        redaction.end_place(|| "the workers' history".to_owned());
        self.erase_steps(&mut redaction).await?;
        // Dead letters go last, because a repeated erasure needs them to find their messages' other traces.
        if !redaction.is_preview {
            for (table, numbers) in dead_letters {
                self.store.remove_rows(&table, &numbers).await?;
            }
        }
        self.erase_originals(&mut redaction).await?;
        self.redact_reports(&mut redaction).await?;
        redaction.end_place(|| "the workers' reports".to_owned());
        Ok(redaction.report)
    }

    /// Returns the numbers of the matching dead letters in a queue or the archive.
    async fn find_erased(&self, table: &Counts, redaction: &mut Redaction<'_>) -> Result<Vec<u64>> {
        let mut rows = self.store.rows(table.queue.clone(), ListKind::Dead);
        let mut numbers = Vec::new();
        let mut done = 0;
        let total = usize::try_from(table.dead_letters()).unwrap_or(usize::MAX);
        while let Some(mut row) = rows.next().await? {
            done += 1;
            self.report_step(Task::Searching, done, total);
            let mut queue = table.queue.clone();
            if let Some(unpacked) = is_internal(&queue).then(|| archive::unpack(&row)).flatten() {
                (queue, _, row.body) = unpacked;
            }
            let matched = self.match_message((&queue, &row), &[], redaction).await?;
            if matched != Match::None {
                let (found, _) = DeadLetterInfo::read(&queue, &row, self.now());
                let id = redaction.quote(found.message_id());
                let scope = redaction.quote(&found.scope);
                let name = format!("dead letter {id} of {scope}");
                if matched == Match::Shared {
                    redaction.leave(name, Obstacle::SharedMessage);
                    continue;
                }
                // An operator has already given up a cancelled outbox message.
                if !redaction.erasure.cancels_pending
                    && is_own_work(&table.queue)
                    && found.reason != CANCELLED
                {
                    redaction.leave(name, Obstacle::Pending);
                    redaction.spared.extend(found.key);
                    continue;
                }
                redaction.list(name, redaction.matched_by((&queue, &row.body), found.key.as_ref()));
                redaction.report.dead_letters += 1;
                redaction.release_original(&queue, &row.body);
                // The key of a conflict belongs to another message.
                redaction.add_key(found.key.filter(|_| found.kind == DeadLetterKind::Operation))?;
                numbers.push(row.number);
            }
            redaction.end_place(|| {
                let (found, _) = DeadLetterInfo::read(&queue, &row, self.now());
                let state = if is_internal(&table.queue) { "archived " } else { "" };
                format!("{state}dead letter \"{}\" of \"{}\"", found.message_id(), found.scope)
            });
        }
        Ok(numbers)
    }
}

//! Selects the dead letters for an action. The selection is fixed before the operator confirms, so later arrivals are
//! not affected.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::panic::{RefUnwindSafe, UnwindSafe};

use sha2::{Digest, Sha256};

use super::search::{Matches, Query};
use super::spelling::{Found, Needle};
use super::{DeadLetterInfo, DeadLetterKind, Group, Operator, Result, grouping};
use crate::clock::Timestamp;
use crate::error::InvalidSetting;
use crate::message::id::DedupKey;
use crate::store::queue::QueueName;

/// The maximum number of dead letters in one selection.
pub const MAX_SELECTION: usize = 1_000_000;

/// Conditions on dead letters. A dead letter must match all that are set.
///
/// `error` and `headers` are not indexed: they read each dead letter that matches the other conditions. To filter
/// by record key or payload, use [`Operator::matching`].
///
/// # Examples
///
/// ```
/// use einmal::MemoryStore;
/// use einmal::operator::{Filter, Operator};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// // Select the dead letters of one consumer that ran out of attempts.
/// let filter =
///     Filter { scope: Some("billing".into()), reason: Some("attempts".into()), ..Filter::default() };
/// let selection = Operator::new(MemoryStore::default()).select(&filter).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// Matches this [scope](DeadLetterInfo::scope).
    pub scope: Option<String>,
    /// Matches this [reason](DeadLetterInfo::reason).
    pub reason: Option<String>,
    /// Matches if the [error](DeadLetterInfo::error) contains this text, ignoring case.
    pub error: Option<String>,
    /// Matches this [group](Group::id) or [variant](super::Variant::id).
    pub group: Option<String>,
    /// Matches any of these message IDs.
    pub ids: Vec<String>,
    /// Matches if the dead letter's own [ID](DeadLetterInfo::id) starts with this text.
    pub letter: Option<String>,
    /// Matches if all of these headers are present, with the given value if there is one.
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    /// Matches dead letters from this time on.
    pub since: Option<Timestamp>,
    /// Matches dead letters up to this time, inclusive.
    pub until: Option<Timestamp>,
    /// Stops after this many matches.
    pub limit: Option<usize>,
    /// Searches the archive instead of the queues.
    pub archived: bool,
}

impl Filter {
    pub(super) fn matches(&self, dead_letter: &DeadLetterInfo) -> bool {
        let has_header = |(name, wanted): &(String, Option<Vec<u8>>)| {
            let mut values = dead_letter.delivery.iter().flat_map(|delivery| delivery.header(name));
            values.any(|value| wanted.is_none() || value.map(AsRef::as_ref) == wanted.as_deref())
        };
        let has_text = |text: &String| {
            dead_letter.error.as_ref().is_some_and(|error| {
                let contains = |error: &str| error.to_lowercase().contains(&text.to_lowercase());
                // The text may have been copied from a group's title, with its placeholders.
                contains(error)
                    || contains(&super::error_heading(error))
                    || text.contains(['#', '<'])
                        && (contains(&dead_letter.pattern().group)
                            || contains(&grouping::Pattern::with_names(error)))
            })
        };
        let id = dead_letter.message_id();
        let is_in_group = |group: &String| {
            let DeadLetterInfo { scope, reason, .. } = dead_letter;
            let pattern = dead_letter.pattern();
            *group == pattern.group_id(scope, reason) || *group == pattern.variant_id(scope, reason)
        };
        self.scope.as_ref().is_none_or(|scope| *scope == dead_letter.scope)
            && self.reason.as_ref().is_none_or(|reason| *reason == dead_letter.reason)
            && self.error.as_ref().is_none_or(has_text)
            && (self.ids.is_empty() || self.ids.iter().any(|wanted| wanted == id))
            && self.letter.as_ref().is_none_or(|start| dead_letter.id.starts_with(start))
            && self.headers.iter().all(has_header)
            && self.since.is_none_or(|since| since <= dead_letter.at)
            && self.until.is_none_or(|until| dead_letter.at <= until)
            && self.group.as_ref().is_none_or(is_in_group)
    }

    /// Describes the filter for the audit log. Search texts and header values are omitted, because they can be as
    /// sensitive as payloads. The errors of the selected `groups` take the place of a group's ID.
    fn description(&self, groups: &[Group], has_content: bool) -> String {
        let texts = [("scope", &self.scope), ("reason", &self.reason), ("dead letter", &self.letter)];
        let texts = texts.into_iter().filter_map(|(name, text)| Some(format!("{name} {:?}", text.as_ref()?)));
        let ids = self.ids.iter().take(10).map(|id| format!("id {id:?}"));
        let headers = self.headers.iter().map(|(name, _)| format!("header {name:?}"));
        // The errors that a search finds would repeat its text.
        let errors = match (has_content, &self.error) {
            (true, _) => Some("a given record key or payload".to_owned()),
            (_, Some(_)) => Some("a given text in the error".to_owned()),
            _ => self.describe_errors(groups),
        };
        errors.into_iter().chain(texts).chain(ids).chain(headers).collect::<Vec<_>>().join(", ")
    }

    fn describe_errors(&self, groups: &[Group]) -> Option<String> {
        let mut counts = BTreeMap::<&str, u64>::new();
        for group in groups {
            let selected = group.variants.iter().find(|variant| self.group.as_ref() == Some(&variant.id));
            if let Some(error) = selected.map(|variant| &variant.error).or(group.error.as_ref()) {
                *counts.entry(if error.is_empty() { &group.reason } else { error }).or_default() +=
                    group.count;
            }
        }
        let mut errors = Vec::from_iter(counts);
        errors.sort_by_key(|(_, count)| Reverse(*count));
        let noun = match errors.len() {
            0 => return None,
            1 => "error",
            _ => "errors",
        };
        Some(format!("{noun} {}", grouping::describe(errors, groups.iter().map(|group| group.count).sum())))
    }
}

/// A fixed set of dead letters, created by [`Operator::select`].
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// The selected dead letters of each queue.
    pub(super) parts: BTreeMap<QueueName, Part>,
    pub(super) is_archived: bool,
    groups: Vec<Group>,
    /// A description of the filter, for the audit log.
    filter: String,
    /// The key for the audit log, if a single dead letter is selected.
    pub(super) key: Option<DedupKey>,
    pub(super) len: usize,
}

// Only a message could make a group's example unsafe to unwind, and examples have none.
impl UnwindSafe for Selection {}
impl RefUnwindSafe for Selection {}

/// The row numbers of one queue's selected dead letters and of their duplicates, each in ascending order.
#[derive(Clone, Debug, Default)]
pub(super) struct Part {
    pub(super) dead_letters: Vec<(u64, DeadLetterKind)>,
    pub(super) duplicates: Vec<u64>,
}

impl Part {
    pub(super) fn numbers(&self) -> Vec<u64> {
        self.dead_letters.iter().map(|(number, _)| *number).collect()
    }

    pub(super) fn numbers_of_kind(&self, wanted: &[DeadLetterKind]) -> Vec<u64> {
        self.dead_letters
            .iter()
            .filter(|(_, kind)| wanted.contains(kind))
            .map(|(number, _)| *number)
            .collect()
    }
}

impl Selection {
    /// Returns the number of dead letters.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the selection is empty.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns whether any of the selected dead letters is in `queue`, as named by
    /// [`Redrive::queue`](super::Redrive::queue).
    #[must_use]
    pub fn includes_queue(&self, queue: &str) -> bool {
        self.parts.keys().any(|name| name.as_str() == queue)
    }

    /// Returns a hash that is equal for equal selections. A web page uses it to check that it acts on the same
    /// selection that it displayed.
    #[must_use]
    pub fn digest(&self) -> String {
        let mut hash = Sha256::new();
        for (queue, part) in &self.parts {
            hash.update(format!("{queue}\0{}\0", part.dead_letters.len()));
            part.dead_letters.iter().for_each(|(number, _)| hash.update(number.to_be_bytes()));
        }
        hex::encode(hash.finalize())
    }

    /// Narrows the selection to the newest dead letter of each queue.
    pub(super) fn retain_newest(&mut self) {
        for part in self.parts.values_mut() {
            part.dead_letters = Vec::from_iter(part.dead_letters.pop());
        }
        self.len = self.parts.values().map(|part| part.dead_letters.len()).sum();
    }

    /// Returns the groups of the selected dead letters, largest first.
    #[must_use]
    pub fn groups(&self) -> &[Group] {
        &self.groups
    }

    /// Describes the selection as the audit log does, such as `3 dead letters with error "HTTP 503"`.
    #[must_use]
    pub fn description(&self) -> String {
        let dead_letters = super::audit::count_dead_letters(self.len);
        if self.filter.is_empty() { dead_letters } else { format!("{dead_letters} with {}", self.filter) }
    }
}

impl Operator {
    /// Selects the dead letters that match `filter` now.
    ///
    /// A selection holds at most a million dead letters, and does not include those that arrive later.
    ///
    /// # Errors
    /// When the store fails, or more than [`MAX_SELECTION`] dead letters match.
    pub async fn select(&self, filter: &Filter) -> Result<Selection> {
        self.select_matches(&Query::new(filter)).await
    }

    /// Selects those matches of `filter` whose complete [ID](DeadLetterInfo::id) is in `ids`. If `ids` is empty, so is
    /// the selection.
    ///
    /// # Errors
    /// When the store fails, or more than [`MAX_SELECTION`] dead letters match.
    pub async fn select_ids(&self, filter: &Filter, ids: &[String]) -> Result<Selection> {
        self.select_matches(&Query::new(filter).with_ids(ids)).await
    }

    async fn select_matches(&self, query: &Query<'_>) -> Result<Selection> {
        let (all, groups) = self.find_grouped(query).await?;
        let len = Matches::total(&all);
        if len > MAX_SELECTION {
            return Err(InvalidSetting::new(
                "filter",
                format!("matches more than {MAX_SELECTION} dead letters: set a limit"),
            )
            .into());
        }
        let part = |matches: Matches| {
            let dead_letters =
                matches.summaries().map(|(_, summary)| (summary.row.number, summary.label.kind)).collect();
            (matches.view.queue.clone(), Part { dead_letters, duplicates: matches.duplicates })
        };
        let parts = all.into_iter().map(part).collect();
        let filter = query.filter.description(&groups, self.content.is_some());
        let error = query.filter.error.as_deref().map(Needle::new);
        let mut needles = error.into_iter().chain(self.content.iter().flat_map(|content| content.needles()));
        let key = groups.first().filter(|_| len == 1).and_then(|group| group.example.key.clone());
        let key =
            key.filter(|key| needles.all(|text| text.find(key.id().as_str().as_bytes()) == Found::Nowhere));
        Ok(Selection { parts, is_archived: query.filter.archived, groups, filter, key, len })
    }
}

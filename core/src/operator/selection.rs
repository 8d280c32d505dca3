//! Which letters an action is for. That is fixed before anybody is asked: what arrives later is not touched.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use sha2::{Digest, Sha256};

use super::dead_letters::Match;
use super::{Letter, LetterKind, Operator, Result};
use crate::clock::Timestamp;
use crate::dead_letter::hex;
use crate::error::InvalidSetting;
use crate::message::id::DedupKey;
use crate::store::queue::QueueName;

/// The most letters in one selection.
pub const MAX_SELECTION: usize = 1_000_000;

/// Which letters are meant: those that match all that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// Of this [scope](Letter::scope).
    pub scope: Option<String>,
    /// With this [reason](Letter::reason).
    pub reason: Option<String>,
    /// Whose [error](Letter::error) holds this text, in any letter case.
    pub error: Option<String>,
    /// Of this [group](super::Group::id).
    pub group: Option<String>,
    /// With one of these message ids.
    pub ids: Vec<String>,
    /// Whose own [id](Letter::id) begins so.
    pub letter: Option<String>,
    /// With each of these headers, and its value where one is given.
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    /// Given up then or later.
    pub since: Option<Timestamp>,
    /// Given up then or earlier.
    pub until: Option<Timestamp>,
    /// Only the first so many.
    pub limit: Option<usize>,
    /// Those in the archive, in place of the others.
    pub archived: bool,
}

impl Filter {
    pub(super) fn matches(&self, dead_letter: &Letter) -> bool {
        let has_header = |(name, wanted): &(String, Option<Vec<u8>>)| {
            let mut values = dead_letter.delivery.iter().flat_map(|delivery| delivery.header(name));
            values.any(|value| wanted.is_none() || value.map(AsRef::as_ref) == wanted.as_deref())
        };
        let has_text = |text: &String| {
            dead_letter.error.as_ref().is_some_and(|error| error.to_lowercase().contains(&text.to_lowercase()))
        };
        let id = dead_letter.key.as_ref().map_or(&*dead_letter.id, |key| key.id().as_str());
        self.scope.as_ref().is_none_or(|scope| *scope == dead_letter.scope)
            && self.reason.as_ref().is_none_or(|reason| *reason == dead_letter.reason)
            && self.error.as_ref().is_none_or(has_text)
            && (self.ids.is_empty() || self.ids.iter().any(|wanted| wanted == id))
            && self.letter.as_ref().is_none_or(|start| dead_letter.id.starts_with(start))
            && self.headers.iter().all(has_header)
            && self.since.is_none_or(|since| since <= dead_letter.at)
            && self.until.is_none_or(|until| dead_letter.at <= until)
            && self.group.as_ref().is_none_or(|group| *group == dead_letter.group())
    }

    /// For the audit log. Values of headers can hold what a payload does, and are left out.
    fn description(&self) -> String {
        let texts = [
            ("scope", &self.scope),
            ("reason", &self.reason),
            ("error", &self.error),
            ("group", &self.group),
            ("letter", &self.letter),
        ];
        let texts = texts.into_iter().filter_map(|(name, text)| Some(format!("{name} {:?}", text.as_ref()?)));
        let ids = self.ids.iter().take(10).map(|id| format!("id {id:?}"));
        let headers = self.headers.iter().map(|(name, _)| format!("header {name:?}"));
        texts.chain(ids).chain(headers).collect::<Vec<_>>().join(", ")
    }
}

/// Letters, as they were when they were selected.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// By the queue that they lie in.
    pub(super) parts: BTreeMap<QueueName, Part>,
    pub(super) is_archived: bool,
    /// Of the first.
    key: Option<DedupKey>,
    filter: String,
    len: usize,
}

/// Numbers, each list in rising order.
#[derive(Clone, Debug, Default)]
pub(super) struct Part {
    pub(super) dead_letters: Vec<(u64, LetterKind)>,
    pub(super) duplicates: Vec<u64>,
}

impl Part {
    pub(super) fn numbers_of_kind(&self, wanted: &[LetterKind]) -> Vec<u64> {
        self.dead_letters.iter().filter(|(_, kind)| wanted.contains(kind)).map(|(number, _)| *number).collect()
    }
}

impl Selection {
    /// How many letters.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Whether there is none.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Equal for the same letters. By this a page finds out that it acts on what it has shown.
    #[must_use]
    pub fn digest(&self) -> String {
        let mut hash = Sha256::new();
        for (queue, part) in &self.parts {
            hash.update(format!("{queue}\0{}\0", part.dead_letters.len()));
            part.dead_letters.iter().for_each(|(number, _)| hash.update(number.to_be_bytes()));
        }
        hex(&hash.finalize())
    }

    /// For the audit log, with the key if it is one message.
    pub(super) fn description(&self) -> (String, Option<&DedupKey>) {
        let dead_letters = super::audit::count_dead_letters(self.len);
        let description = if self.filter.is_empty() { dead_letters } else { format!("{dead_letters} with {}", self.filter) };
        (description, self.key.as_ref().filter(|_| self.len == 1))
    }
}

impl Operator {
    /// The letters that `filter` matches now.
    ///
    /// # Errors
    /// When the store failed, or they are more than [`MAX_SELECTION`].
    pub async fn select(&self, filter: &Filter) -> Result<Selection> {
        let mut selection =
            Selection { is_archived: filter.archived, filter: filter.description(), ..Selection::default() };
        self.walk(filter, |Match { dead_letter, table, number, is_duplicate, .. }| {
            let part = selection.parts.entry(table.clone()).or_default();
            if is_duplicate {
                part.duplicates.push(number);
            } else {
                part.dead_letters.push((number, dead_letter.kind));
                selection.key = selection.key.take().or(dead_letter.key);
                selection.len += 1;
            }
            if selection.len > MAX_SELECTION { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })
        .await?;
        if selection.len > MAX_SELECTION {
            return Err(InvalidSetting::new(
                "filter",
                format!("matches more than {MAX_SELECTION} letters: set a limit"),
            )
            .into());
        }
        Ok(selection)
    }
}

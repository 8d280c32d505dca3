//! The state of one erasure: what matches it, and what it has found so far.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, PoisonError};

use super::events::SplitMessages;
use super::{Erasure, ErasureReport, MatchedBy, Obstacle, Occurrence};
use crate::dead_letter::hook;
use crate::error::{ELLIPSIS, InvalidSetting, MAX_REASON_LEN};
use crate::message::delivery::KeptOriginal;
use crate::message::id::DedupKey;
use crate::operator::record_key::{KeyMatch, MessageKeys};
use crate::operator::redrive::MAX_CAUSE_CHARS;
use crate::operator::spelling::Found;
use crate::operator::{Actor, MAX_SELECTION, Report};
use crate::outbox::Content;
use crate::queue_format::StoredDeadLetter;
use crate::store::queue::{EntryId, Listed, QueueName};

pub(super) const ERASED: &str = crate::claim::state::ERASED;
/// The prefixes of the scopes that never name a caller.
const FIXED_SCOPES: [&str; 4] = ["einmal:", "jobs:", "outbox:", "webhook:"];
const MAX_EXAMPLES: usize = 20;
const MAX_NEAR_MATCHES: usize = 1000;
const MIN_CACHED_LEN: usize = 1024;
/// The first bytes of gzip, zlib, Zstandard, LZ4, Snappy and ZIP data.
const COMPRESSED: [&[u8]; 7] = [
    b"\x1f\x8b",
    b"\x78\x9c",
    b"\x78\xda",
    b"\x28\xb5\x2f\xfd",
    b"\x04\x22\x4d\x18",
    b"\xff\x06\0\0sNaPpY",
    b"PK\x03\x04",
];

pub(crate) struct Redaction<'a> {
    pub(crate) erasure: &'a Erasure,
    pub(crate) is_preview: bool,
    pub(crate) report: ErasureReport,
    /// The keys of the erased messages. Their errors and results are erased whatever they contain.
    pub(crate) keys: HashSet<DedupKey>,
    /// The entries that are cancelled. A preview leaves them in their queues.
    pub(crate) cancelled_entries: HashSet<EntryId>,
    /// The keys of the dead letters that remain. A redrive needs their records and steps.
    pub(super) spared: HashSet<DedupKey>,
    /// Those of the erased messages whose steps match.
    pub(super) matched_in_steps: HashSet<DedupKey>,
    /// The number of erased events for the table and order hash of each original.
    pub(super) erased_references: HashMap<(QueueName, u64), usize>,
    pub(super) split_messages: SplitMessages,
    /// The descriptions of the redrives that ran those messages.
    pub(crate) descriptions: Vec<String>,
    /// Whether a text was within a longer word since the last call of `end_place`.
    is_near: bool,
    /// Whether the last message that was searched differs from a match only in the case of its key.
    has_key_in_other_case: bool,
    /// The last long text that was searched, and the result. All events of a message have the same payload.
    last_search: Mutex<(Vec<u8>, Found)>,
}

impl<'a> Redaction<'a> {
    pub(super) fn new(erasure: &'a Erasure, is_preview: bool) -> Self {
        Self {
            erasure,
            is_preview,
            report: ErasureReport::default(),
            keys: HashSet::new(),
            cancelled_entries: HashSet::new(),
            spared: HashSet::new(),
            matched_in_steps: HashSet::new(),
            erased_references: HashMap::new(),
            split_messages: SplitMessages::default(),
            descriptions: Vec::new(),
            is_near: false,
            has_key_in_other_case: false,
            last_search: Mutex::default(),
        }
    }

    pub(crate) fn is_cancelled(&self, entry: &Listed) -> bool {
        self.cancelled_entries.contains(&entry.id)
    }

    fn find(&self, bytes: &[u8]) -> Found {
        if bytes.len() < MIN_CACHED_LEN {
            return self.search(bytes);
        }
        let mut last = self.last_search.lock().unwrap_or_else(PoisonError::into_inner);
        if last.0 != bytes {
            *last = (bytes.to_vec(), self.search(bytes));
        }
        last.1
    }

    fn search(&self, bytes: &[u8]) -> Found {
        match self.erasure.texts.iter().map(|text| text.find(bytes)).max().unwrap_or_default() {
            Found::WithinWord if self.erasure.within_words => Found::Whole,
            found => found,
        }
    }

    pub(super) fn has_text(&self, bytes: &[u8]) -> bool {
        self.find(bytes) == Found::Whole
    }

    /// Returns whether a text is in any of the `parts` of one item, and counts the item if that is in doubt.
    pub(super) fn is_in(&mut self, parts: &[&[u8]]) -> bool {
        let is_compressed = |part: &&[u8]| COMPRESSED.iter().any(|start| part.starts_with(start));
        match parts.iter().map(|part| self.find(part)).max().unwrap_or_default() {
            Found::Whole => return true,
            Found::WithinWord => self.is_near = true,
            Found::Nowhere if self.erasure.texts.is_empty() => {}
            Found::Nowhere => self.report.unchecked += u64::from(parts.iter().any(is_compressed)),
        }
        false
    }

    /// Reports the place that was just searched, if it is a near match.
    pub(crate) fn end_place(&mut self, name: impl FnOnce() -> String) {
        let is_within_word = std::mem::take(&mut self.is_near);
        let has_other_case = std::mem::take(&mut self.has_key_in_other_case);
        self.report.within_words += u64::from(is_within_word);
        if (is_within_word || has_other_case) && self.report.near_matches.len() < MAX_NEAR_MATCHES {
            let remark = if has_other_case { ", whose key differs only in case" } else { "" };
            self.report.near_matches.push(name() + remark);
        }
    }

    /// Searches a stored text, which may have been truncated.
    pub(crate) fn is_in_text(&mut self, text: &str) -> bool {
        // Truncation stops at a character boundary, which can be up to three bytes before the limit.
        let is_full = text.len() + 3 >= MAX_REASON_LEN || text.chars().count() == MAX_CAUSE_CHARS;
        let mut truncated = text.rsplit(ELLIPSIS).skip(usize::from(!is_full));
        let is_cut = truncated.any(|part| self.erasure.texts.iter().any(|needle| needle.is_cut_in(part)));
        is_cut || text != ERASED && self.is_in(&[text.as_bytes()])
    }

    /// Returns the part of a scope or topic name to search. A plain word can match only the caller that follows a
    /// prefix, because a customer named Billing or Jobs must not erase everything that a consumer has stored.
    fn searched_part<'n>(&self, name: &'n str) -> &'n [u8] {
        let mut distinctive = self.erasure.texts.iter().filter(|text| !text.is_plain_word());
        if distinctive.any(|text| text.find(name.as_bytes()) != Found::Nowhere) {
            return name.as_bytes();
        }
        let is_fixed = FIXED_SCOPES.iter().any(|prefix| name.starts_with(prefix));
        name.split_once([':', '/']).filter(|_| !is_fixed).map_or("", |(_, caller)| caller).as_bytes()
    }

    pub(crate) fn is_in_key(&mut self, key: &DedupKey) -> bool {
        self.is_in(&[self.searched_part(key.scope().as_str()), key.id().as_str().as_bytes()])
    }

    pub(crate) fn is_in_report(&mut self, report: &Report) -> bool {
        let breaker = report.breaker.iter().map(|breaker| &breaker.error);
        report.troubles.iter().chain(breaker).any(|text| self.is_in_text(text))
    }

    /// Searches every field of a queue entry or dead letter, and a job's progress `note`.
    pub(super) fn is_in_message(
        &mut self,
        (queue, row): (&QueueName, &Listed),
        stored: Option<&StoredDeadLetter>,
        note: &[u8],
    ) -> bool {
        let content = Content::decode(&row.body);
        let own_key = stored.filter(|stored| stored.metadata.is_operation).and_then(StoredDeadLetter::key);
        // The job of a dead-letter hook is a copy of its message, so it matches by that message's steps too.
        let failed_key = stored.and_then(|stored| hook::failed_key(&stored.delivery));
        if own_key.iter().chain(&failed_key).any(|key| self.matched_in_steps.contains(key)) {
            return true;
        }
        let keys = MessageKeys::read(queue, &row.body);
        let mut parts = vec![note];
        parts.extend(keys.plain());
        parts.extend(row.history.last_error.iter().map(String::as_bytes));
        if let Some(content) = &content {
            for (name, value) in &content.headers {
                parts.push(name.as_bytes());
                parts.push(match str::from_utf8(value) {
                    Ok(text) if [hook::SCOPE, hook::SOURCE].contains(&&**name) => self.searched_part(text),
                    _ => &**value,
                });
            }
            parts.extend(content.attributes.iter().map(|(_, value)| value.as_bytes()));
        }
        match (&stored, &content) {
            (Some(stored), _) => {
                parts.push(self.searched_part(stored.metadata.scope.as_str()));
                parts.push(self.searched_part(stored.delivery.position().source()));
                parts.extend(stored.metadata.message_id.iter().map(|id| id.as_str().as_bytes()));
                parts.extend(
                    stored.failed_attempts.iter().flat_map(|failed| &failed.chain).map(String::as_bytes),
                );
                parts.extend(stored.delivery.original().map(|KeptOriginal(bytes)| &**bytes));
                parts.extend(stored.delivery.payload().map(|payload| &**payload));
                parts.extend(stored.delivery.part().map(|part| &*part.data));
                parts.extend(stored.delivery.decoded_json().map(|json| &**json));
            }
            (None, Some(outgoing)) => {
                parts.extend(outgoing.payload.as_deref());
                parts.extend(outgoing.address.iter().map(String::as_bytes));
            }
            (None, None) => parts.push(&row.body),
        }
        let key_match = self.compare_record_keys(&keys);
        let matches = key_match == KeyMatch::Exact || self.has_text_as_key(&keys) || self.is_in(&parts);
        self.has_key_in_other_case = !matches && key_match == KeyMatch::OtherCase;
        matches
    }

    pub(super) fn compare_record_keys(&self, keys: &MessageKeys) -> KeyMatch {
        self.erasure.record_keys.iter().map(|wanted| wanted.compare(keys)).max().unwrap_or_default()
    }

    /// A text ignores case, even in a key.
    fn has_text_as_key(&self, keys: &MessageKeys) -> bool {
        self.erasure.texts_as_keys.iter().any(|text| text.compare(keys) != KeyMatch::None)
    }

    /// Returns by which part a matching entry or dead letter with this `key` matches.
    pub(in crate::operator) fn matched_by(
        &self,
        (queue, body): (&QueueName, &[u8]),
        key: Option<&DedupKey>,
    ) -> MatchedBy {
        let keys = MessageKeys::read(queue, body);
        let is_named = key.is_some_and(|key| self.is_named_by(key))
            || self.compare_record_keys(&keys) == KeyMatch::Exact
            || self.has_text_as_key(&keys)
            || keys.plain().any(|key| self.has_text(key));
        if is_named { MatchedBy::IdOrKey } else { MatchedBy::Content }
    }

    /// Like [`matched_by`](Self::matched_by), for the record or the steps of an erased message. Unless it has matched
    /// by its steps, the message has been listed itself.
    pub(super) fn trace_matched_by(&self, key: &DedupKey) -> MatchedBy {
        let is_listed = self.keys.contains(key) && !self.matched_in_steps.contains(key);
        if is_listed || self.is_named_by(key) { MatchedBy::IdOrKey } else { MatchedBy::Content }
    }

    /// Returns whether `key` is that of an erased message.
    pub(crate) fn covers(&self, key: &DedupKey) -> bool {
        self.keys.contains(key) || self.is_named_by(key)
    }

    pub(super) fn is_named_by(&self, key: &DedupKey) -> bool {
        let names = [self.searched_part(key.scope().as_str()), key.id().as_str().as_bytes()];
        names.iter().any(|name| self.has_text(name))
    }

    pub(crate) fn add_key(&mut self, key: Option<DedupKey>) -> Result<(), InvalidSetting> {
        self.keys.extend(key);
        if self.report.dead_letters.max(self.keys.len() as u64) > MAX_SELECTION as u64 {
            let problem = format!("matches more than {MAX_SELECTION} messages: use a more specific text");
            return Err(InvalidSetting::new("erasure", problem));
        }
        Ok(())
    }

    /// Replaces all of a matching `text`, because the rest is probably about the same person. Like the next two
    /// methods, it returns whether it has changed anything.
    fn text(&mut self, text: &mut String) -> bool {
        let matches = self.is_in_text(text);
        if matches {
            ERASED.clone_into(text);
        }
        matches
    }

    pub(crate) fn actor(&mut self, actor: &mut Actor) -> bool {
        self.text(&mut actor.who) | self.text(&mut actor.why)
    }

    /// Redacts the description of an action. That of a selection retains its number of dead letters.
    pub(crate) fn description(&mut self, what: &mut String, is_about_erased: bool) -> bool {
        let is_selection = |(count, _): &(&str, &str)| count.trim_end_matches('s').ends_with("dead letter");
        let Some((count, filter)) = what.split_once(" with ").filter(is_selection) else {
            return self.text(what);
        };
        let is_about_erased =
            is_about_erased || self.descriptions.iter().any(|known| what.ends_with(known.as_str()));
        let matches = filter != ERASED && (is_about_erased || self.is_in_text(filter));
        if matches {
            *what = format!("{count} with {ERASED}");
        }
        matches
    }

    /// Counts a redacted row, and returns whether to store it.
    pub(crate) const fn count_log_entry(&mut self) -> bool {
        self.report.log_entries += 1;
        !self.is_preview
    }

    /// Quotes a name for the report, which may be kept as proof of the erasure.
    pub(crate) fn quote(&self, name: &str) -> String {
        if self.find(name.as_bytes()) == Found::Nowhere { format!("\"{name}\"") } else { ERASED.to_owned() }
    }

    /// Adds something that is erased to the report's examples.
    pub(in crate::operator) fn list(&mut self, name: String, matched_by: MatchedBy) {
        self.add_example(Occurrence { name, obstacle: None, count: 1, matched_by });
    }

    pub(crate) fn leave(&mut self, name: String, obstacle: Obstacle) {
        self.report.remaining += 1;
        self.add_example(Occurrence {
            name,
            obstacle: Some(obstacle),
            count: 1,
            matched_by: MatchedBy::IdOrKey,
        });
    }

    fn add_example(&mut self, example: Occurrence) {
        let examples = &mut self.report.examples;
        let obstacle = example.obstacle;
        let is_same = |other: &&mut Occurrence| {
            other.name == example.name && other.obstacle == obstacle && other.matched_by == example.matched_by
        };
        if let Some(same) = examples.iter_mut().find(is_same) {
            same.count += 1;
            return;
        }
        let index = match example.matched_by {
            MatchedBy::Content => examples.partition_point(|other| other.matched_by == MatchedBy::Content),
            MatchedBy::IdOrKey => examples.len(),
        };
        examples.insert(index, example);
        let mut count = 0;
        examples.retain(|other| {
            count += usize::from(other.obstacle == obstacle);
            other.obstacle != obstacle || count <= MAX_EXAMPLES
        });
    }
}

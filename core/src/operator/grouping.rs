//! Groups errors by their cause, as a pure function of one error text and the names that its message carries.
//!
//! A group's pattern masks every value and retains error codes. One text can't always show which of the two a word
//! is, so doubtful words are masked in the group and retained in its [`Variant`]s, where the operator sees them.
//!
//! - `scan` splits a text into tokens.
//! - `words` classifies a word.
//! - `names` then masks hosts and tenants.

mod names;
mod scan;
#[cfg(test)]
mod tests;
mod words;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::error_heading;
use crate::clock::Timestamp;
use crate::error::{ELLIPSIS, MAX_REASON_LEN, without_middle};
use crate::message::delivery::Delivery;
use crate::message::format::ORDERING_KEY_HEADER;
use crate::outcome::FailReason;

/// The version of the rules. The index stores patterns, so increase it whenever any text gets a different pattern.
pub(super) const VERSION: u32 = 4;

/// An error with its varying parts masked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Pattern {
    pub(super) group: String,
    pub(super) variant: String,
}

impl Pattern {
    pub(super) fn new(error: &str) -> Self {
        Self::without_names(error, &[])
    }

    /// Also masks the [`carried_names`] of the error's message.
    pub(super) fn without_names(error: &str, carried: &[String]) -> Self {
        let Self { group, variant } = scan::mask(&error_heading(error));
        Self { group: names::mask(&group, carried), variant }.stabilized(error)
    }

    /// Returns the text of the group with its hosts and tenants, for a group whose members agree in them.
    pub(super) fn with_names(error: &str) -> String {
        scan::mask(&error_heading(error)).stabilized(error).group
    }

    fn stabilized(mut self, error: &str) -> Self {
        // Truncation stops at character boundaries, so it can leave a few bytes less than the limit.
        if error.len() + 8 >= MAX_REASON_LEN {
            self.group = stable_ends(&self.group);
        }
        self
    }

    /// Returns ten hexadecimal digits.
    pub(super) fn group_id(&self, scope: &str, reason: &str) -> String {
        format!("{:010x}", hash(scope, reason, &self.group) >> 24)
    }

    pub(super) fn variant_id(&self, scope: &str, reason: &str) -> String {
        format!("{}-{:08x}", self.group_id(scope, reason), xxh3_64(self.variant.as_bytes()) >> 32)
    }
}

/// Returns the `error` of a dead letter without the name of an operator who dead-lettered it, which is no part of the
/// cause. Only for these reasons does the prefix prove an operator.
pub(super) fn without_operator<'a>(reason: &str, error: &'a str) -> &'a str {
    if !matches!(reason, "parked" | "bad_id") || !FailReason::Parked(error.to_owned()).is_by_operator() {
        return error;
    }
    error.split_once(": ").map_or(error, |(_, cause)| cause)
}

/// Returns the words of `error` that are the key, the ordering key or the tenant of its message.
pub(super) fn carried_names(error: Option<&str>, delivery: Option<&Delivery>) -> Vec<String> {
    let Some((error, delivery)) = error.zip(delivery) else { return Vec::new() };
    let keys = delivery.header(ORDERING_KEY_HEADER).flatten().chain(delivery.key());
    let headers = delivery.headers().iter().filter_map(|(name, value)| Some((&**name, value.as_deref()?)));
    names::carried(error, keys.map(|key| &**key), headers)
}

/// Drops the text near the point where an error was truncated, which moves with the length of the error's values.
fn stable_ends(pattern: &str) -> String {
    const END_LEN: usize = 120;
    let (head, tail) = pattern.rsplit_once(ELLIPSIS).unwrap_or((pattern, ""));
    let head_len = if tail.is_empty() { 3 * END_LEN } else { END_LEN };
    let head = head.get(..head.floor_char_boundary(head_len)).unwrap_or_default();
    let tail = tail.get(tail.ceil_char_boundary(tail.len().saturating_sub(END_LEN))..).unwrap_or_default();
    format!("{head}{ELLIPSIS}{tail}").trim_end().to_owned()
}

fn hash(scope: &str, reason: &str, pattern: &str) -> u64 {
    xxh3_64([scope, reason, pattern].join("\0").as_bytes())
}

/// The dead letters of a [`Group`](super::Group) that also agree in the values that may distinguish causes, such as
/// small numbers, hosts and tenants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Variant {
    /// The value for [`Filter::group`](super::Filter::group) that selects only this variant.
    pub id: String,
    /// The error, with those values and without IDs, times or amounts.
    pub error: String,
    /// The number of dead letters.
    pub count: u64,
    /// The time of the oldest dead letter.
    pub first_at: Timestamp,
    /// The time of the newest dead letter.
    pub last_at: Timestamp,
}

/// Names the most frequent `errors` of `total` dead letters: `"HTTP 503" (3), "HTTP 402" (1)`.
pub(super) fn describe<'a>(errors: impl IntoIterator<Item = (&'a str, u64)>, total: u64) -> String {
    let mut counts = BTreeMap::<_, u64>::new();
    errors.into_iter().for_each(|(error, count)| *counts.entry(error).or_default() += count);
    let mut named: Vec<_> = counts.into_iter().collect();
    named.sort_by_key(|(_, count)| Reverse(*count));
    named.truncate(3);
    let name = |&(error, count): &(&str, u64)| match without_middle(error, 160) {
        error if count == total => format!("{error:?}"),
        error => format!("{error:?} ({count})"),
    };
    let text = named.iter().map(name).collect::<Vec<_>>().join(", ");
    match total.saturating_sub(named.iter().map(|(_, count)| count).sum()) {
        0 => text,
        _ if named.is_empty() => "various errors".to_owned(),
        others => format!("{text} and {others} with other errors"),
    }
}

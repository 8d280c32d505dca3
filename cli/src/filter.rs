//! The flags that select dead letters, and the parsers for IDs, scopes and headers on the command line.

use std::ffi::{OsStr, OsString};

use anyhow::{Context, Result, bail};
use einmal::operator::time::Zone;
use einmal::operator::{ContentFilter, Filter};
use einmal::{Clock, MessageId, Scope, SystemClock, Timestamp};

use crate::exit::NotFound;
use crate::output::errln;
use crate::text::local_time;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Dead-letter filters (all dead letters by default)")]
pub(crate) struct FilterArgs {
    /// Match this scope, which by default is the consumer's group or queue.
    #[arg(long, allow_hyphen_values = true)]
    scope: Option<String>,
    /// Match this reason, as shown by dead-letters: attempts, rejected, bad_id, …
    #[arg(long)]
    reason: Option<String>,
    /// Match errors that contain this text, ignoring case.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, value_parser = not_empty)]
    error: Option<String>,
    /// Match this group or variant, as shown by dead-letters.
    #[arg(long, value_name = "ID", value_parser = group_id)]
    group: Option<String>,
    /// Match this message ID. Repeat the flag to match any of several.
    #[arg(long, allow_hyphen_values = true)]
    id: Vec<OsString>,
    /// Match dead letters whose own ID, as shown by dead-letters --list, starts with this text.
    #[arg(long, value_name = "ID", value_parser = not_empty)]
    dead_letter: Option<String>,
    /// Match this header. Repeat the flag to require several. An outbox message's address counts as the header
    /// einmal-address.
    #[arg(long, value_name = "NAME[=VALUE]")]
    header: Vec<OsString>,
    /// Match this whole ordering key, record key, routing key, subject or message group, with its case.
    /// Write a binary key as 0x….
    #[arg(long, visible_alias = "ordering-key", alias = "key")]
    #[arg(value_name = "KEY", allow_hyphen_values = true, value_parser = not_blank)]
    record_key: Option<String>,
    /// Match payloads that contain this text, ignoring case and escapes.
    #[arg(long, alias = "contains", value_name = "TEXT", allow_hyphen_values = true, value_parser = not_blank)]
    payload_contains: Option<String>,
    /// Match dead letters from this time on: 2h ago, 03:00, 2026-12-27, or "2026-12-27 03:00:00 UTC". Times without a
    /// zone are local.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| Zone::Local.parse(text, SystemClock.wall()))]
    since: Option<Timestamp>,
    /// Match dead letters up to this time. A date includes the whole day.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| Zone::Local.parse_end(text, SystemClock.wall()))]
    until: Option<Timestamp>,
    /// Select only the first N matches.
    #[arg(long, value_name = "N")]
    limit: Option<std::num::NonZeroUsize>,
}

/// Rejects empty text, so that an unset variable in a script does not select every dead letter.
fn not_empty(text: &str) -> Result<String, &'static str> {
    if text.is_empty() {
        Err("must not be empty, because that would match everything")
    } else {
        Ok(text.to_owned())
    }
}

fn group_id(text: &str) -> Result<String, &'static str> {
    if matches!(text, "(others)" | "others") {
        Err("that row combines several groups: list their IDs with `einmal dead-letters --max-groups 100`")
    } else {
        Ok(text.to_owned())
    }
}

pub(crate) fn not_blank(text: &str) -> Result<String, &'static str> {
    not_empty(text.trim())
}

impl FilterArgs {
    /// Returns the conditions that apply in addition to the [`filter`](Self::filter).
    pub(crate) fn content(&self) -> ContentFilter {
        let content =
            self.record_key.as_deref().into_iter().fold(ContentFilter::default(), ContentFilter::record_key);
        self.payload_contains.as_deref().into_iter().fold(content, ContentFilter::payload_contains)
    }

    /// Builds the filter. If `archived` is set, it matches the dead letters in the archive instead of the others.
    ///
    /// Prints how the times were understood, because `03:00` leaves the day and the zone open.
    pub(crate) fn filter(&self, archived: bool) -> Result<Filter> {
        self.since.inspect(|since| errln!("Since: {}", local_time(*since)));
        self.until.inspect(|until| errln!("Until: {}", local_time(*until)));
        if self.since.zip(self.until).is_some_and(|(since, until)| since > until) {
            bail!("--since is later than --until");
        }
        Ok(Filter {
            scope: self.scope.clone(),
            reason: self.reason.as_deref().map(|reason| reason.trim().to_owned()),
            error: self.error.clone(),
            group: self.group.clone(),
            ids: self.id.iter().map(|text| Ok(id(text)?.as_str().to_owned())).collect::<Result<_>>()?,
            letter: self.dead_letter.clone(),
            headers: self.header.iter().map(|text| header(text)).collect::<Result<_>>()?,
            since: self.since,
            until: self.until,
            limit: self.limit.map(Into::into),
            archived,
        })
    }
}

pub(crate) fn id(text: &OsStr) -> Result<MessageId> {
    MessageId::from_bytes(text.as_encoded_bytes()).map_err(|problem| {
        NotFound(format!(
            "no record can have this ID: {problem}. Such a message is dead-lettered with the reason bad_id: find it with \
             `einmal dead-letters --list --header NAME=ID`"
        ))
        .into()
    })
}

pub(crate) fn scope(text: &OsStr) -> Result<Scope> {
    text.to_str().and_then(Scope::stored).context("invalid scope: it is empty, too long, or not plain text")
}

fn header(text: &OsStr) -> Result<(String, Option<Vec<u8>>)> {
    let mut parts = text.as_encoded_bytes().splitn(2, |byte| *byte == b'=');
    let name = parts.next().and_then(|name| str::from_utf8(name).ok()).filter(|name| !name.is_empty());
    Ok((name.context("--header needs a non-empty UTF-8 name")?.to_owned(), parts.next().map(<[u8]>::to_vec)))
}

//! The flags that select dead letters, and the parsers for IDs, scopes, headers and times on the command line.

use std::ffi::{OsStr, OsString};

use anyhow::{Context, Result, bail};
use chrono::{DateTime, Local, NaiveDate, NaiveDateTime, NaiveTime};
use einmal::operator::Filter;
use einmal::{Clock, MessageId, Scope, SystemClock, Timestamp};

use crate::exit::NotFound;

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
    /// Match this group, as shown by dead-letters.
    #[arg(long, value_name = "ID")]
    group: Option<String>,
    /// Match this message ID. Repeat the flag to match any of several.
    #[arg(long, allow_hyphen_values = true)]
    id: Vec<OsString>,
    /// Match dead letters whose own ID, as shown by dead-letters --list, starts with this text.
    #[arg(long, alias = "letter", value_name = "ID", value_parser = not_empty)]
    dead_letter: Option<String>,
    /// Match this header. Repeat the flag to require several.
    #[arg(long, value_name = "NAME[=VALUE]")]
    header: Vec<OsString>,
    /// Match dead letters from this time on: an age (2h), a time (2026-03-01T03:00:00+01:00) or a date. Times without
    /// an offset are local.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_time(text, NaiveTime::MIN))]
    since: Option<Timestamp>,
    /// Match dead letters up to this time. A date includes the whole day.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_time(text, END_OF_DAY))]
    until: Option<Timestamp>,
    /// Select only the first N matches.
    #[arg(long, value_name = "N")]
    limit: Option<std::num::NonZeroUsize>,
}

const END_OF_DAY: NaiveTime = NaiveTime::from_hms_micro_opt(23, 59, 59, 999_999).unwrap();

/// Rejects empty text, so that an unset variable in a script does not select every dead letter.
fn not_empty(text: &str) -> Result<String, &'static str> {
    if text.is_empty() {
        Err("must not be empty, because that would match everything")
    } else {
        Ok(text.to_owned())
    }
}

impl FilterArgs {
    /// Builds the filter. If `archived` is set, it matches the dead letters in the archive instead of the others.
    pub(crate) fn filter(&self, archived: bool) -> Result<Filter> {
        if self.since.zip(self.until).is_some_and(|(since, until)| since > until) {
            bail!("--since is later than --until");
        }
        Ok(Filter {
            scope: self.scope.clone(),
            reason: self.reason.clone(),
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

/// Parses an age, a timestamp or a date. A date without a time means `time_of_day` on that date.
fn parse_time(text: &str, time_of_day: NaiveTime) -> Result<Timestamp, &'static str> {
    let text = text.trim();
    if let Ok(age) = humantime::parse_duration(text.strip_suffix(" ago").unwrap_or(text)) {
        let age = u64::try_from(age.as_micros()).unwrap_or(u64::MAX);
        return Ok(Timestamp::from_micros(SystemClock.wall().as_micros().saturating_sub(age)));
    }
    let text = text.to_uppercase().replacen('T', " ", 1);
    let instant = ["%F %T%.f", "%F %R"].iter().find_map(|pattern| {
        if let Ok(instant) = DateTime::parse_from_str(&text, &format!("{pattern}%#z")) {
            return Some(instant.timestamp_micros());
        }
        let local = NaiveDateTime::parse_from_str(&text, pattern);
        let local =
            local.or_else(|_| NaiveDate::parse_from_str(&text, "%F").map(|date| date.and_time(time_of_day)));
        Some(local.ok()?.and_local_timezone(Local).earliest()?.timestamp_micros())
    });
    // Rejecting times before 1970 also catches dates in another field order, which parse as the year 1 or 26.
    let instant = instant.and_then(|instant| u64::try_from(instant).ok());
    instant.map(Timestamp::from_micros).ok_or(
        "expected an age such as 2h, a date such as 2026-03-01, or a time such as 2026-03-01T03:00:00+01:00",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_dates_and_timestamps_are_parsed() {
        let seconds = |text| parse_time(text, NaiveTime::MIN).map(|instant| instant.as_micros() / 1_000_000);
        for text in ["1970-01-02T00:00:00Z", "1970-01-02t01:00:00.5+01:00", "1970-01-01 18:30-0530"] {
            assert_eq!(seconds(text), Ok(86_400), "{text}");
        }
        assert_eq!(seconds("2026-01-05"), seconds("2026-01-05 00:00"));
        assert!(parse_time("2026-01-05", END_OF_DAY) > parse_time("2026-01-05 23:59:59", END_OF_DAY));
        assert!((seconds("1h ago").unwrap() - seconds("2h").unwrap()).abs_diff(3_600) < 5);
        ["", "2", "01-03-26", "2026-02-30"]
            .into_iter()
            .for_each(|text| assert!(seconds(text).is_err(), "{text}"));
    }
}

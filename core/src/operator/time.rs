//! Parses and prints times for the `einmal` command and the web page, so that each accepts what the other prints.
//!
//! ```
//! use einmal::Timestamp;
//! use einmal::operator::time::Zone;
//!
//! let now = Timestamp::from_micros(1_798_372_800_000_000);
//! assert_eq!(Zone::Utc.format(Zone::Utc.parse("2h ago", now)?), "2026-12-27 10:00:00 UTC");
//! # Ok::<(), einmal::operator::time::InvalidTime>(())
//! ```

#[cfg(test)]
mod tests;

use std::time::Duration;

use chrono::{
    DateTime, FixedOffset, Local, NaiveDate, NaiveDateTime, NaiveTime, Offset, TimeDelta, TimeZone, Utc,
};

use crate::clock::Timestamp;
use crate::clock::duration::parse_duration;

/// Later times are printed as this one, because RFC 3339 ends here and a header can hold any time.
const END_OF_9999: u64 = 253_402_300_799_999_999;

/// Formats such as `01/02/2026` are left out, because their meaning depends on the country.
const DATE_FORMATS: [&str; 5] = ["%Y-%m-%d", "%Y/%m/%d", "%d.%m.%Y", "%d %B %Y", "%B %d %Y"];

/// The text is not a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected an age such as 2h ago, a time such as 03:00, a date such as 2026-03-01, or both with UTC or an \
     offset, such as 2026-03-01 03:00:00 +01:00"
)]
#[non_exhaustive]
pub struct InvalidTime;

/// The time zone in which times are printed, and in which text without a zone is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Zone {
    /// Coordinated Universal Time.
    Utc,
    /// The zone of this machine, or of the `TZ` environment variable.
    Local,
}

/// Which end of a day, a second or a repeated hour a text stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Edge {
    Start,
    End,
}

impl Zone {
    /// Parses the start of a time range.
    ///
    /// | kind | examples |
    /// |---|---|
    /// | relative to `now` | `2h`, `2 hours ago`, `in 5m`, `now` |
    /// | the most recent such time | `03:00`, `3am`, `03:00:15 UTC` |
    /// | a day | `2026-12-27`, `27 Dec 2026`, `today`, `yesterday` |
    /// | a day and a time | `yesterday 23:00`, `2026-12-27 03:00:00 +01:00`, RFC 3339, RFC 2822 |
    /// | Unix time | `1798372800`, also in milliseconds or microseconds |
    ///
    /// # Errors
    /// When `text` is none of these, or a date before 1970.
    pub fn parse(self, text: &str, now: Timestamp) -> Result<Timestamp, InvalidTime> {
        self.parse_edge(text, now, Edge::Start).ok_or(InvalidTime)
    }

    /// Parses the inclusive end of a time range. A date includes its whole day, and `03:00:15` its whole second, so a
    /// range that ends at the printed time of an event includes that event.
    ///
    /// # Errors
    /// As for [`parse`](Self::parse).
    pub fn parse_end(self, text: &str, now: Timestamp) -> Result<Timestamp, InvalidTime> {
        self.parse_edge(text, now, Edge::End).ok_or(InvalidTime)
    }

    /// Formats a time as `2026-12-27 03:00:00 UTC` or `2026-12-27 04:00:00 +01:00`.
    #[must_use]
    pub fn format(self, at: Timestamp) -> String {
        format!("{} {}", to_utc(at).with_timezone(&self.offset(at)).format("%F %T"), self.name(at))
    }

    /// Returns `UTC`, or the zone's offset at the given time, such as `+01:00`.
    #[must_use]
    pub fn name(self, at: Timestamp) -> String {
        let offset = self.offset(at);
        if offset == Utc.fix() { "UTC".to_owned() } else { offset.to_string() }
    }

    fn offset(self, at: Timestamp) -> FixedOffset {
        match self {
            Self::Utc => Utc.fix(),
            Self::Local => *to_utc(at).with_timezone(&Local).offset(),
        }
    }

    fn parse_edge(self, text: &str, now: Timestamp, edge: Edge) -> Option<Timestamp> {
        // The page prints no-break spaces, and both tools print an age next to a date.
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let text = text.split_once(" ago ").map_or(&*text, |(_, date)| date.trim_matches(['(', ')']));
        let text = text.strip_suffix(" ago)").and_then(|text| text.split(" (").next()).unwrap_or(text);
        let rfc2822 = || from_date(&DateTime::parse_from_rfc2822(text).ok()?);
        // Lower case is tried second, because `1M` is a month and `1m` a minute.
        let lowercase = text.to_lowercase();
        let relative = relative(text, now).or_else(|| relative(&lowercase, now));
        relative.or_else(|| unix(text)).or_else(rfc2822).or_else(|| {
            let text = lowercase.replace(", ", " ").replace(" at ", " ");
            match (split_offset(&text), self) {
                (Some((text, offset)), _) => calendar(text, &offset, now, edge),
                (None, Self::Utc) => calendar(&text, &Utc, now, edge),
                (None, Self::Local) => calendar(&text, &Local, now, edge),
            }
        })
    }
}

/// Formats a time as RFC 3339 in UTC, with microseconds, so that parsing it gives exactly the same time.
#[must_use]
pub fn rfc3339(at: Timestamp) -> String {
    to_utc(at).format("%FT%T%.6fZ").to_string()
}

fn to_utc(at: Timestamp) -> DateTime<Utc> {
    DateTime::from_timestamp_micros(at.as_micros().min(END_OF_9999).cast_signed()).unwrap_or_default()
}

/// Rejecting times before 1970 also catches dates in another field order, which parse as the year 1 or 26.
fn from_date(date: &DateTime<impl TimeZone>) -> Option<Timestamp> {
    u64::try_from(date.timestamp_micros()).ok().map(Timestamp::from_micros)
}

fn relative(text: &str, now: Timestamp) -> Option<Timestamp> {
    let duration = |text: &str| match text.split_once(' ') {
        Some(("a" | "an", unit)) => parse_duration(&format!("1{unit}")).ok(),
        _ if text == "now" => Some(Duration::ZERO),
        _ => parse_duration(text).ok(),
    };
    if let Some(delay) = text.strip_prefix("in ") {
        return Some(now.after(duration(delay)?));
    }
    let age = text.strip_suffix(" ago").or_else(|| text.trim_start_matches("now").strip_prefix('-'));
    Some(Timestamp::MIN.after(now.since(Timestamp::MIN).saturating_sub(duration(age.unwrap_or(text))?)))
}

/// The number of digits gives the unit, for the years 2001 to 2286.
fn unix(text: &str) -> Option<Timestamp> {
    let digits = text.strip_prefix('@').unwrap_or(text);
    let micros_per_unit = match digits.len() {
        10 => 1_000_000,
        13 => 1_000,
        16 => 1,
        _ => return None,
    };
    Some(Timestamp::from_micros(digits.parse::<u64>().ok()? * micros_per_unit))
}

/// Splits `utc`, `z`, `+01:00`, `-0530` or `utc+1` from the end of `text`.
fn split_offset(text: &str) -> Option<(&str, FixedOffset)> {
    fn without_utc(text: &str) -> Option<&str> {
        ["utc", "gmt", "z"].iter().find_map(|name| text.strip_suffix(name))
    }
    if let Some(text) = without_utc(text) {
        return Some((text.trim_end(), Utc.fix()));
    }
    let (text, offset) = text.split_at_checked(text.rfind(['+', '-'])?)?;
    if !text.contains([':', ' ']) {
        // The hyphen is part of a date.
        return None;
    }
    let (sign, digits) = offset.split_at_checked(1)?;
    let offset = match digits.split_once(':') {
        Some((hours, minutes)) if minutes.len() == 2 => format!("{sign}{hours:0>2}:{minutes}"),
        None if matches!(digits.len(), 1 | 2) => format!("{sign}{digits:0>2}:00"),
        None if digits.len() == 4 => offset.to_owned(),
        _ => return None,
    };
    Some((without_utc(text).unwrap_or(text).trim_end(), offset.parse().ok()?))
}

/// Parses a day, a time of day, or both.
fn calendar(text: &str, zone: &impl TimeZone, now: Timestamp, edge: Edge) -> Option<Timestamp> {
    let today = to_utc(now).with_timezone(zone).date_naive();
    let named = [("today", today), ("yesterday", today.pred_opt()?)];
    let day = named.into_iter().find_map(|(name, day)| Some((day, text.strip_prefix(name)?)));
    let day = day
        .or_else(|| DATE_FORMATS.iter().find_map(|format| NaiveDate::parse_and_remainder(text, format).ok()));
    let (day, time) = match day {
        Some((day, "")) if edge == Edge::End => (day, "23:59:59"),
        Some((day, "")) => (day, "00:00"),
        Some((day, time)) => (day, time.strip_prefix([' ', 't'])?),
        None if resolve(today.and_time(time_of_day(text)?), zone, Edge::Start)? <= now => (today, text),
        None => (today.pred_opt()?, text),
    };
    let at = resolve(day.and_time(time_of_day(time)?), zone, edge)?;
    let is_whole_second = time.matches(':').count() == 2 && !time.contains('.');
    Some(if edge == Edge::End && is_whole_second { at.after(Duration::from_micros(999_999)) } else { at })
}

fn time_of_day(text: &str) -> Option<NaiveTime> {
    let text = match text {
        "midnight" => "00:00".to_owned(),
        "noon" => "12:00".to_owned(),
        _ if text.contains(':') => text.to_owned(),
        _ => text.replace(' ', "").replace("am", ":00am").replace("pm", ":00pm"),
    };
    let formats = ["%T%.f", "%R", "%I:%M:%S %p", "%I:%M %p"];
    formats.iter().find_map(|format| NaiveTime::parse_from_str(&text, format).ok())
}

/// Converts a local time. If daylight saving time repeats it, the range includes both occurrences. If it is
/// skipped, the offset from before the change applies.
fn resolve(local: NaiveDateTime, zone: &impl TimeZone, edge: Edge) -> Option<Timestamp> {
    let mapped = zone.from_local_datetime(&local);
    let occurrences = [mapped.clone().earliest(), mapped.latest()].into_iter().flatten();
    let date = if edge == Edge::Start { occurrences.min() } else { occurrences.max() };
    let skipped = || {
        let day = TimeDelta::days(1);
        zone.from_local_datetime(&local.checked_sub_signed(day)?).single()?.checked_add_signed(day)
    };
    from_date(&date.or_else(skipped)?)
}

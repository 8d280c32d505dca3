//! Parses the values of `EINMAL_` variables in their ordinary spellings.

use std::mem::discriminant;
use std::time::Duration;

use einmal::__private::parse_duration;
use einmal::worker::RateLimit;

const DAY: Duration = Duration::from_secs(86_400);
/// What a rate can count. Other words are refused, so that `5k/s` is not read as `5/s`.
const RATE_NOUNS: [&str; 10] =
    ["message", "msg", "request", "req", "r", "job", "event", "task", "call", "op"];

/// A parser. Its error says what the value must be.
pub(super) type Parse = fn(&str) -> Result<Value, &'static str>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Value {
    Concurrency(usize),
    RateLimit(Option<RateLimit>),
    Retention(Duration),
    JsonLogs(bool),
}

impl Value {
    pub(super) fn contradicts(self, other: Self) -> bool {
        discriminant(&self) == discriminant(&other) && self != other
    }
}

pub(super) fn concurrency(text: &str) -> Result<Value, &'static str> {
    match fraction(text) {
        Some((handlers @ 1..=100_000, 1)) => Ok(Value::Concurrency(handlers as usize)),
        _ => Err("a whole number from 1 to 100000"),
    }
}

pub(super) fn rate_limit(text: &str) -> Result<Value, &'static str> {
    let text = text.to_lowercase();
    if ["off", "none", "unlimited", "false", "disabled"].contains(&text.as_str()) {
        return Ok(Value::RateLimit(None));
    }
    rate(&text).map(|limit| Value::RateLimit(Some(limit))).ok_or(
        "a rate such as `100/s`, `600/min` or `5000/h`, above 0 and with at most 1000000 messages, or `off`",
    )
}

pub(super) fn retention(text: &str) -> Result<Value, &'static str> {
    let lowercase = text.to_lowercase();
    let retention = match lowercase.strip_prefix('p') {
        // ISO 8601, in which `M` means months before the `T`, and minutes after it.
        Some(period) => {
            let (date, time) = period.split_once('t').unwrap_or((period, ""));
            format!("{}{time}", date.replace('m', "months"))
        }
        None if text.ends_with('M') => {
            return Err("written with `min` or `months`, because `M` can mean either");
        }
        None => lowercase,
    };
    // The parser's years have 365.25 days, and those of a policy have 365.
    parse_duration(&retention)
        .ok()
        .filter(|retention| (Duration::from_secs(1)..=3653 * DAY).contains(retention))
        .map(|retention| Value::Retention(retention.min(3650 * DAY)))
        .ok_or("a duration with a unit, such as `8d`, `36h` or `90min`, from 1 s to 10 years")
}

pub(super) fn log_format(text: &str) -> Result<Value, &'static str> {
    match text.to_lowercase().as_str() {
        "json" | "jsonl" | "ndjson" | "true" | "yes" | "on" | "1" => Ok(Value::JsonLogs(true)),
        "text" | "plain" | "pretty" | "console" | "false" | "no" | "off" | "0" => Ok(Value::JsonLogs(false)),
        _ => Err("`json` or `text`"),
    }
}

fn rate(text: &str) -> Option<RateLimit> {
    let text = text.replace("per", "/").replace("rps", "/s").replace("rpm", "/min");
    let (count, period) = text.split_once('/').unwrap_or((&text, "s"));
    let count = count.trim();
    let period = period.trim();
    let count = RATE_NOUNS
        .iter()
        .find_map(|noun| count.strip_suffix('s').unwrap_or(count).strip_suffix(noun))
        .unwrap_or(count);
    let (messages, periods) = fraction(count.trim())?;
    let one = if period.starts_with(char::is_alphabetic) { "1" } else { "" };
    let period = parse_duration(&format!("{one}{period}")).ok()?;
    let is_valid =
        (1..=1_000_000).contains(&messages) && (Duration::from_millis(1)..=31 * DAY).contains(&period);
    is_valid.then(|| RateLimit::per_period(messages, period * periods))
}

/// Parses a decimal number into a numerator and a denominator. Separators count only between groups of three digits,
/// so that `1,5` is not read as 15.
fn fraction(text: &str) -> Option<(u32, u32)> {
    let (whole, decimals) = text.split_once('.').unwrap_or((text, ""));
    let groups = Vec::from_iter(whole.split([',', '_', ' ']));
    // `1.000` is a thousand in many countries, and `0,500` a half.
    let is_ambiguous = decimals == "000" || whole.starts_with("0,");
    if is_ambiguous || groups.iter().skip(1).any(|group| group.len() != 3) {
        return None;
    }
    let decimals = decimals.trim_end_matches('0');
    let denominator = 10_u32.checked_pow(decimals.len().try_into().ok()?)?;
    Some(((groups.concat() + decimals).parse().ok()?, denominator))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_spellings_are_read() {
        let rate = |limit| Value::RateLimit(Some(limit));
        let cases: [(Parse, &str, Value); 8] = [
            (concurrency, "1000|1,000|1_000|1 000|+1000|1000.0", Value::Concurrency(1000)),
            (
                rate_limit,
                "50|50/s|50 / Sec|50 per second|50rps|50 msg/s|50/1s",
                rate(RateLimit::per_second(50)),
            ),
            (
                rate_limit,
                "6000/m|6,000/MIN|6000 per minute|6000 rpm|6000/60s",
                rate(RateLimit::per_minute(6000)),
            ),
            (rate_limit, "0.5|.5/s|5/10s", rate(RateLimit::per_period(5, Duration::from_secs(10)))),
            (rate_limit, "off|None", Value::RateLimit(None)),
            (
                retention,
                "36h|36 Hours|1d12h|1d 12h|1.5d|2160m|P1DT12H|PT2160M",
                Value::Retention(DAY * 3 / 2),
            ),
            (retention, "10y", Value::Retention(3650 * DAY)),
            (log_format, "JSON|true|1", Value::JsonLogs(true)),
        ];
        for (parse, texts, expected) in cases {
            texts.split('|').for_each(|text| assert_eq!(parse(text), Ok(expected), "{text}"));
        }
    }

    #[test]
    fn ambiguous_and_out_of_range_values_are_refused() {
        let cases: [(Parse, &str); 4] = [
            (concurrency, "0|-1|1.5|1,5|1.000|100001|many|99999999999"),
            (rate_limit, "0|5/|/s|5/0s|0,500|2000000|5/fortnight"),
            (retention, "7|0|0s|1M|11y|-1d|P|forever"),
            (log_format, "xml"),
        ];
        for (parse, texts) in cases {
            texts.split('|').for_each(|text| assert!(parse(text).is_err(), "{text}"));
        }
    }
}

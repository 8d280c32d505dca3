//! Formats untrusted text, numbers and times for display.
//!
//! maud escapes markup. This module also escapes invisible and bidirectional control characters, and truncates long
//! text.

use std::time::Duration;

use einmal::Timestamp;
use einmal::operator::is_unseen;
use einmal::operator::time::{Zone, rfc3339};
use maud::{Html, html};

/// The zone in which times are shown and entered. The server does not know the zone of the browser.
pub(crate) const ZONE: Zone = Zone::Utc;
pub(crate) const MAX_PAYLOAD_CHARS: usize = 64 * 1024;

/// The code of each dead-letter reason, with its label and its explanation.
pub(crate) const REASONS: [(&str, &str, &str); 12] = [
    ("attempts", "Retries exhausted", "Every attempt failed."),
    ("crash_loop", "Crashed repeatedly", "The process crashed repeatedly while handling the message."),
    ("rejected", "Rejected", "The message was rejected permanently, so it was not retried."),
    ("parked", "Parked for review", "The message was parked for manual review."),
    (
        "conflict",
        "ID reused",
        "The message ID was reused with different content. If this is a resend, change the consumer's fingerprint setting.",
    ),
    ("bad_id", "No valid ID", "The message has no valid ID."),
    ("undecodable", "Damaged record", "The store's record of the message cannot be decoded."),
    ("unreadable", "Unreadable message", "The broker client cannot read the message."),
    (
        "tombstone",
        "No payload",
        "The message has no payload. With Debezium, it can be all that compaction has left of a deletion.",
    ),
    ("foreign", "Dead-lettered elsewhere", "The broker or another program dead-lettered the message."),
    ("too_old", "Deadline reached", "The message was neither processed nor delivered before its deadline."),
    ("cancelled", "Cancelled", "An operator cancelled the message before it was delivered."),
];

/// Returns the label of a reason. An unknown code is returned unchanged, so the result is untrusted text.
pub(crate) fn reason_label(code: &str) -> &str {
    REASONS.iter().find(|(known, ..)| *known == code).map_or(code, |(_, label, _)| label)
}

/// Explains a reason in a sentence, which is empty for an unknown code.
pub(crate) fn explain_reason(code: &str) -> &'static str {
    REASONS.iter().find(|(known, ..)| *known == code).map_or("", |(.., explanation)| explanation)
}

/// Renders up to 300 characters of text for a table or heading. That is enough for a whole message ID.
pub(crate) fn short_text(text: impl AsRef<[u8]>) -> Html {
    render(text.as_ref(), 300, false)
}

/// Renders up to 2,000 characters of text, such as an error message or a header value.
pub(crate) fn long_text(text: impl AsRef<[u8]>) -> Html {
    render(text.as_ref(), 2_000, false)
}

/// Renders a payload, preserving its line breaks.
pub(crate) fn payload_block(text: impl AsRef<[u8]>) -> Html {
    html! { pre tabindex="0" { (render(text.as_ref(), MAX_PAYLOAD_CHARS, true)) } }
}

/// Escapes text for places that allow no markup, such as the page title.
pub(crate) fn plain_text(text: &str) -> String {
    text.chars().take(300).map(|c| escaped(c).unwrap_or_else(|| c.into())).collect()
}

fn render(bytes: &[u8], max_chars: usize, keeps_line_breaks: bool) -> Html {
    let units = bytes
        .utf8_chunks()
        .flat_map(|chunk| chunk.valid().chars().map(Ok).chain(chunk.invalid().iter().map(Err)));
    // Group the text into runs of plain and escaped characters.
    let mut runs = Vec::<(bool, String)>::new();
    let mut left = bytes.len();
    for unit in units.take(max_chars) {
        left -= unit.map_or(1, char::len_utf8);
        let (is_escaped, text) = match unit {
            Ok(c @ ('\n' | '\t')) if keeps_line_breaks => (false, c.into()),
            Ok(c) => escaped(c).map_or_else(|| (false, c.into()), |escaped| (true, escaped)),
            Err(byte) => (true, format!("\\x{byte:02x}")),
        };
        match runs.last_mut() {
            Some((was_escaped, run)) if *was_escaped == is_escaped => run.push_str(&text),
            _ => runs.push((is_escaped, text)),
        }
    }
    html! {
        bdi dir="ltr" { @for (is_escaped, run) in runs { @if is_escaped { span.spelled { (run) } } @else { (run) } } }
        @if left > 0 { span.quiet { "… (" (count(left as u64, "more byte")) ")" } }
    }
}

fn escaped(c: char) -> Option<String> {
    is_unseen(c).then(|| c.escape_default().to_string())
}

/// Formats a number with thousands separators: `12,345`.
pub(crate) fn number(number: impl Into<u64>) -> String {
    match number.into() {
        small @ ..1000 => small.to_string(),
        large => format!("{},{:03}", self::number(large / 1000), large % 1000),
    }
}

/// Formats a count with its noun: `1 byte`, `2 bytes`.
pub(crate) fn count(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", number(count), if count == 1 { "" } else { "s" })
}

/// Formats a duration in a single unit, rounded down: `90 s`, `5 min`, `3 h` or `4 days`.
pub(crate) fn format_duration(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..120 => format!("{seconds}\u{a0}s"),
        seconds @ ..7200 => format!("{}\u{a0}min", seconds / 60),
        seconds @ ..172_800 => format!("{}\u{a0}h", seconds / 3600),
        seconds => format!("{}\u{a0}days", seconds / 86_400),
    }
}

/// Formats a number of seconds as a duration, or returns a dash if it is absent or invalid.
pub(crate) fn format_seconds(seconds: Option<f64>) -> String {
    seconds
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
        .map_or_else(|| "–".to_owned(), format_duration)
}

/// Formats a time as `2026-01-31 03:00:00 UTC`.
pub(crate) fn date(at: Timestamp) -> String {
    ZONE.format(at)
}

/// Renders a relative time, with the date as a tooltip.
pub(crate) fn relative_time(at: Timestamp, now: Timestamp) -> Html {
    let text = if at > now {
        // Add 1%, up to an hour, so that a period of eight days that has just begun is not rounded down to seven.
        let remaining = at.since(now);
        format!("in {}", format_duration(remaining + (remaining / 100).min(Duration::from_secs(3_600))))
    } else {
        format!("{} ago", format_duration(now.since(at)))
    };
    html! { time datetime=(rfc3339(at)) title=(date(at)) { (text) } }
}

/// Renders a relative time followed by the date, for phone and keyboard users who cannot see tooltips.
pub(crate) fn relative_time_and_date(at: Timestamp, now: Timestamp) -> Html {
    html! { (relative_time(at, now)) " " span.quiet { (date(at)) } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markup_and_invisible_characters_are_escaped() {
        let render = short_text(b"<b>\r\x1b\xff\xe2\x80\xae\xc3\xa4").into_string();
        assert_eq!(
            render,
            r#"<bdi dir="ltr">&lt;b&gt;<span class="spelled">\r\u{1b}\xff\u{202e}</span>ä</bdi>"#
        );
        assert_eq!(plain_text("a\u{2066}\n"), r"a\u{2066}\n");
        assert!(payload_block("a\nb").into_string().contains("a\nb"));
    }

    #[test]
    fn long_text_is_truncated_at_a_character_boundary() {
        assert!(short_text("ä".repeat(1000)).into_string().contains("(1,400 more bytes)"));
    }

    #[test]
    fn extreme_numbers_and_times_are_formatted() {
        assert_eq!([0u64, 999, 1000, 1_002_003].map(number), ["0", "999", "1,000", "1,002,003"]);
        assert_eq!(date(Timestamp::from_micros(u64::MAX)), "9999-12-31 23:59:59 UTC");
        assert_eq!(format_seconds(Some(f64::NAN)), "–");
    }
}

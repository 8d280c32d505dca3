//! Formats values for a terminal: escapes untrusted text, and describes keys, durations and counts.

use std::time::Duration;

use einmal::operator::is_unseen;
use einmal::operator::time::Zone;

/// The maximum number of bytes that are shown of one value. It must exceed 255, so that an ID is never truncated.
const MAX_SHOWN_BYTES: usize = 600;

fn push_escaped(to: &mut String, c: char) {
    if is_unseen(c) { to.extend(c.escape_default()) } else { to.push(c) }
}

/// Escapes control and invisible characters, so that `text` is one harmless line, and truncates long text.
pub(crate) fn sanitize(text: impl AsRef<[u8]>) -> String {
    sanitize_with_limit(text.as_ref(), MAX_SHOWN_BYTES)
}

/// Works like [`sanitize`], but truncates at the first character boundary at or after `limit` bytes. Invalid UTF-8 is
/// shown as escapes such as `\xff`.
pub(crate) fn sanitize_with_limit(bytes: &[u8], limit: usize) -> String {
    let is_continuation_byte = |index: usize| bytes.get(index).is_some_and(|byte| byte & 0xc0 == 0x80);
    let end = (limit..limit.saturating_add(3))
        .find(|index| !is_continuation_byte(*index))
        .unwrap_or(limit.saturating_add(3));
    let mut shown = String::new();
    for chunk in bytes.get(..end).unwrap_or(bytes).utf8_chunks() {
        chunk.valid().chars().for_each(|c| push_escaped(&mut shown, c));
        shown.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    if bytes.len() > end {
        shown.push_str(&format!("… ({} bytes)", bytes.len()));
    }
    shown
}

/// Formats `error` with its causes. The text is sanitized, because a server's error can quote user input.
pub(crate) fn error_chain(error: &anyhow::Error) -> String {
    sanitize_with_limit(format!("{error:#}").as_bytes(), 4_000)
}

/// Describes `key` for use in a sentence.
pub(crate) fn describe_key(key: &einmal::DedupKey) -> String {
    format!("\"{}\" in the scope \"{}\"", sanitize(key.id().as_str()), sanitize(key.scope().as_str()))
}

/// Formats `duration` in one unit, rounded down: `90s`, `5m`, `47h`, `3d`.
pub(crate) fn short_duration(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..120 => format!("{seconds}s"),
        seconds @ ..7_200 => format!("{}m", seconds / 60),
        seconds @ ..172_800 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

/// Formats `at` with the local time zone, in a form that `--since` and the admin page accept.
pub(crate) fn local_time(at: einmal::Timestamp) -> String {
    Zone::Local.format(at)
}

/// Formats a count for a table, which omits a column that is blank in every row.
pub(crate) fn blank_if_zero(count: impl Into<u64>) -> String {
    Some(count.into()).filter(|count| *count > 0).map(|count| count.to_string()).unwrap_or_default()
}

/// Returns a queue's name without the prefix `consumer:` or `mqtt:`. For a broker's worker, that is its scope.
pub(crate) fn queue_scope(queue: &str) -> &str {
    queue.strip_prefix("consumer:").or_else(|| queue.strip_prefix("mqtt:")).unwrap_or(queue)
}

/// Quotes untrusted `text` as one argument of a suggested command, which people paste into their shell.
pub(crate) fn shell_word(text: &str) -> String {
    if !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:/".contains(c)) {
        return text.to_owned();
    }
    // Backslashes go outside the quotes, because fish treats them as escapes inside.
    let quote = |c| if matches!(c, '\'' | '\\') { format!("'\\{c}'") } else { String::from(c) };
    format!("'{}'", sanitize(text).chars().map(quote).collect::<String>())
}

/// Formats `at` relative to `now`: `5m ago` or `in 5m`.
pub(crate) fn relative_time(at: einmal::Timestamp, now: einmal::Timestamp) -> String {
    if at > now {
        // Add 1%, up to an hour, so that a period of eight days that has just begun is not rounded down to seven.
        let remaining = at.since(now);
        format!("in {}", short_duration(remaining + (remaining / 100).min(Duration::from_secs(3_600))))
    } else {
        format!("{} ago", short_duration(now.since(at)))
    }
}

/// Returns `1 dead letter`, `2 dead letters` and so on.
pub(crate) fn count_dead_letters(number: impl std::fmt::Display) -> String {
    count(number, "dead letter", "dead letters")
}

/// Returns `number` followed by the singular or the plural.
pub(crate) fn count(number: impl std::fmt::Display, one: &str, many: &str) -> String {
    let number = number.to_string();
    format!("{number} {}", if number == "1" { one } else { many })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sanitize_escapes_control_characters_and_truncates() {
        assert_eq!(sanitize("a\r\x1b[2J\u{9b}\u{202e}ä\\"), r"a\r\u{1b}[2J\u{9b}\u{202e}ä\");
        assert_eq!(sanitize(b"a\xff"), r"a\xff");
        assert_eq!(sanitize_with_limit("äöü".as_bytes(), 3), "äö… (6 bytes)");
        assert_eq!(sanitize_with_limit("äö".as_bytes(), 3), "äö");
    }
}

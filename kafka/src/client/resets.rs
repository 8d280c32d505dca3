//! Warns of offset resets, which happen when the log no longer contains the group's offset.
//!
//! The client then continues according to `auto.offset.reset`, which skips or rereads messages. It calls no callback
//! for this, so the reset is detected from its log line.

use std::time::Duration;

use rdkafka::client::{Client, ClientContext};

/// The text that follows the partition number in librdkafka's log line.
const RESET_MARKER: &str = "]: offset reset (at offset ";

/// An offset reset of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reset {
    pub(crate) topic: String,
    pub(crate) partition: i32,
    /// The group's offset before the reset.
    pub(crate) at: i64,
}

impl Reset {
    /// Parses a line of librdkafka's log. The client logs only the resets that the application did not request.
    pub(crate) fn parse(facility: &str, line: &str) -> Option<Self> {
        let (name, rest) = line.split_once(RESET_MARKER).filter(|_| facility == "OFFSET")?;
        let (topic, partition) = name.rsplit_once(" [")?;
        // A thread name can precede the topic.
        let topic = topic.rsplit_once(' ').map_or(topic, |(_, topic)| topic);
        let at = rest.split(|c: char| !c.is_ascii_digit()).next()?;
        Some(Self { topic: topic.to_owned(), partition: partition.parse().ok()?, at: at.parse().ok()? })
    }

    /// Returns whether a warning that [`parse`](Self::parse) has rejected may be a reset in other words. A reset from
    /// a logical offset, such as `INVALID`, skips nothing.
    pub(crate) fn is_reworded(facility: &str, line: &str) -> bool {
        let is_logical =
            line.split_once(RESET_MARKER).is_some_and(|(_, rest)| rest.starts_with(char::is_uppercase));
        !is_logical && (facility == "OFFSET" || line.contains("offset reset"))
    }

    /// Logs the reset, with message counts if the broker returns the partition's watermarks. `resets_to_end` is true
    /// if `auto.offset.reset` moves the group to the end of the log. Returns the text if unread messages were deleted.
    pub(crate) fn log_warning<C: ClientContext>(
        &self,
        client: &Client<C>,
        resets_to_end: bool,
        timeout: Duration,
    ) -> Option<String> {
        let Self { topic, partition, at } = self;
        match client.fetch_watermarks(topic, *partition, timeout) {
            Ok((first, end)) if may_be_marker(*at, first) && !(resets_to_end && first < end) => {
                tracing::warn!(
                    topic,
                    partition,
                    at,
                    first,
                    end,
                    "{topic} [{partition}]: one message or transaction marker, at offset {at}, was deleted before this \
                     group read it: the group continues at {first}"
                );
                None
            }
            Ok((first, end)) => {
                let text = format!("{topic} [{partition}]: {}", describe(*at, first, end, resets_to_end));
                tracing::warn!(topic, partition, at, first, end, "{text}");
                (*at < first).then_some(text)
            }
            Err(error) => {
                tracing::warn!(
                    topic,
                    partition,
                    at,
                    %error,
                    "{topic} [{partition}]: the log did not contain the group's offset {at}, so messages are skipped \
                     or read again"
                );
                None
            }
        }
    }
}

/// Returns whether only a transaction marker may have been deleted. A group that has read everything rests before the
/// last marker, so this happens to every idle partition of a transactional producer.
pub(crate) const fn may_be_marker(at: i64, first: i64) -> bool {
    first.saturating_sub(at) == 1
}

/// Describes the reset of a group at offset `at`, for a log from `first` up to `end`.
fn describe(at: i64, first: i64, end: i64, resets_to_end: bool) -> String {
    let continuation = match resets_to_end {
        true => format!("because of auto.offset.reset, the group continues at the end, {end}"),
        false => format!("the group continues at {first}"),
    };
    let skipped = |from: i64, reason: &str| {
        // This is an upper bound, because a compacted log has gaps.
        let max = end.saturating_sub(from);
        format!("{reason}, and up to {max} more, from offset {from} on, are skipped: {continuation}")
    };
    if at < first {
        let deleted = first - at;
        let reason = format!(
            "up to {deleted} messages, from offset {at} on, were deleted before this group read them"
        );
        return if resets_to_end { skipped(first, &reason) } else { format!("{reason}: {continuation}") };
    }
    if at > end {
        let reason = format!("the log ends at {end}, before offset {at}, where this group was");
        return match resets_to_end {
            true => skipped(first, &reason),
            false => {
                format!(
                    "{reason}: {continuation}, and only stored outcomes prevent its messages from running again"
                )
            }
        };
    }
    format!("the log did not contain the group's offset {at}: {continuation}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_line_is_parsed_with_and_without_a_thread_name() {
        let line = "a.b-c [3]: offset reset (at offset 10 (leader epoch 0), broker 1) to offset BEGINNING \
                    (leader epoch -1): fetch failed due to requested offset not available on the broker: \
                    Broker: Offset out of range";
        let reset = Some(Reset { topic: "a.b-c".to_owned(), partition: 3, at: 10 });
        assert_eq!(Reset::parse("OFFSET", line), reset);
        assert_eq!(Reset::parse("OFFSET", &format!("[thrd:main]: {line}")), reset);
        assert_eq!(Reset::parse("FETCH", line), None);
        assert_eq!(
            Reset::parse("OFFSET", "a [0]: offset reset (at offset INVALID (leader epoch -1), ..."),
            None
        );
        assert_eq!(Reset::parse("OFFSET", ""), None);
    }

    #[test]
    fn reworded_warning_is_noticed() {
        assert!(Reset::is_reworded("OFFSET", "a [0]: resetting the position"));
        assert!(Reset::is_reworded("RESET", "a [0]: offset reset (at offset 10"));
        assert!(!Reset::is_reworded("OFFSET", "a [0]: offset reset (at offset INVALID"));
        assert!(!Reset::is_reworded("FAIL", "Connection reset by peer"));
    }

    #[test]
    fn description_counts_skipped_messages_and_mentions_rereading() {
        let check = |at, resets_to_end, parts: &[&str]| {
            let description = describe(at, 200, 500, resets_to_end);
            assert!(parts.iter().all(|part| description.contains(part)), "{description}");
        };
        check(10, false, &["up to 190 messages, from offset 10 on, were deleted", "continues at 200"]);
        check(10, true, &["up to 190 messages", "up to 300 more, from offset 200 on", "at the end, 500"]);
        check(
            5_000,
            false,
            &["the log ends at 500, before offset 5000", "continues at 200", "running again"],
        );
        check(5_000, true, &["before offset 5000", "up to 300 more, from offset 200 on", "at the end, 500"]);
        check(300, false, &["did not contain the group's offset 300"]);
    }
}

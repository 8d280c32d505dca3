//! What it means when the log does not have the offset that a group had come to.
//!
//! The client goes on elsewhere then, as `auto.offset.reset` says, and calls no callback: only a line of its log
//! tells. Messages are passed over or read again by it, and nobody would ever hear of that.

use std::time::Duration;

use rdkafka::client::{Client, ClientContext};

/// How the client ends the name of the partition in its line, and what follows.
const RESET_MARKER: &str = "]: offset reset (at offset ";

/// A partition that is not read on from where the group was.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reset {
    topic: String,
    partition: i32,
    /// Where the group was.
    at: i64,
}

impl Reset {
    /// Out of a line of the client's log. It logs those only that are no choice of the application.
    pub(crate) fn parse(facility: &str, line: &str) -> Option<Self> {
        let (name, rest) = line.split_once(RESET_MARKER).filter(|_| facility == "OFFSET")?;
        let (topic, partition) = name.rsplit_once(" [")?;
        // The name of a thread can be before it.
        let topic = topic.rsplit_once(' ').map_or(topic, |(_, topic)| topic);
        let at = rest.split(|c: char| !c.is_ascii_digit()).next()?;
        Some(Self { topic: topic.to_owned(), partition: partition.parse().ok()?, at: at.parse().ok()? })
    }

    /// Warns of it, in figures if the broker gives any.
    pub(crate) fn log_warning<C: ClientContext>(&self, client: &Client<C>, to_end: bool, timeout: Duration) {
        let Self { topic, partition, at } = self;
        match client.fetch_watermarks(topic, *partition, timeout) {
            Ok((first, end)) => {
                let describe = describe(*at, first, end, to_end);
                tracing::warn!(topic, partition, at, first, end, "{topic} [{partition}]: {describe}");
            }
            Err(error) => tracing::warn!(
                topic,
                partition,
                at,
                %error,
                "{topic} [{partition}]: the log did not have offset {at}, where this group was: messages are \
                 passed over, or read again"
            ),
        }
    }
}

/// Of a group that was `at`, and a log from `first` up to `end`.
fn describe(at: i64, first: i64, end: i64, to_end: bool) -> String {
    let continuation = match to_end {
        true => format!("auto.offset.reset has it go on at the end, {end}"),
        false => format!("it goes on at {first}"),
    };
    let skipped = |from: i64, reason: &str| {
        // Of a compacted log it is less.
        let max = end.saturating_sub(from);
        format!("{reason}, and up to {max} more, from offset {from} on, are passed over: {continuation}")
    };
    if at < first {
        let deleted = first - at;
        let reason =
            format!("up to {deleted} messages, from offset {at} on, were deleted before this group read them");
        return if to_end { skipped(first, &reason) } else { format!("{reason}: {continuation}") };
    }
    if at > end {
        let reason = format!("the log ends at {end}, before offset {at}, where this group was");
        return match to_end {
            true => skipped(first, &reason),
            false => {
                format!("{reason}: {continuation}, and only stored outcomes keep what it reads from running again")
            }
        };
    }
    format!("the log did not have offset {at}, where this group was: {continuation}")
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
    fn description_counts_skipped_messages_and_mentions_rereading() {
        let check = |at, to_end, parts: &[&str]| {
            let describe = describe(at, 200, 500, to_end);
            assert!(parts.iter().all(|part| describe.contains(part)), "{describe}");
        };
        check(10, false, &["up to 190 messages, from offset 10 on, were deleted", "goes on at 200"]);
        check(10, true, &["up to 190 messages", "up to 300 more, from offset 200 on", "at the end, 500"]);
        check(5_000, false, &["the log ends at 500, before offset 5000", "goes on at 200", "running again"]);
        check(5_000, true, &["before offset 5000", "up to 300 more, from offset 200 on", "at the end, 500"]);
        check(300, false, &["did not have offset 300"]);
    }
}

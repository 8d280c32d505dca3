//! Finds the partition of a corrupt batch. librdkafka's error names the offset, but not the partition.

/// A topic, a partition number, and the next offset to read if any message has been read.
pub(crate) type PartitionPosition = (String, i32, Option<i64>);

/// Lists the partitions that `error_text` may refer to. All messages before the corrupt batch have been read, so the
/// next offset of its partition is the corrupt one, or a lower one if the log has gaps.
pub(crate) fn describe_candidates(error_text: &str, positions: &[PartitionPosition]) -> String {
    let number = error_text.split_once("offset ").map(|(_, rest)| rest.split(' ').next().unwrap_or_default());
    let Some(offset) = number.and_then(|number| number.parse::<i64>().ok()) else {
        return "a partition".to_owned();
    };
    let partitions_where = |matches: &dyn Fn(Option<i64>) -> bool| {
        let matching = positions.iter().filter(|(_, _, next)| matches(*next));
        matching.map(|(topic, number, _)| format!("{topic} [{number}]")).collect::<Vec<_>>()
    };
    let exact_matches = partitions_where(&|next| next == Some(offset));
    let candidates = if exact_matches.is_empty() {
        partitions_where(&|next| next.is_none_or(|next| next <= offset))
    } else {
        exact_matches
    };
    match candidates.len() {
        0 => "a partition".to_owned(),
        1..=8 => candidates.join(" or "),
        more => format!("one of {more} partitions"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_read_up_to_the_corrupt_offset_are_named() {
        let position = |number, next| ("t".to_owned(), number, next);
        let error_text =
            "MessageSet at offset 40 (900 bytes) failed CRC32C check (original 0x1 != calculated 0x2)";
        let check = |positions: &[PartitionPosition], expected: &str| {
            assert_eq!(describe_candidates(error_text, positions), expected)
        };
        check(
            &[position(0, Some(7)), position(1, Some(40)), position(2, Some(41)), position(3, None)],
            "t [1]",
        );
        check(&[position(0, Some(40)), position(1, Some(40))], "t [0] or t [1]");
        // The log has gaps before the corrupt batch, or nothing has been read yet.
        check(&[position(0, Some(7)), position(2, Some(41)), position(3, None)], "t [0] or t [3]");
        check(&[position(2, Some(41))], "a partition");
        check(&(0..9).map(|number| position(number, None)).collect::<Vec<_>>(), "one of 9 partitions");
        assert_eq!(describe_candidates("something else", &[position(0, Some(40))]), "a partition");
    }
}

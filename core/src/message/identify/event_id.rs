//! Combines a CloudEvent's `source` and `id` attributes into one message ID.

use sha2::{Digest, Sha256};

use super::normalize::normalize_id;
use crate::message::cloud_event::Identity;
use crate::message::id::{InvalidId, MAX_LEN, MessageId, check};

/// Returns `ce:<length of source in bytes>:<source>:<id>`. The length marks where the source ends, so that different
/// pairs never get the same ID.
///
/// If that is too long, the ID is `ce-sha256:<hash of the pair>:` followed by as much of the source as fits, for
/// readability. An unhashed ID never starts with `ce-sha256:`, so the two forms cannot collide.
pub(crate) fn event_id(event: &Identity<'_>) -> Result<MessageId, InvalidId> {
    let source = event.source.as_ref();
    let id = event.id.as_ref();
    for part in [source, id] {
        // An attribute may be longer than a message ID, but must not be empty or contain control characters.
        check("message id", part, part.len().max(MAX_LEN))?;
    }
    let short = format!("ce:{}:{source}:{id}", source.len());
    if short.len() <= MAX_LEN {
        return MessageId::new(short);
    }
    let len = u64::try_from(source.len()).unwrap_or(u64::MAX).to_be_bytes();
    let hash = Sha256::new().chain_update(len).chain_update(source).chain_update(id);
    let mut long = format!("ce-sha256:{}:", hex::encode(hash.finalize()));
    for character in source.chars() {
        if long.len() + character.len_utf8() > MAX_LEN {
            break;
        }
        long.push(character);
    }
    MessageId::new(long)
}

/// Normalizes both attributes in an unhashed [`event_id`]. Returns `None` for any other ID.
pub(super) fn normalized(id: &str) -> Option<Result<MessageId, InvalidId>> {
    let (len, attributes) = id.strip_prefix("ce:")?.split_once(':')?;
    let (source, id) = attributes.split_at_checked(len.parse().ok()?)?;
    Some(event_id(&Identity { source: normalize_id(source), id: normalize_id(id.strip_prefix(':')?) }))
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use proptest::prelude::*;

    use super::*;

    fn id_for(source: &str, id: &str) -> MessageId {
        event_id(&Identity { source: Cow::Borrowed(source), id: Cow::Borrowed(id) }).unwrap()
    }

    /// These IDs are stored. Changing them would make events that were already processed run again.
    #[test]
    fn event_ids_match_golden_values() {
        assert_eq!(id_for("/orders", "42").as_str(), "ce:7:/orders:42");
        assert_eq!(id_for("é", ":").as_str(), "ce:2:é::");
        let long = id_for(&"é".repeat(120), &"x".repeat(20));
        let hash = "4d027b4644b7cd639b6072d60da3a1d7258bd3c551919ce49b08b366e8a6b045";
        assert_eq!(long.as_str(), format!("ce-sha256:{hash}:{}", "é".repeat(90)));
        assert_eq!(long.as_str().len(), 255);
    }

    #[test]
    fn event_id_is_hashed_only_above_the_length_limit() {
        // The prefix `ce:1:s:` has 7 bytes.
        let short = id_for("s", &"x".repeat(255 - 7));
        assert_eq!((short.as_str().len(), &short.as_str()[..6]), (255, "ce:1:s"));
        assert!(id_for("s", &"x".repeat(256 - 7)).as_str().starts_with("ce-sha256:"));
    }

    proptest! {
        /// Uses a small alphabet that includes the encoding's own characters, so that near misses are common.
        #[test]
        fn distinct_events_get_distinct_ids(
            one in ("[1:é]{1,4}", "[1:é]{1,4}"), two in ("[1:é]{1,4}", "[1:é]{1,4}"), pad in 0_usize..200,
        ) {
            let pad = "x".repeat(pad);
            let id = |(source, id): &(String, String)| id_for(&format!("{source}{pad}"), &format!("{id}{pad}"));
            prop_assert_eq!(one == two, id(&one) == id(&two));
            prop_assert_eq!(id_for(&one.0, &format!("{}{}", one.1, two.1)) == id_for(&format!("{}{}", one.0, one.1), &two.1), false);
        }
    }
}

//! Detects topics that were deleted and recreated, by their topic IDs.
//!
//! librdkafka keeps its position when a topic's ID changes, and the broker accepts commits by topic name. Either
//! behaviour would make the group skip the start of the new topic. rdkafka has no call that returns a topic ID, but
//! librdkafka logs every change before it fetches with the new ID. Each commit carries the ID in its metadata, so
//! that the next owner of a partition recognizes an offset that belongs to a deleted topic.
//!
//! The metadata is `einmal:<position>:<cluster>:<topic ID>`, or the same without a [position](NamedPosition). 0.2.0 reads
//! the longer form as a commit from another cluster, whose offset is valid.

use std::collections::{BTreeMap, BTreeSet};

use crate::client::named_position::NamedPosition;

/// The `debug` context in which librdkafka logs a new topic ID.
pub(crate) const DEBUG_CONTEXT: &str = "topic";

/// The start of the metadata of every commit.
pub(crate) const METADATA_PREFIX: &str = "einmal:";

/// What librdkafka logs in place of an ID that it does not know.
const NO_ID: &str = "AAAAAAAAAAAAAAAAAAAAAA";

/// Returns the topic and its new ID, if this line of librdkafka's log reports one.
pub(crate) fn parse<'a>(facility: &str, line: &'a str) -> Option<(&'a str, &'a str)> {
    let (before, ids) = line.split_once(" changed id from ").filter(|_| facility == "METADATA")?;
    let (_, topic) = before.rsplit_once(' ')?;
    let (_, id) = ids.split_once(" to ")?;
    (id != NO_ID).then_some((topic, id))
}

/// The topic IDs that this consumer has seen.
#[derive(Debug)]
pub(crate) struct TopicIds {
    current: BTreeMap<String, String>,
    recreated: BTreeSet<String>,
    /// The cluster's ID, which is part of the commit metadata. Mirroring tools copy that metadata to another cluster,
    /// where the same records have another topic ID.
    pub(crate) cluster: Option<String>,
    /// False once the broker has refused commit metadata as too large.
    pub(crate) accepts_metadata: bool,
    /// Whether `auto.offset.reset` is `error`, so that the user decides where a partition without an offset starts.
    requires_committed_offset: bool,
}

impl TopicIds {
    pub(crate) fn new(requires_committed_offset: bool) -> Self {
        let current = BTreeMap::new();
        let recreated = BTreeSet::new();
        Self { current, recreated, cluster: None, accepts_metadata: true, requires_committed_offset }
    }

    /// Records the ID of a topic. Returns true if the topic had another ID before.
    pub(crate) fn observe(&mut self, topic: &str, id: &str) -> bool {
        let changed = self.current.insert(topic.to_owned(), id.to_owned()).is_some_and(|old| old != id);
        if changed {
            self.recreated.insert(topic.to_owned());
        }
        changed
    }

    pub(crate) fn is_known(&self, topic: &str) -> bool {
        self.current.contains_key(topic)
    }

    pub(crate) fn id(&self, topic: &str) -> Option<&str> {
        self.current.get(topic).map(String::as_str)
    }

    /// Returns the metadata for a commit to this topic.
    pub(crate) fn metadata(&self, topic: &str, named: Option<NamedPosition>) -> Option<String> {
        let cluster = self.cluster.as_ref().filter(|_| self.accepts_metadata)?;
        let position = named.map(|named| format!("{named}:")).unwrap_or_default();
        Some(format!("{METADATA_PREFIX}{position}{cluster}:{}", self.id(topic)?))
    }

    /// Returns the position and the topic ID in the metadata of an offset that was committed in this cluster.
    pub(crate) fn read<'a>(&self, metadata: &'a str) -> Option<(Option<NamedPosition>, &'a str)> {
        let fields = metadata.strip_prefix(METADATA_PREFIX)?;
        let id_in = |rest: &'a str| rest.strip_prefix(self.cluster.as_deref()?)?.strip_prefix(':');
        if let Some(id) = id_in(fields) {
            return Some((None, id));
        }
        let (position, rest) = fields.split_once(':')?;
        Some((NamedPosition::parse(position), id_in(rest)?))
    }

    /// Returns only the topic ID of [`read`](Self::read).
    pub(crate) fn id_in<'a>(&self, metadata: &'a str) -> Option<&'a str> {
        self.read(metadata).map(|(_, id)| id)
    }

    /// Returns whether a partition must be read from its start, given the metadata of its committed offset, if any.
    pub(crate) fn must_rewind(&self, topic: &str, committed: Option<&str>) -> bool {
        let recreated = self.recreated.contains(topic);
        let Some(metadata) = committed else { return recreated && !self.requires_committed_offset };
        match (self.id_in(metadata), self.current.get(topic)) {
            (Some(committed_id), Some(id)) => committed_id != id,
            // An offset that was committed without a topic ID may belong to the topic before it was recreated.
            _ => recreated,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_line_gives_topic_and_id_unless_the_id_is_empty() {
        let line = format!("[thrd:main]: Topic a.b changed id from {NO_ID} to x+y/z");
        assert_eq!(parse("METADATA", &line), Some(("a.b", "x+y/z")));
        assert_eq!(parse("METADATA", &format!("Topic a changed id from x to {NO_ID}")), None);
        assert_eq!(parse("FETCH", &line), None);
    }

    #[test]
    fn named_position_stands_where_0_2_0_ignores_it() {
        let mut ids = TopicIds { cluster: Some("c".to_owned()), ..TopicIds::new(false) };
        ids.observe("t", "id");
        for position in ["0.21", "1f.0@9c"] {
            let named = NamedPosition::parse(position);
            let metadata = ids.metadata("t", named).unwrap();
            assert_eq!(metadata, format!("einmal:{position}:c:id"));
            assert_eq!(ids.read(&metadata), Some((named, "id")));
        }
        assert_eq!(ids.read("einmal:0.21:mirror:id"), None);
        assert_eq!(ids.read("einmal:future:c:id"), Some((None, "id")));
        assert!(ids.must_rewind("t", Some("einmal:0.21:c:older")));
    }

    #[test]
    fn only_an_offset_of_a_deleted_topic_in_the_same_cluster_is_discarded() {
        let mut ids = TopicIds { cluster: Some("c".to_owned()), ..TopicIds::new(false) };
        assert!(!ids.observe("t", "old") && !ids.observe("t", "old"));
        assert_eq!(ids.metadata("t", None).as_deref(), Some("einmal:c:old"));
        for valid in [None, Some(""), Some("foreign"), Some("einmal:c:old"), Some("einmal:mirror:other")] {
            assert!(!ids.must_rewind("t", valid), "{valid:?}");
        }
        assert!(ids.must_rewind("t", Some("einmal:c:older")));

        assert!(ids.observe("t", "new"));
        for outdated in [None, Some(""), Some("einmal:c:old")] {
            assert!(ids.must_rewind("t", outdated), "{outdated:?}");
        }
        assert!(!ids.must_rewind("t", Some("einmal:c:new")));
        assert!(!TopicIds { requires_committed_offset: true, ..ids }.must_rewind("t", None));
    }
}

//! Detects topics that were deleted and recreated, by their topic IDs.
//!
//! librdkafka keeps its position when a topic's ID changes, and the broker accepts commits by topic name. Either
//! behaviour would make the group skip the start of the new topic. rdkafka has no call that returns a topic ID, but
//! librdkafka logs every change before it fetches with the new ID. Each commit carries the ID in its metadata, so
//! that the next owner of a partition recognizes an offset that belongs to a deleted topic.
//!
//! The metadata is `einmal:<record>:<cluster>:<topic ID>`. It can lack either the [record](CommitRecord) or the topic
//! ID, with its colon. 0.3.0 skips a record that it can't parse, and takes a commit without a topic ID for a tool's.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use einmal::__private::CommitRecord;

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

/// The metadata of a commit that Einmal has made in this cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OwnCommit<'a> {
    pub(crate) record: Option<CommitRecord>,
    pub(crate) topic_id: Option<&'a str>,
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

    /// Returns the name under which the store has the positions in `topic`.
    pub(crate) fn log_name<'a>(&self, topic: &str, id: Option<&'a str>) -> Cow<'a, str> {
        id.map_or_else(
            || format!("{}/{topic}", self.cluster.as_deref().unwrap_or_default()).into(),
            Cow::from,
        )
    }

    /// Returns the metadata for a commit to this topic.
    pub(crate) fn metadata(&self, topic: &str, record: Option<CommitRecord>) -> Option<String> {
        let cluster = self.cluster.as_ref().filter(|_| self.accepts_metadata)?;
        match (record, self.id(topic)) {
            (Some(record), Some(id)) => Some(format!("{METADATA_PREFIX}{record}:{cluster}:{id}")),
            (Some(record), None) => Some(format!("{METADATA_PREFIX}{record}:{cluster}")),
            (None, Some(id)) => Some(format!("{METADATA_PREFIX}{cluster}:{id}")),
            (None, None) => None,
        }
    }

    /// Returns `None` for the metadata of a tool, or of another cluster.
    pub(crate) fn read<'a>(&self, metadata: &'a str) -> Option<OwnCommit<'a>> {
        let fields = metadata.strip_prefix(METADATA_PREFIX)?;
        let cluster = self.cluster.as_deref()?;
        let id_in = |rest: &'a str| rest.strip_prefix(cluster)?.strip_prefix(':');
        if let Some(id) = id_in(fields) {
            return Some(OwnCommit { record: None, topic_id: Some(id) });
        }
        let (record, rest) = fields.split_once(':')?;
        let topic_id = if rest == cluster { None } else { Some(id_in(rest)?) };
        Some(OwnCommit { record: CommitRecord::parse(record), topic_id })
    }

    /// Returns whether a partition must be read from its start, given the metadata of its committed offset, if any.
    pub(crate) fn must_rewind(&self, topic: &str, committed: Option<&str>) -> bool {
        let recreated = self.recreated.contains(topic);
        let Some(metadata) = committed else { return recreated && !self.requires_committed_offset };
        match (self.read(metadata).and_then(|own| own.topic_id), self.current.get(topic)) {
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
    fn metadata_has_the_record_with_and_without_a_topic_id() {
        let mut ids = TopicIds { cluster: Some("c".to_owned()), ..TopicIds::new(false) };
        ids.observe("t", "id");
        for text in ["0.21", "1f.30@9c,5,10,20,1800000000,44"] {
            let record = CommitRecord::parse(text);
            for (topic, topic_id, end) in [("t", Some("id"), ":id"), ("without-id", None, "")] {
                let metadata = ids.metadata(topic, record).unwrap();
                assert_eq!(metadata, format!("einmal:{text}:c{end}"));
                assert_eq!(ids.read(&metadata), Some(OwnCommit { record, topic_id }));
            }
        }
        assert_eq!(ids.read("einmal:0.21:mirror:id").or(ids.read("einmal:0.21:mirror")), None);
        assert_eq!(ids.read("einmal:future:c:id"), Some(OwnCommit { record: None, topic_id: Some("id") }));
        assert!(ids.must_rewind("t", Some("einmal:0.21:c:older")));
        assert!(!ids.must_rewind("t", Some("einmal:0.21:c")), "the broker has gained topic IDs");
    }

    #[test]
    fn metadata_of_0_3_0_is_read_whole() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/released/data/0.3.0/kafka-metadata.txt");
        let mut rereading = Vec::new();
        for line in std::fs::read_to_string(path).unwrap().lines() {
            let [kind, offset, metadata] = Vec::from_iter(line.split(' '))[..] else { panic!("{line}") };
            let cluster = metadata.split(':').nth(2).map(str::to_owned);
            let mut ids = TopicIds { cluster, ..TopicIds::new(false) };
            let OwnCommit { record, topic_id } = ids.read(metadata).unwrap();
            ids.observe("t", topic_id.unwrap());
            assert_eq!(ids.metadata("t", record).unwrap(), metadata);
            if let Some(earliest) = record.unwrap().earliest_reread() {
                assert_eq!(earliest.to_string(), offset);
                rereading.push(kind.to_owned());
            }
        }
        assert_eq!(rereading, ["postgres-inbox"]);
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

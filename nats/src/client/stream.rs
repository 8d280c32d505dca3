//! The settings and the state of a stream.

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::subject;

#[derive(Debug, Default, Deserialize)]
pub(crate) struct Stream {
    /// Tells this stream from an earlier one of the same name.
    #[serde(default)]
    pub(crate) created: String,
    pub(crate) config: StreamConfig,
    pub(crate) state: StreamState,
    #[serde(default)]
    pub(crate) cluster: Cluster,
}

/// Times are in nanoseconds. A limit that is not positive means no limit.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamConfig {
    pub(crate) name: String,
    pub(crate) subjects: Vec<String>,
    pub(crate) retention: String,
    pub(crate) storage: String,
    pub(crate) persist_mode: String,
    pub(crate) num_replicas: u64,
    pub(crate) max_consumers: i64,
    pub(crate) max_age: i64,
    pub(crate) max_msgs: i64,
    pub(crate) max_bytes: i64,
    pub(crate) max_msgs_per_subject: i64,
    pub(crate) discard: String,
    pub(crate) discard_new_per_subject: bool,
    pub(crate) no_ack: bool,
    pub(crate) sealed: bool,
    pub(crate) allow_rollup_hdrs: bool,
    pub(crate) allow_msg_ttl: bool,
    pub(crate) allow_msg_schedules: bool,
    pub(crate) allow_msg_counter: bool,
    pub(crate) mirror: Option<IgnoredAny>,
    pub(crate) sources: Vec<IgnoredAny>,
    pub(crate) subject_transform: Option<IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamState {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    pub(crate) first_seq: u64,
    pub(crate) last_seq: u64,
    pub(crate) consumer_count: u64,
}

/// The servers of a stream or a consumer. A single server has no cluster name.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Cluster {
    pub(crate) name: String,
    pub(crate) leader: String,
    /// The replicas other than the leader.
    pub(crate) replicas: Vec<Replica>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Replica {
    pub(crate) offline: bool,
}

impl Stream {
    /// Returns the subjects of new messages, unless they come from other streams or are transformed.
    pub(crate) fn subjects(&self) -> Option<&[String]> {
        let StreamConfig { subjects, mirror, sources, subject_transform, .. } = &self.config;
        (mirror.is_none() && sources.is_empty() && subject_transform.is_none()).then_some(subjects)
    }

    /// Returns whether it is certain that no new message can match `filter`.
    pub(crate) fn excludes(&self, filter: &str) -> bool {
        self.subjects().is_some_and(|all| !all.iter().any(|stored| subject::overlap(filter, stored)))
    }

    /// Returns whether it is certain that every new message matches one of `filters`.
    pub(crate) fn is_covered_by(&self, filters: &[&str]) -> bool {
        let is_covered = |stored: &String| filters.iter().any(|filter| subject::covers(filter, stored));
        filters == [">"] || self.subjects().is_some_and(|all| all.iter().all(is_covered))
    }

    /// Returns the ID under which Einmal stores its position.
    pub(crate) fn id(&self) -> String {
        format!("{} {}", self.config.name, self.created)
    }

    /// Returns whether another message of average size would exceed a limit.
    pub(crate) fn is_full(&self) -> bool {
        let StreamState { messages, bytes, .. } = self.state;
        is_reached(self.config.max_msgs, messages)
            || is_reached(self.config.max_bytes, bytes.saturating_add(bytes / messages.max(1)))
    }
}

impl Cluster {
    /// Without a leader, a follower responds, and its counters can be stale.
    pub(crate) const fn is_leaderless(&self) -> bool {
        !self.name.is_empty() && self.leader.is_empty()
    }
}

impl StreamState {
    /// Counts the sequence numbers that no longer have a message.
    pub(crate) const fn removed(&self) -> u64 {
        self.last_seq.saturating_sub(self.messages)
    }

    /// Returns the sequence number up to which every message is gone.
    pub(crate) const fn removed_up_to(&self) -> u64 {
        self.first_seq.saturating_sub(1)
    }
}

pub(crate) const fn is_reached(limit: i64, used: u64) -> bool {
    limit > 0 && used >= limit.unsigned_abs()
}

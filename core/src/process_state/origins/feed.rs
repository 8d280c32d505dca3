//! [`Feed`], a pair of a scope and one of its origins, and the warning for a scope that has several feeds.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Arrival;

/// The maximum number of origins that a warning names.
const MAX_NAMED: usize = 4;
const ACTIVE_FOR: Duration = Duration::from_hours(24);

/// One origin whose messages go into one scope. It is stored as JSON, so its field names must not change.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Feed {
    pub(super) scope: String,
    /// The name of the topic or queue.
    pub(super) source: String,
    /// See [`Origin::with_source_prefix`](crate::Origin::with_source_prefix).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    source_prefix: Option<String>,
    /// The subscriptions of an MQTT consumer, whose `source` is its queue in the store.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) topic_filters: Vec<String>,
    /// Whether the source has offsets, as a topic does and a queue does not.
    pub(super) is_log: bool,
    /// Whether the message IDs contain the name of the source.
    id_has_source: bool,
    /// The kind of the feed's [`Origin`](crate::Origin), if it has one.
    kind: Option<String>,
    /// The locations of that `Origin`, which identify the broker.
    locations: Vec<String>,
    /// The prefix under which a webhook's path is nested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    path_prefix: Option<String>,
    /// The origin's own advice on how to separate it from other origins. It replaces the default advice in the
    /// warning.
    separated_by: Option<String>,
    /// How long the feed's keys can stay in the store after the feed was recorded.
    pub(super) lifetime: Duration,
}

/// The set of keys that a feed can produce. The keys of two feeds can collide only if their key spaces are equal.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct KeySpace {
    scope: String,
    /// The feed's `is_log` and `source`, if its message IDs contain the source.
    source: Option<(bool, String)>,
}

impl Feed {
    pub(super) fn new(arrival: &Arrival<'_>, lifetime: Duration) -> Self {
        let origin = arrival.origin.map(|origin| &*origin.0);
        Self {
            scope: arrival.scope.as_str().to_owned(),
            source: arrival.position.source().as_ref().to_owned(),
            source_prefix: origin.and_then(|origin| origin.source_prefix.clone()),
            topic_filters: origin.map(|origin| origin.topic_filters.clone()).unwrap_or_default(),
            is_log: arrival.position.offset().is_some(),
            id_has_source: arrival.id_has_source,
            kind: origin.map(|origin| origin.kind.clone()),
            locations: origin.map(|origin| origin.locations.clone()).unwrap_or_default(),
            path_prefix: origin.and_then(|origin| origin.path_prefix.clone()),
            separated_by: origin.and_then(|origin| origin.separated_by).map(str::to_owned),
            lifetime,
        }
    }

    pub(super) fn key_space(&self) -> KeySpace {
        KeySpace {
            scope: self.scope.clone(),
            source: self.id_has_source.then(|| (self.is_log, self.source.clone())),
        }
    }

    /// Returns the warning if one of `others`, which share this feed's key space, has a different origin.
    pub(super) fn describe_mix<'a>(&'a self, others: impl Iterator<Item = &'a Self>) -> Option<String> {
        let mut named = vec![self];
        for other in others {
            if named.len() <= MAX_NAMED && named.iter().all(|feed| feed.differs_from(other)) {
                named.push(other);
            }
        }
        if named.len() == 1 {
            return None;
        }
        let more = if named.len() > MAX_NAMED { " and others" } else { "" };
        let has_namesake = |feed: &&Self| named.iter().filter(|other| feed.has_source_of(other)).count() > 1;
        let advice = match &self.separated_by {
            Some(advice) => advice,
            None if named.iter().any(has_namesake) => "give each its own `scope`",
            None => "set `Identify::per_topic`, or give each its own `scope`",
        };
        let setting = if self.separated_by.is_some() {
            "shared_across_origins"
        } else {
            "Identify::shared_across_origins"
        };
        let mut names: Vec<_> = named.iter().take(MAX_NAMED).map(ToString::to_string).collect();
        names.sort_unstable();
        Some(format!(
            "the scope {:?} is fed from different origins: {}{more}. A message from one of them does not run if another \
             has used its ID. To separate them, {advice}. If an ID means the same operation in all of them, set `{setting}`",
            self.scope,
            names.join(" and "),
        ))
    }

    fn has_source_of(&self, other: &Self) -> bool {
        let shares_prefix =
            |prefix: &String| self.source.starts_with(prefix) && other.source.starts_with(prefix);
        let mut prefixes = self.source_prefix.iter().chain(&other.source_prefix);
        (self.source == other.source || prefixes.any(shares_prefix)) && self.is_log == other.is_log
    }

    /// Returns whether this is known to be the topic or stream `name` of the broker at `location`.
    pub(super) fn is_from_log(&self, name: &str, location: Option<&str>) -> bool {
        let stream = self.source_prefix.as_deref().and_then(|prefix| prefix.strip_suffix('.'));
        let has_name = stream == Some(name) || (self.is_log && self.source == name);
        has_name && self.has_origin() && self.locations.first().map(String::as_str) == location
    }

    pub(super) const fn has_origin(&self) -> bool {
        self.kind.is_some()
    }

    /// Returns whether a message has come within the last day, given when the feed's last keys expire. The keys of an
    /// origin that a scope has left stay for the whole retention, and an issue that lasted as long would hide all others.
    pub(super) fn is_active(&self, expires: Duration, now: Duration) -> bool {
        now < expires.saturating_sub(self.lifetime.saturating_sub(ACTIVE_FOR))
    }

    pub(super) const fn has_scope_setting(&self) -> bool {
        self.separated_by.is_none()
    }

    /// Returns whether both feeds can receive the same message, whatever their scopes are.
    pub(super) fn has_messages_of(&self, other: &Self) -> bool {
        if self.has_scope_setting() {
            return !self.differs_from(other)
                || self.topic_filters.iter().any(|own| other.topic_filters.contains(own));
        }
        // A webhook's source is named after its scope, so only its path identifies it. A job queue has no location.
        self.kind == other.kind
            && !self.locations.is_empty()
            && self.locations == other.locations
            && !self.path_prefixes_differ(other)
    }

    fn path_prefixes_differ(&self, other: &Self) -> bool {
        self.path_prefix.as_ref().zip(other.path_prefix.as_ref()).is_some_and(|(own, other)| own != other)
    }

    /// Returns whether the origins differ. Details that either side does not know are not compared.
    fn differs_from(&self, other: &Self) -> bool {
        let kinds_differ =
            self.kind.as_ref().zip(other.kind.as_ref()).is_some_and(|(own, other)| own != other);
        let is_elsewhere = !self.locations.is_empty()
            && !other.locations.is_empty()
            && !self.locations.iter().any(|location| other.locations.contains(location));
        !self.has_source_of(other) || kinds_differ || is_elsewhere || self.path_prefixes_differ(other)
    }
}

impl fmt::Display for Feed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind.as_deref().unwrap_or(if self.is_log { "topic" } else { "queue" });
        write!(f, "the {kind} {:?}", self.source)?;
        let Some(location) = self.locations.first() else { return Ok(()) };
        let prefix = self.path_prefix.as_ref().map(|prefix| format!(" under {prefix}")).unwrap_or_default();
        write!(f, " ({})", format!("{location}{prefix}").replace(char::is_control, " "))
    }
}

//! The numbers of a queue's waiting messages, as workers report them and as operators read them.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize};

use super::waits::Reason;

/// How the health issues begin that repeat a worker's [`RetryCounts`].
pub const STORED_MESSAGES: &str = "messages wait in the store";

/// The messages of one queue that wait in the store. `Display` gives their numbers and ages, and what they wait for.
///
/// In a consumer's queue, each message is either retrying, postponed, a holding dead letter, held or ready.
// Workers of all versions exchange this in their reports, so a new field needs a default.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RetryCounts {
    /// The queue's name.
    pub queue: String,
    /// The number of messages whose last attempt failed, and that will be tried again.
    pub retrying: u64,
    /// The number of messages that their handler has postponed without an error.
    pub postponed: u64,
    /// The number of dead letters that [hold their keys](crate::worker::DurableRetries::dead_letter_holds_key).
    #[serde(default)]
    pub holding: u64,
    /// The number of messages that wait behind any of those in their key. For jobs, it can be too low.
    pub held: u64,
    /// The age of the oldest retrying message.
    pub oldest_seconds: Option<f64>,
    /// Whether the queue has so many blocked keys that these values come from a sample.
    pub is_estimate: bool,
    /// The number of a consumer's messages that have not failed and may run, but have not finished. Jobs count
    /// only while their queue has no worker, and then even if they are scheduled for later.
    #[serde(default)]
    pub ready: u64,
    /// A worker of 0.2.0 counts its holding dead letters as retrying, and says here how many they are.
    #[serde(default, rename = "dead_letters", skip_serializing)]
    holding_among_retrying: u64,
    pub(crate) holding_oldest_seconds: Option<f64>,
    pub(crate) ready_oldest_seconds: Option<f64>,
    pub(crate) postponed_oldest_seconds: Option<f64>,
    /// How many of the retrying and postponed messages have reached the end of their delay.
    #[serde(default)]
    pub(crate) due: u64,
    /// What the ready and due messages wait for.
    #[serde(default)]
    pub(crate) waits_for: Reason,
    /// How many of all messages are from a topic or queue that no worker consumes.
    #[serde(default)]
    pub(crate) unsubscribed: u64,
    /// Reports leave these out, because a NATS subject can name a customer.
    #[serde(skip)]
    pub(super) unsubscribed_sources: Vec<String>,
    /// Whether a relay reads the queue instead of a worker. Reports never cover such a queue.
    #[serde(skip)]
    pub(super) is_destination: bool,
}

impl RetryCounts {
    pub(crate) const fn total(&self) -> u64 {
        self.retrying + self.postponed + self.holding + self.held + self.ready
    }

    /// Gives the number of the holding dead letters, and the age of the oldest.
    pub(crate) fn describe_holding(&self) -> String {
        let noun = if self.holding == 1 { "dead letter" } else { "dead letters" };
        format!("{} holding {noun}{}", self.holding, oldest(self.holding_oldest_seconds))
    }

    /// Reads the counts in the report of a worker of any version.
    pub(in crate::operator) fn from_report<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Self>, D::Error> {
        let Some(mut counts) = Option::<Self>::deserialize(deserializer)? else { return Ok(None) };
        if counts.holding_among_retrying > 0 {
            counts.holding = std::mem::take(&mut counts.holding_among_retrying);
            counts.retrying = counts.retrying.saturating_sub(counts.holding);
            // If there are messages of both kinds, the report does not say which one has this age.
            counts.holding_oldest_seconds = counts.oldest_seconds.take().filter(|_| counts.retrying == 0);
        }
        Ok(Some(counts))
    }
}

fn oldest(seconds: Option<f64>) -> String {
    match seconds {
        Some(seconds @ ..600.0) => format!(" (the oldest for {} s)", seconds.floor()),
        Some(seconds) => format!(" (the oldest for {} min)", (seconds / 60.0).floor()),
        None => String::new(),
    }
}

impl fmt::Display for RetryCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let about = if self.is_estimate { "about " } else { "" };
        write!(f, "{about}{} retrying{}", self.retrying, oldest(self.oldest_seconds))?;
        if self.postponed > 0 {
            write!(f, ", {} postponed{}", self.postponed, oldest(self.postponed_oldest_seconds))?;
        }
        if self.holding > 0 {
            write!(f, ", {}", self.describe_holding())?;
        }
        write!(f, ", {} held", self.held)?;
        if self.ready > 0 {
            write!(f, ", {} ready{}", self.ready, oldest(self.ready_oldest_seconds))?;
        }
        if self.unsubscribed > 0 {
            write!(f, "; {} wait for a subscription", self.unsubscribed)?;
            for (index, source) in self.unsubscribed_sources.iter().enumerate() {
                write!(f, " {} {source:?}", if index == 0 { "to" } else { "or" })?;
            }
        }
        match (self.waits_for.obstacle(), self.ready.saturating_add(self.due)) {
            (Some(_), _) if self.is_destination => f.write_str("; all wait for a relay"),
            (None, count @ 1..) if self.is_destination => write!(f, "; {count} due"),
            (Some(obstacle), _) => write!(f, "; all wait for {obstacle}"),
            (None, 1) if self.unsubscribed == 0 => f.write_str("; 1 is running or waits for a handler"),
            (None, count @ 2..) if self.unsubscribed == 0 => {
                write!(f, "; {count} are running or wait for a handler")
            }
            _ => Ok(()),
        }
    }
}

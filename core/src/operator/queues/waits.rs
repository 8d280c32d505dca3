//! Divides the stored messages of a queue by what they wait for, given the first entries of its blocked keys.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A store may stop counting the followers of a key at this number.
const MAX_COUNTED_FOLLOWERS: u64 = 100;

/// What a stored message waits for. Worker reports contain these names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reason {
    Retry,
    Postponed,
    Holding,
    EarlierMessage,
    Subscription,
    Pause,
    Mode,
    CircuitBreaker,
    Worker,
    #[default]
    #[serde(other)]
    Handler,
}

impl Reason {
    /// Each reason with its metric label.
    pub(crate) const LABELS: [(Self, &str); 10] = [
        (Self::Retry, "retry"),
        (Self::Postponed, "postponed"),
        (Self::Holding, "holding"),
        (Self::EarlierMessage, "earlier_message"),
        (Self::Subscription, "subscription"),
        (Self::Pause, "pause"),
        (Self::Mode, "mode"),
        (Self::CircuitBreaker, "circuit_breaker"),
        (Self::Worker, "worker"),
        (Self::Handler, "handler"),
    ];

    /// Returns why a worker in this state runs no stored messages, if it runs none.
    pub(crate) const fn from_worker(
        is_enforced: bool,
        is_paused: bool,
        is_breaker_open: bool,
    ) -> Option<Self> {
        match (is_enforced, is_paused, is_breaker_open) {
            (false, ..) => Some(Self::Mode),
            (_, true, _) => Some(Self::Pause),
            (.., true) => Some(Self::CircuitBreaker),
            _ => None,
        }
    }

    /// Completes "they wait for", if this reason stops a whole queue.
    pub(super) const fn obstacle(self) -> Option<&'static str> {
        match self {
            Self::Pause => Some("the end of a pause"),
            Self::Mode => Some("the mode `Enforce`"),
            Self::CircuitBreaker => Some("the circuit breaker to close"),
            Self::Worker => Some("a worker"),
            _ => None,
        }
    }
}

/// The first entry of a blocked key.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Head {
    /// `Retry`, `Postponed`, `Holding`, `Subscription` or `Handler`.
    pub(super) reason: Reason,
    /// Whether it has failed or was postponed, so that its followers are held.
    pub(super) was_tried: bool,
    /// Whether it stands for a holding dead letter.
    pub(super) is_placeholder: bool,
    pub(super) followers: u64,
    pub(super) age: Duration,
}

/// The heads that a scan has read, and the totals from which the rest is estimated.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Sample {
    pub(super) heads: Vec<Head>,
    pub(super) blocked_keys: u64,
    pub(super) waiting: u64,
    /// `false` for a job queue, whose other entries can be scheduled for later.
    pub(super) is_consumer: bool,
}

type Selector<'a> = &'a dyn Fn(&Head) -> bool;

/// Returns the fraction `part / whole` of `total`.
fn share(total: u64, part: u64, whole: u64) -> u64 {
    total.saturating_mul(part) / whole.max(1)
}

impl Sample {
    fn sum(&self, select: Selector<'_>, value: fn(&Head) -> u64) -> u64 {
        self.heads.iter().filter(|head| select(head)).map(value).sum()
    }

    /// Extrapolates a `count` over the sampled heads to all blocked keys.
    pub(super) fn scale(&self, count: u64) -> u64 {
        share(self.blocked_keys, count, self.heads.len() as u64)
    }

    /// Estimates the number of blocked keys whose heads are selected.
    pub(super) fn keys(&self, select: Selector<'_>) -> u64 {
        self.scale(self.sum(select, |_| 1))
    }

    /// Estimates the number of messages behind the selected heads.
    ///
    /// Counting is not enough: a scan reads only some heads, and a store counts only the first followers of each. But
    /// every other entry of a consumer's queue is a follower, so their total is known, and only has to be divided.
    pub(super) fn followers(&self, select: Selector<'_>) -> u64 {
        let behind_heads = self.waiting.saturating_sub(self.blocked_keys);
        let counted = self.sum(select, |head| head.followers);
        let all_counted = self.sum(&|_| true, |head| head.followers);
        let has_all_heads = self.blocked_keys <= self.heads.len() as u64;
        let estimate = if !self.is_consumer {
            // The total includes scheduled jobs, so it is only an upper limit, and the sample is extrapolated.
            self.scale(counted)
        } else if has_all_heads {
            // Whatever was not counted is behind the heads at which the store stopped counting.
            let is_capped = |head: &Head| u64::from(head.followers >= MAX_COUNTED_FOLLOWERS);
            counted + self.divide(behind_heads.saturating_sub(all_counted), select, is_capped)
        } else if all_counted > 0 {
            // The keys that were not read are taken to be like those that were.
            self.divide(behind_heads, select, |head| head.followers)
        } else {
            // All followers are behind heads that were not read, so the sample says only how common each reason is.
            self.divide(behind_heads, select, |_| 1)
        };
        estimate.min(behind_heads)
    }

    /// Divides `total` among the heads in proportion to their `weight`, and returns the part of the selected ones.
    fn divide(&self, total: u64, select: Selector<'_>, weight: fn(&Head) -> u64) -> u64 {
        share(total, self.sum(select, weight), self.sum(&|_| true, weight))
    }

    pub(super) fn oldest(&self, select: Selector<'_>) -> Option<Duration> {
        self.heads.iter().filter(|head| select(head)).map(|head| head.age).max()
    }

    /// Returns the number of messages that wait for `reason` while the queue is read, and an age that none of them
    /// exceeds. It covers only blocked keys.
    pub(super) fn waiting_for(&self, reason: Reason) -> (u64, Option<Duration>) {
        let is_own = |head: &Head| head.reason == reason;
        let has_followers = |head: &Head| {
            let holds = head.was_tried && head.reason != Reason::Subscription;
            reason == if holds { Reason::EarlierMessage } else { head.reason }
        };
        let oldest = self.oldest(&|head| is_own(head) || has_followers(head) && head.followers > 0);
        (self.keys(&is_own) + self.followers(&has_followers), oldest)
    }
}

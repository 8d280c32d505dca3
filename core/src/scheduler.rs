//! Shares one limit, by count and by bytes, among groups such as partitions, ordering keys and endpoints.
//!
//! There are no fixed shares: any group may use whatever is free, except for a reserve of one eighth, which only
//! newcomers may use. The caller keeps each group's usage and offers free capacity to the groups in turn. If it can
//! drop waiting messages and read them again, it takes capacity back with [`Scheduler::excess`] and
//! [`Scheduler::fair_share`].

use std::ops::{Add, Sub};

/// The reserve is the limit divided by this number.
const RESERVE_DIVISOR: usize = 8;

/// A number of messages and their size. Addition and subtraction saturate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    /// The number of messages.
    pub messages: usize,
    /// Their total [size](crate::Delivery::size).
    pub bytes: usize,
}

impl Amount {
    /// Returns the amount of one message of `bytes`.
    #[must_use]
    pub const fn of_one(bytes: usize) -> Self {
        Self { messages: 1, bytes }
    }

    /// Returns double the amount.
    #[must_use]
    pub const fn twice(self) -> Self {
        Self { messages: self.messages.saturating_mul(2), bytes: self.bytes.saturating_mul(2) }
    }

    /// Returns whether this remaining capacity is too small for another message.
    #[must_use]
    pub const fn is_used_up(self) -> bool {
        self.messages == 0 || self.bytes == 0
    }

    pub(crate) const fn fits_in(self, other: Self) -> bool {
        self.messages <= other.messages && self.bytes <= other.bytes
    }

    pub(crate) fn divided_by(self, parts: usize) -> Self {
        Self { messages: self.messages / parts.max(1), bytes: self.bytes / parts.max(1) }
    }

    pub(crate) const fn is_below(self, other: Self) -> bool {
        self.messages < other.messages && self.bytes < other.bytes
    }
}

impl Add for Amount {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        let messages = self.messages.saturating_add(other.messages);
        Self { messages, bytes: self.bytes.saturating_add(other.bytes) }
    }
}

impl Sub for Amount {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        let messages = self.messages.saturating_sub(other.messages);
        Self { messages, bytes: self.bytes.saturating_sub(other.bytes) }
    }
}

/// Whether a group may use the reserve of a [`Scheduler`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Standing {
    /// The group holds nothing and is not known to be slow, or it is the only group. It may use the reserve.
    Newcomer,
    /// The group already holds capacity, or is known to be slow or stuck. It may not use the reserve.
    Backlogged,
}

impl Standing {
    /// Returns the standing of a group that holds `usage`.
    #[must_use]
    pub const fn new(usage: Amount, is_slow: bool) -> Self {
        if usage.messages == 0 && !is_slow { Self::Newcomer } else { Self::Backlogged }
    }
}

/// A limit that groups of messages share, and their total usage. An eighth of the limit is reserved for newcomers.
///
/// ```
/// use einmal::__private::quota::{Amount, Scheduler, Standing};
///
/// let mut scheduler = Scheduler::new(Amount { messages: 64, bytes: 1 << 20 });
/// while scheduler.may_take(Standing::Backlogged, 100) {
///     scheduler.take(Amount::of_one(100));
/// }
/// assert_eq!(scheduler.used().messages, 56);
/// assert!(scheduler.may_take(Standing::Newcomer, 100));
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Scheduler {
    limit: Amount,
    used: Amount,
}

impl Scheduler {
    /// Creates a scheduler whose whole `limit` is free.
    #[must_use]
    pub const fn new(limit: Amount) -> Self {
        Self { limit, used: Amount { messages: 0, bytes: 0 } }
    }

    /// Returns the total usage.
    #[must_use]
    pub const fn used(&self) -> Amount {
        self.used
    }

    /// Returns the free capacity, including the reserve.
    #[must_use]
    pub fn free(&self) -> Amount {
        self.limit - self.used
    }

    /// Returns the capacity that only newcomers may use. It is rounded up, but is never the whole limit.
    #[must_use]
    pub fn reserve(&self) -> Amount {
        let part = |limit: usize| limit.div_ceil(RESERVE_DIVISOR).min(limit / 2);
        Amount { messages: part(self.limit.messages), bytes: part(self.limit.bytes) }
    }

    /// Records that a group has taken `amount`.
    pub fn take(&mut self, amount: Amount) {
        self.used = self.used + amount;
    }

    /// Records that a group has released `amount`.
    pub fn release(&mut self, amount: Amount) {
        self.used = self.used - amount;
    }

    /// Records that a group's usage has changed from `before` to `now`.
    pub fn changed(&mut self, before: Amount, now: Amount) {
        self.used = self.used - before + now;
    }

    /// Returns whether a group may take one more message of `bytes`.
    ///
    /// So that no message is too large to run, the last message may exceed the byte limit if it is a newcomer's, or
    /// if nothing else is held.
    #[must_use]
    pub fn may_take(&self, standing: Standing, bytes: usize) -> bool {
        if standing == Standing::Newcomer || self.used.messages == 0 {
            return self.used.is_below(self.limit);
        }
        let free = self.free() - self.reserve();
        free.messages > 0 && free.bytes >= bytes
    }

    /// Returns how much must be taken back to restore the reserve, or `None` if the reserve is free.
    #[must_use]
    pub fn excess(&self) -> Option<Amount> {
        Some(self.used - (self.limit - self.reserve())).filter(|excess| *excess != Amount::default())
    }

    /// Returns an equal share for each of `groups`, without the reserve. Capacity is taken back from the groups that
    /// hold more than this. The share is zero if there are more groups than capacity.
    #[must_use]
    pub fn fair_share(&self, groups: usize) -> Amount {
        (self.limit - self.reserve()).divided_by(groups)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(scheduler: &mut Scheduler, standing: Standing, bytes: usize) -> usize {
        while scheduler.may_take(standing, bytes) {
            scheduler.take(Amount::of_one(bytes));
        }
        scheduler.used().messages
    }

    #[test]
    fn backlogs_take_everything_but_the_reserve() {
        for (messages, size, backlogged, all) in
            [(1, 1, 1, 1), (2, 1, 1, 2), (64, 1, 56, 64), (64, 300, 2, 3), (64, 5_000, 1, 1)]
        {
            let mut scheduler = Scheduler::new(Amount { messages, bytes: 800 });
            assert_eq!(fill(&mut scheduler, Standing::Backlogged, size), backlogged);
            assert_eq!(fill(&mut scheduler, Standing::Newcomer, size), all);
        }
    }

    #[test]
    fn releasing_the_excess_restores_the_reserve() {
        let mut scheduler = Scheduler::new(Amount { messages: 64, bytes: 640 });
        fill(&mut scheduler, Standing::Newcomer, 10);
        scheduler.release(scheduler.excess().unwrap());
        assert_eq!((scheduler.excess(), scheduler.free()), (None, scheduler.reserve()));
        assert_eq!(scheduler.fair_share(7), Amount { messages: 8, bytes: 80 });
    }
}

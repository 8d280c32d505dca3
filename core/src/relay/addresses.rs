//! The heads that wait for each address of a destination, and the order in which the addresses take turns.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::Undelivered;
use super::age_limit::{AgeLimit, MIN_TRIES};
use super::chain::LoadedEntry;
use super::parking::{self, Parking};
use super::ramp::Ramp;
use super::slots::is_small;
use crate::scheduler::{Amount, Standing};
use crate::store::queue::{EntryLocation, History, Shard, Verdict};

/// An idle address is forgotten after this time, and then starts again with one delivery.
const RETENTION: Duration = Duration::from_secs(30);
/// A slow or paused address is remembered until its retries, unless there are more than [`MAX_RETAINED`] addresses.
const SLOW_RETENTION: Duration = Duration::from_secs(24 * 3600);
const MAX_RETAINED: usize = 20_000;

/// A head that is ready for delivery.
#[derive(Clone, Copy)]
pub(super) struct Head {
    pub(super) order: u64,
    pub(super) bytes: usize,
}

/// Who gets a free slot first. Slow addresses get a second slot last, because they hold it longest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Newcomer,
    SlowAndIdle,
    Busy,
    SlowAndBusy,
}

/// An address's rank, its deliveries in flight, and its ticket.
type Turn = (Rank, usize, u64);

#[derive(Default)]
struct Address {
    waiting: VecDeque<Head>,
    parking: Parking,
    ramp: Ramp,
    in_flight: usize,
    is_paused: bool,
    /// A unique number that is lowest for the address that was served longest ago.
    ticket: u64,
    used_at: Duration,
    last_error: Option<String>,
}

impl Address {
    /// Returns `None` if the address can't start a delivery.
    fn turn(&self) -> Option<Turn> {
        let rank = match (self.ramp.is_slow, self.in_flight) {
            (false, 0) => Rank::Newcomer,
            (true, 0) => Rank::SlowAndIdle,
            (false, _) => Rank::Busy,
            (true, _) => Rank::SlowAndBusy,
        };
        (!self.waiting.is_empty() && !self.is_paused && self.in_flight < self.ramp.limit).then_some((
            rank,
            self.in_flight,
            self.ticket,
        ))
    }

    /// Returns how many small heads wait only for the next free slot. They are not part of a backlog.
    fn newcomers(&self) -> usize {
        let has_small_head = self.waiting.front().is_some_and(|head| is_small(head.bytes));
        usize::from(has_small_head && matches!(self.turn(), Some((Rank::Newcomer, ..))))
    }
}

/// All addresses that are in use, by their hashes.
#[derive(Default)]
pub(super) struct Addresses {
    all: BTreeMap<u64, Address>,
    /// The addresses that can start a delivery, each with the size of its next message.
    turns: BTreeMap<Turn, (u64, usize)>,
    /// The addresses that have waiting or parked heads.
    pending: BTreeSet<u64>,
    /// The paused addresses, by the end of their pause.
    pauses: BTreeSet<(Duration, u64)>,
    /// The total length of all [`Parking`]s.
    parked: usize,
    last_ticket: u64,
    swept_at: Duration,
}

impl Addresses {
    /// Applies `change` to an address, and updates the indexes.
    fn update<T>(&mut self, id: u64, change: impl FnOnce(&mut Address) -> T) -> T {
        let address = self.all.entry(id).or_insert_with(|| {
            self.last_ticket += 1;
            Address { ticket: self.last_ticket, ..Address::default() }
        });
        if let Some(turn) = address.turn() {
            self.turns.remove(&turn);
        }
        self.pauses.remove(&(address.ramp.paused_until, id));
        self.parked -= address.parking.len();
        let result = change(address);
        self.parked += address.parking.len();
        self.pauses.extend(address.is_paused.then_some((address.ramp.paused_until, id)));
        self.turns.extend(address.turn().zip(address.waiting.front().map(|head| (id, head.bytes))));
        if address.waiting.is_empty() && !address.parking.has_parked() {
            self.pending.remove(&id);
        } else {
            self.pending.insert(id);
        }
        result
    }

    pub(super) fn push(&mut self, id: u64, number: u64, head: Head) {
        self.update(id, |address| {
            address.parking.remove(number);
            address.waiting.push_back(head);
        });
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.turns.is_empty()
    }

    pub(super) fn has_newcomer(&self, fits: impl Fn(usize) -> bool) -> bool {
        self.turns.range(..(Rank::SlowAndIdle, 0, 0)).any(|(_, (_, bytes))| fits(*bytes))
    }

    /// Removes the next head among the addresses of this standing whose size `fits`.
    pub(super) fn pop(&mut self, standing: Standing, fits: impl Fn(usize) -> bool) -> Option<Head> {
        let boundary = (Rank::SlowAndIdle, 0, 0);
        let mut turns = match standing {
            Standing::Newcomer => self.turns.range(..boundary),
            Standing::Backlogged => self.turns.range(boundary..),
        };
        let (_, &(id, _)) = turns.find(|(_, (_, bytes))| fits(*bytes))?;
        self.update(id, |address| address.waiting.pop_front())
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(&Head) -> bool) {
        for id in self.pending.clone() {
            self.update(id, |address| address.waiting.retain(&mut keep));
        }
    }

    /// Forgets the parked heads, which then return when their delay has passed.
    pub(super) fn forget_parked(&mut self) {
        for id in Vec::from_iter(self.all.keys().copied()) {
            self.update(id, |address| address.parking = Parking::default());
        }
    }

    pub(super) fn record_start(&mut self, id: u64) {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        self.update(id, |address| (address.in_flight, address.ticket) = (address.in_flight + 1, ticket));
    }

    pub(super) fn record_end(
        &mut self,
        id: u64,
        error: Option<&Undelivered>,
        max: usize,
        started_at: Duration,
        now: Duration,
    ) {
        self.update(id, |address| {
            if let Some(error) = error {
                address.ramp.record_error(error, started_at, now);
            } else {
                address.parking.record_confirmed(address.ramp.failed_probes > 0);
                // A limit that is not used proves nothing, so it does not grow.
                let has_more = !address.waiting.is_empty() || address.parking.has_parked();
                let max = if has_more { max } else { max.min(2 * address.in_flight) };
                address.ramp.record_confirmed(now.saturating_sub(started_at), max);
            }
            address.last_error = error.map(|error| error.message.clone());
            (address.in_flight, address.used_at) = (address.in_flight.saturating_sub(1), now);
            address.is_paused = now < address.ramp.paused_until;
        });
    }

    /// Records that `entry` waits until `due_at` because its address was unavailable. Returns how many probes of the
    /// address have failed in a row.
    pub(super) fn record_postponed(
        &mut self,
        entry: &LoadedEntry,
        history: &History,
        due_at: Duration,
    ) -> u32 {
        let (Some(id), total) = (entry.address, self.parked) else { return 0 };
        self.update(id, |address| {
            address.parking.record_postponed(entry, history, due_at, total);
            address.ramp.failed_probes
        })
    }

    pub(super) fn last_error(&self, entry: &LoadedEntry) -> Option<String> {
        self.all.get(&entry.address?)?.last_error.clone()
    }

    /// Returns the addresses with a backlog whose probes keep failing.
    pub(super) fn unavailable(&self) -> BTreeSet<u64> {
        self.pending()
            .filter(|(_, address)| address.ramp.failed_probes >= MIN_TRIES)
            .map(|(id, _)| id)
            .collect()
    }

    pub(super) fn next_resume_at(&self) -> Option<Duration> {
        self.pauses.first().map(|(until, _)| *until)
    }

    /// Ends the pauses that are over, and forgets idle addresses. Returns whether parked heads can now be woken.
    pub(super) fn advance(&mut self, now: Duration) -> bool {
        let mut can_wake = false;
        while let Some(&(_, id)) = self.pauses.first().filter(|(until, _)| *until <= now) {
            can_wake |= self.update(id, |address| {
                address.is_paused = false;
                address.waiting.is_empty() && address.parking.has_parked()
            });
        }
        if now >= self.swept_at + RETENTION {
            self.swept_at = now;
            let mut retained = 0;
            self.all.retain(|id, address| {
                let is_notable = (address.ramp.is_slow || address.is_paused) && retained < MAX_RETAINED;
                retained += usize::from(is_notable);
                let until = address.used_at + if is_notable { SLOW_RETENTION } else { RETENTION };
                now < until || address.in_flight > 0 || self.pending.contains(id)
            });
            self.pauses.retain(|(_, id)| self.all.contains_key(id));
            self.parked = self.all.values().map(|address| address.parking.len()).sum();
        }
        can_wake
    }

    fn pending(&self) -> impl Iterator<Item = (u64, &Address)> {
        self.pending.iter().filter_map(|id| Some((*id, self.all.get(id)?)))
    }

    pub(super) fn has_parked(&self) -> bool {
        self.pending().any(|(_, address)| address.parking.has_parked())
    }

    /// Returns the amount of the heads that could be parked.
    pub(super) fn backlog(&self) -> Amount {
        let heads = self.pending().flat_map(|(_, address)| address.waiting.iter().skip(address.newcomers()));
        heads.fold(Amount::default(), |sum, head| sum + Amount::of_one(head.bytes))
    }

    /// Shares `budget` among the backlogs, and wakes the parked heads that fit. If the backlogs exceed the budget, it
    /// removes and returns the heads that the caller must [`park`](Self::park).
    ///
    /// A third of the budget is shared equally. Such a share can be less than one message, so the fast and the slow
    /// addresses each have another third, which they use in turn for the heads that they can start next.
    pub(super) fn rebalance(
        &mut self,
        budget: Amount,
        shards: &[Shard],
        now: Duration,
        verdicts: &mut Vec<(EntryLocation, Verdict)>,
    ) -> Vec<Head> {
        let is_over_budget = !self.backlog().fits_in(budget);
        let third = budget.divided_by(3);
        let mut ids: Vec<_> = self.pending().map(|(id, address)| (address.ticket, id)).collect();
        ids.sort_unstable();
        let share = third.divided_by(ids.len());
        let mut for_fast = third;
        let mut for_slow = third;
        let mut surplus = Vec::new();
        for (_, id) in ids {
            self.update(id, |address| {
                let spare = if address.ramp.is_slow { &mut for_slow } else { &mut for_fast };
                let next = match (address.is_paused, address.ramp.is_slow) {
                    (true, _) => 0,
                    (_, true) => address.ramp.limit.saturating_sub(address.in_flight),
                    // An address that has not responded yet may be slow.
                    (_, false) => (2 * address.ramp.limit - 1).saturating_sub(address.in_flight),
                };
                let mut held = Amount::default();
                let mut fits = |bytes| {
                    held = held + Amount::of_one(bytes);
                    let has_spare = spare.messages > 0 && (spare.bytes > 0 || is_small(bytes));
                    let uses_spare = !held.fits_in(share) && held.messages <= next && has_spare;
                    if uses_spare {
                        *spare = *spare - Amount::of_one(bytes);
                    }
                    uses_spare || held.fits_in(share)
                };
                let fitting = address.waiting.iter().take_while(|head| fits(head.bytes)).count();
                if fitting == address.waiting.len() {
                    address.parking.wake(shards, now, verdicts, fits);
                } else if is_over_budget {
                    surplus.extend(address.waiting.drain(fitting.max(address.newcomers())..));
                    address.waiting.shrink_to_fit();
                }
            });
        }
        surplus
    }

    /// Returns the verdict that parks `entry`, at most until it reaches `max_age`.
    pub(super) fn park(
        &mut self,
        entry: &LoadedEntry,
        age_limit: AgeLimit,
        now: Duration,
    ) -> (EntryLocation, Verdict) {
        let total = self.parked;
        let delay = age_limit.cap(parking::delay(total, now), entry.age(now));
        if let Some(id) = entry.address {
            self.update(id, |address| address.parking.park(entry, now + delay, total));
        }
        entry.wait(delay)
    }
}

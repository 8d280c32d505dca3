//! The report of a run, and the checks of the ledger and the receipts.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;

use serde::Serialize;

use super::broker::Receipt;
use super::load::Load;
use super::payment::Booking;
use super::plan::{Event, Fault};
use super::store::Rows;
use super::{BrokerKind, HandlerKind, Scenario, Settings, StoreKind};

const MAX_EXAMPLES: usize = 5;
const MAX_VIOLATIONS: usize = 20;

/// The result of a run.
#[derive(Debug, Serialize)]
pub struct Report {
    /// Whether all checks have passed.
    pub ok: bool,
    broker: BrokerKind,
    store: StoreKind,
    handler: HandlerKind,
    scenario: Scenario,
    seed: u64,
    /// The number of published messages, including the duplicates.
    messages: usize,
    duplicates: usize,
    /// The number of payments whose first attempts fail.
    failing: usize,
    /// The number of payments that the bad deploy has rejected, and that were redriven.
    rejected: usize,
    faults: BTreeMap<Fault, usize>,
    pub(super) failovers: Vec<Failover>,
    /// The number of starts that failed while the database was unreachable.
    pub(super) failed_starts: usize,
    /// The time from the end of the load until no message was left.
    pub(super) catch_up_seconds: u64,
    ledger: Comparison,
    /// The first arrival of each message ID. A receipt that has arrived under two IDs counts as doubled.
    receipts: Comparison,
    /// The number of receipts that have arrived again under the same ID, which is allowed.
    resent_receipts: usize,
    pub(super) dead_letters: usize,
    /// The number of warnings and errors in the replicas' logs. Only the control must have none.
    warnings: usize,
    pub(super) violations: Vec<String>,
    /// The folder with the replicas' logs, if they were retained.
    pub(super) logs: Option<PathBuf>,
}

/// A failover to a lagging standby.
#[derive(Debug, Serialize)]
pub(super) struct Failover {
    pub(super) lag_seconds: u64,
    pub(super) killed_replicas: usize,
    /// The primary's rows just before it died.
    pub(super) primary: Rows,
    /// The standby's rows at its promotion.
    pub(super) standby: Rows,
}

impl Report {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            ok: false,
            broker: settings.broker,
            store: settings.store,
            handler: settings.handler,
            scenario: settings.scenario,
            seed: settings.seed,
            messages: 0,
            duplicates: 0,
            failing: 0,
            rejected: 0,
            faults: BTreeMap::new(),
            failovers: Vec::new(),
            failed_starts: 0,
            catch_up_seconds: 0,
            ledger: Comparison::default(),
            receipts: Comparison::default(),
            resent_receipts: 0,
            dead_letters: 0,
            warnings: 0,
            violations: Vec::new(),
            logs: None,
        }
    }

    /// Counts the fault that `event` begins.
    pub(super) fn count(&mut self, event: &Event) {
        if event.begins {
            *self.faults.entry(event.fault).or_default() += 1;
        }
    }

    pub(super) fn add_warnings(&mut self, lines: Vec<String>) {
        self.warnings += lines.len();
        if self.scenario == Scenario::Control {
            self.violations.extend(lines);
        }
    }

    /// Compares the ledger and the receipts with the published payments.
    pub(super) fn judge(&mut self, load: &Load, ledger: &[Booking], receipts: &[Receipt]) {
        self.messages = load.messages();
        self.duplicates = load.messages() - load.payments();
        self.failing = load.originals().iter().filter(|payment| payment.failures > 0).count();
        self.rejected = load.originals().iter().filter(|payment| payment.rejection_millis.is_some()).count();
        self.ledger = Comparison::new(load, ledger);

        let mut by_id = HashMap::new();
        let mut first_arrivals = Vec::new();
        for Receipt { message_id, booking } in receipts {
            match by_id.insert(message_id, booking) {
                None => first_arrivals.push(*booking),
                Some(earlier) if earlier == booking => self.resent_receipts += 1,
                Some(earlier) => self.violations.push(format!("{earlier:?} and {booking:?} share an ID")),
            }
        }
        self.receipts = Comparison::new(load, &first_arrivals);
    }

    pub(super) fn conclude(&mut self) {
        self.violations.truncate(MAX_VIOLATIONS);
        self.ok = self.ledger.examples.is_empty()
            && self.receipts.examples.is_empty()
            && self.dead_letters == 0
            && self.violations.is_empty();
    }
}

/// The differences between a list of bookings and the published payments.
#[derive(Debug, Default, Serialize)]
struct Comparison {
    total: usize,
    lost: usize,
    doubled: usize,
    /// The number of bookings that follow a later payment of their account.
    out_of_order: usize,
    /// The number of bookings whose count differs from their payment's position.
    miscounted: usize,
    examples: Vec<String>,
}

impl Comparison {
    fn new(load: &Load, bookings: &[Booking]) -> Self {
        let mut result = Self { total: bookings.len(), ..Self::default() };
        let mut expected: BTreeSet<_> =
            load.originals().iter().map(|payment| (payment.account, payment.sequence)).collect();
        let mut highest = HashMap::new();
        for &Booking { account, sequence, count } in bookings {
            let highest = highest.entry(account).or_insert(0);
            if !expected.remove(&(account, sequence)) {
                result.doubled += 1;
                result.examples.push(format!("{account}-{sequence} is doubled"));
            } else if sequence < *highest {
                result.out_of_order += 1;
                result.examples.push(format!("{account}-{highest} overtook {account}-{sequence}"));
            }
            if count != sequence {
                result.miscounted += 1;
                result.examples.push(format!("{account}-{sequence} has the count {count}"));
            }
            *highest = sequence.max(*highest);
        }
        result.lost = expected.len();
        result
            .examples
            .extend(expected.iter().map(|(account, sequence)| format!("{account}-{sequence} is lost")));
        result.examples.truncate(MAX_EXAMPLES);
        result
    }
}

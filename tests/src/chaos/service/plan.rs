//! Draws the faults of a run from its seed.

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde::Serialize;

use super::replica::EXIT_TIMEOUT;
use super::{BrokerKind, Settings, StoreKind};

/// The faults end on both sides of the defaults: 10 s for a request to RabbitMQ, 30 s for a lease, 45 s for a Kafka
/// session, and 60 s for RabbitMQ's heartbeat. Half of them are short, so that the replicas also get work done.
const MIN_DURATION: Duration = Duration::from_secs(3);
const SHORT_DURATION: Duration = Duration::from_secs(15);
const MAX_DURATION: Duration = Duration::from_secs(70);
/// The minimum time between the beginnings of two faults, and between two faults of the same target.
const MIN_GAP: Duration = Duration::from_secs(2);

/// A fault, which hits one replica unless it is a crash or a failover of the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Fault {
    /// The replica gets SIGKILL, and is started again when the fault ends.
    Kill,
    /// The replica gets SIGTERM, and is started again when the fault has ended and the replica has exited.
    Terminate,
    /// The replica is paused with SIGSTOP.
    Pause,
    /// The connections to the broker are reset, and so are new ones.
    ResetBrokerLink,
    /// The connections to the broker stay open, and deliver their data when the fault ends.
    HoldBrokerLink,
    ResetDatabaseLink,
    HoldDatabaseLink,
    /// The database stops without a checkpoint, and recovers when the fault ends.
    CrashDatabase,
    /// A standby stops receiving. When the fault ends, the primary dies, and that standby is promoted.
    Failover,
    /// A failover in which the event's replica and all replicas before it die with the primary.
    FailoverWithReplicas,
}

/// The thing that a fault occupies. Only faults with different targets overlap.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Target {
    Process(usize),
    BrokerLink(usize),
    DatabaseLink(usize),
    Database,
}

impl Fault {
    const fn target(self, replica: usize) -> Target {
        match self {
            Self::Kill | Self::Terminate | Self::Pause => Target::Process(replica),
            Self::ResetBrokerLink | Self::HoldBrokerLink => Target::BrokerLink(replica),
            Self::ResetDatabaseLink | Self::HoldDatabaseLink => Target::DatabaseLink(replica),
            Self::CrashDatabase | Self::Failover | Self::FailoverWithReplicas => Target::Database,
        }
    }
}

/// The beginning or the end of a fault.
#[derive(Clone, Copy, Debug)]
pub(super) struct Event {
    /// The time since the start of the load.
    pub(super) at: Duration,
    pub(super) begins: bool,
    pub(super) fault: Fault,
    pub(super) replica: usize,
    pub(super) duration: Duration,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { at, begins, fault, replica, duration } = self;
        write!(f, "{at:.1?}: {fault:?}")?;
        if fault.target(*replica) != Target::Database {
            write!(f, " on replica-{replica}")?;
        }
        if *begins { write!(f, " begins, for {duration:.1?}") } else { write!(f, " ends") }
    }
}

impl Event {
    /// Returns the beginning and the end of a fault.
    pub(super) fn pair(fault: Fault, replica: usize, at: Duration, duration: Duration) -> [Self; 2] {
        let begin = Self { at, begins: true, fault, replica, duration };
        [begin, Self { at: at + duration, begins: false, ..begin }]
    }
}

/// Returns every kind of fault in a random order. Drawing whole rounds gives a short run most kinds too.
fn round(&Settings { store, broker, .. }: &Settings, random: &mut StdRng) -> Vec<Fault> {
    let mut faults = vec![Fault::Kill, Fault::Terminate, Fault::Pause, Fault::ResetBrokerLink];
    // Late data is the fault that clients handle worst.
    faults.extend([Fault::HoldBrokerLink; 2]);
    if store == StoreKind::Postgres {
        faults.extend([Fault::ResetDatabaseLink, Fault::HoldDatabaseLink, Fault::CrashDatabase]);
    }
    // No other broker can deliver a settled message again.
    if store == StoreKind::Postgres && broker == BrokerKind::Kafka {
        faults.extend([Fault::Failover, Fault::FailoverWithReplicas]);
    }
    faults.shuffle(random);
    faults
}

/// Returns the events of a run in the order of their times. All faults end within its `time`.
pub(super) fn draw(settings: &Settings) -> Vec<Event> {
    let &Settings { seed, store, time, .. } = settings;
    let mut random = StdRng::seed_from_u64(seed);
    // A single replica gets all faults, and needs more time between them to do any work.
    let max_gap = Duration::from_secs(if store.replicas() == 1 { 45 } else { 22 });
    let mut events = Vec::new();
    let mut free_at = HashMap::new();
    let mut next = Duration::ZERO;
    while next < time {
        for fault in round(settings, &mut random) {
            next += random.random_range(MIN_GAP..max_gap);
            let replica = random.random_range(0..store.replicas());
            let range =
                if random.random() { MIN_DURATION..SHORT_DURATION } else { SHORT_DURATION..MAX_DURATION };
            let free_at = free_at.entry(fault.target(replica)).or_insert(Duration::ZERO);
            let at = next.max(*free_at);
            let duration = random.random_range(range).min(time.saturating_sub(at));
            if duration < MIN_DURATION {
                continue;
            }
            // Another signal would hide a shutdown that hangs.
            let occupied = if fault == Fault::Terminate { duration.max(EXIT_TIMEOUT) } else { duration };
            *free_at = at + occupied + MIN_GAP;
            events.extend(Event::pair(fault, replica, at, duration));
        }
    }
    events.sort_by_key(|event| event.at);
    events
}

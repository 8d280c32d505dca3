//! The faults that a chaos run injects into a worker, its broker, and the network between them.

use rand::RngExt;
use rand::rngs::StdRng;
use serde::Serialize;

/// A fault. Its duration is chosen separately, at random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// The worker gets SIGKILL.
    KillWorker,
    /// The worker gets SIGTERM, and shuts down gracefully.
    TerminateWorker,
    /// The worker is paused with SIGSTOP, sometimes for longer than its session timeout.
    StopWorker,
    /// All connections are reset.
    Cut,
    /// The network stalls in both directions.
    Stall,
    /// The broker's responses are discarded for a while, and then the connections are reset.
    Swallow,
    /// The broker is paused with SIGSTOP.
    StopBroker,
    /// The broker gets SIGTERM, and is restarted.
    TerminateBroker,
    /// The broker gets SIGKILL, and is restarted.
    KillBroker,
}

impl Fault {
    /// A fault's probability is proportional to the number of its entries here.
    const WEIGHTED: [Self; 13] = [
        Self::KillWorker,
        Self::KillWorker,
        Self::KillWorker,
        Self::KillWorker,
        Self::KillWorker,
        Self::TerminateWorker,
        Self::StopWorker,
        Self::Cut,
        Self::Stall,
        Self::Swallow,
        Self::StopBroker,
        Self::TerminateBroker,
        Self::KillBroker,
    ];

    /// Chooses a fault at random.
    pub fn draw(random: &mut StdRng) -> Self {
        let index = random.random_range(0..Self::WEIGHTED.len());
        Self::WEIGHTED.get(index).copied().unwrap_or(Self::KillWorker)
    }
}

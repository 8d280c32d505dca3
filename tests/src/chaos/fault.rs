//! The faults that a chaos run injects into a worker, its broker, and the network between them.

use std::time::Duration;

use anyhow::Result;
use einmal_services::proxy::{Direction, Flow};
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;
use serde::Serialize;

use super::broker::Broker;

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

    /// Injects a fault of the broker or the network, and ends it. A fault of the worker has no effect.
    pub(super) async fn inject_into_broker(self, broker: &mut impl Broker, duration: Duration) -> Result<()> {
        match self {
            Self::KillWorker | Self::TerminateWorker | Self::StopWorker => {}
            Self::Cut => broker.proxy().cut(),
            Self::Stall => {
                broker.proxy().stall();
                tokio::time::sleep(duration).await;
                broker.proxy().resume();
            }
            Self::Swallow => {
                broker.proxy().set(Direction::ToClient, Flow::Swallow);
                tokio::time::sleep(duration).await;
                broker.proxy().cut();
                broker.proxy().resume();
            }
            Self::StopBroker => {
                broker.signal(Signal::STOP)?;
                tokio::time::sleep(duration).await;
                broker.signal(Signal::CONT)?;
            }
            Self::TerminateBroker | Self::KillBroker => {
                let kills = self == Self::KillBroker;
                broker.signal(if kills { Signal::KILL } else { Signal::TERM })?;
                broker.wait()?;
                broker.run().await?;
            }
        }
        Ok(())
    }

    /// Chooses a fault at random.
    pub fn draw(random: &mut StdRng) -> Self {
        let index = random.random_range(0..Self::WEIGHTED.len());
        Self::WEIGHTED.get(index).copied().unwrap_or(Self::KillWorker)
    }
}

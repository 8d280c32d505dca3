//! What `consume` can be told whatever the broker, and what that is for Einmal.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use einmal::{Backoff, Durability, InvalidSetting, Policy, SledConfig, SledStore};

use crate::handler::{Book, BookInTx, FaultInjection};
use crate::ledger::Ledger;

#[derive(Debug, clap::Args)]
pub struct WorkerArgs {
    /// The store's directory, on a local disk. One process at a time can have it.
    #[arg(long, env = "EINMAL_STORE", value_name = "DIR", default_value = "payments.sled")]
    store: PathBuf,
    /// What an outcome survives: a power loss (fsync), or the death of the process only (flush).
    #[arg(long, env = "EINMAL_DURABILITY", value_enum, default_value_t = DurabilityArg::Fsync)]
    durability: DurabilityArg,
    /// The most ids in the store; beyond it intake stops. 500 to 1,000 bytes each.
    #[arg(long, env = "EINMAL_MAX_KEYS", value_name = "N", default_value_t = 1_000_000)]
    max_keys: usize,
    /// How long an outcome answers repeats. Longer than the broker may deliver a message again: a topic of Kafka keeps
    /// its messages for 7 days by default.
    #[arg(long, env = "EINMAL_RETENTION", value_name = "TIME", default_value = "8d", value_parser = humantime::parse_duration)]
    retention: Duration,
    /// How long a claim lives without renewal; it is renewed every third of it.
    #[arg(long, env = "EINMAL_LEASE", value_name = "TIME", default_value = "30s", value_parser = humantime::parse_duration)]
    lease: Duration,
    /// Attempts at which a payment is given up, and becomes a dead letter.
    #[arg(long, env = "EINMAL_ATTEMPTS", value_name = "N", default_value_t = 5)]
    attempts: u32,
    /// The longest wait after a first failure; doubled after each, up to 5m.
    #[arg(long, env = "EINMAL_BACKOFF", value_name = "TIME", default_value = "1s", value_parser = humantime::parse_duration)]
    backoff: Duration,
    /// How long what runs may go on after a signal.
    #[arg(long, env = "EINMAL_DRAIN", value_name = "TIME", default_value = "20s", value_parser = humantime::parse_duration)]
    pub drain: Duration,

    /// Book each payment as a JSON line of this file.
    #[arg(long, env = "EINMAL_LEDGER", value_name = "FILE")]
    ledger: Option<PathBuf>,
    /// Book in the store instead, in the transaction of the outcome. `accounts` prints what came of it.
    #[arg(long, env = "EINMAL_INBOX", conflicts_with = "ledger")]
    pub inbox: bool,
    /// How many in a hundred attempts fail, to see retries and dead letters.
    #[arg(long, value_name = "PCT", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=100))]
    fail_rate: u8,
    /// How long each attempt takes at least.
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = humantime::parse_duration)]
    slow: Duration,

    /// Answer /metrics (Prometheus), /health (200 or 503) and /live (503: restart it) at this address.
    #[arg(long, env = "EINMAL_METRICS", value_name = "ADDRESS:PORT")]
    pub(crate) metrics: Option<SocketAddr>,
    /// Where there is no terminal, print the counters this often; 0s for never.
    #[arg(long, env = "EINMAL_REPORT_EVERY", value_name = "TIME", default_value = "10s", value_parser = humantime::parse_duration)]
    pub(crate) report_every: Duration,
    /// Print the counts at the end as one JSON object instead of a table.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum DurabilityArg {
    Fsync,
    Flush,
}

/// Where outcomes are kept, and bookings.
#[derive(Clone, Debug)]
pub struct Storage {
    pub store: SledStore,
    pub ledger: Option<Ledger>,
}

impl WorkerArgs {
    pub async fn open(&self) -> Result<Storage> {
        let durability = match self.durability {
            DurabilityArg::Fsync => Durability::Fsync,
            DurabilityArg::Flush => Durability::Flush,
        };
        let config = SledConfig::builder(&self.store).durability(durability);
        let config = config.max_keys(self.max_keys).max_keys_per_scope(self.max_keys).build()?;
        let store = SledStore::open(config)
            .await
            .with_context(|| format!("the store in {}", self.store.display()))?;
        let ledger = self.ledger.as_deref().map(Ledger::open).transpose()?;
        Ok(Storage { store, ledger })
    }

    pub fn policy(&self) -> Result<Policy, InvalidSetting> {
        let backoff = Backoff { initial: self.backoff, ..Backoff::default() };
        let policy = Policy::builder().retention(self.retention).lease(self.lease);
        policy.max_failures(self.attempts).backoff(backoff).build()
    }

    pub fn book(&self, ledger: Option<Ledger>) -> Book {
        Book { ledger, faults: self.faults() }
    }

    /// For `--inbox`.
    pub fn book_in_tx(&self) -> BookInTx {
        BookInTx { faults: self.faults() }
    }

    const fn faults(&self) -> FaultInjection {
        FaultInjection { slow: self.slow, fail_rate: self.fail_rate }
    }
}

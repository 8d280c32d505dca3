//! The broker-independent options of `consume`, and the store, policy and handlers that are built from them.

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
    /// The store's directory, on a local disk. Only one process can open it at a time.
    #[arg(long, env = "EINMAL_STORE", value_name = "DIR", default_value = "payments.sled")]
    store: PathBuf,
    /// Whether an outcome survives a power loss (fsync), or only a crash of the process (flush).
    #[arg(long, env = "EINMAL_DURABILITY", value_enum, default_value_t = DurabilityArg::Fsync)]
    durability: DurabilityArg,
    /// The maximum number of IDs in the store, each of which takes 500 to 1,000 bytes. At the limit, consumption
    /// pauses.
    #[arg(long, env = "EINMAL_MAX_KEYS", value_name = "N")]
    max_keys: Option<usize>,
    /// How long an outcome is retained to recognise duplicates. It must be longer than the broker may redeliver a
    /// message: a Kafka topic retains messages for 7 days by default.
    #[arg(long, env = "EINMAL_RETENTION", value_name = "TIME", default_value = "8d", value_parser = humantime::parse_duration)]
    retention: Duration,
    /// How long a claim lasts without renewal. It is renewed after each third of this time.
    #[arg(long, env = "EINMAL_LEASE", value_name = "TIME", default_value = "30s", value_parser = humantime::parse_duration)]
    lease: Duration,
    /// The number of failed attempts after which a payment is dead-lettered. Without it, retries end after 18 hours.
    #[arg(long, env = "EINMAL_ATTEMPTS", value_name = "N")]
    attempts: Option<u32>,
    /// The maximum backoff after the first failure. It doubles after each further failure, up to 5m.
    #[arg(long, env = "EINMAL_BACKOFF", value_name = "TIME", value_parser = humantime::parse_duration)]
    backoff: Option<Duration>,
    /// How long running handlers may continue after a shutdown signal.
    #[arg(long, env = "EINMAL_DRAIN", value_name = "TIME", default_value = "20s", value_parser = humantime::parse_duration)]
    pub drain: Duration,

    /// Book each payment as a JSON line in this file.
    #[arg(long, env = "EINMAL_LEDGER", value_name = "FILE")]
    ledger: Option<PathBuf>,
    /// Book payments in the store instead, in the outcome's transaction. The `accounts` command prints the balances.
    #[arg(long, env = "EINMAL_INBOX", conflicts_with = "ledger")]
    pub inbox: bool,
    /// The percentage of attempts that fail on purpose, to demonstrate retries and dead letters.
    #[arg(long, value_name = "PCT", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=100))]
    fail_rate: u8,
    /// The minimum duration of each attempt.
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = humantime::parse_duration)]
    slow: Duration,

    /// Serve /metrics (Prometheus), /health (readiness) and /live (liveness) at this address. A failed check returns
    /// 503.
    #[arg(long, env = "EINMAL_METRICS", value_name = "ADDRESS:PORT")]
    pub(crate) metrics: Option<SocketAddr>,
    /// How often to print the counters if there is no terminal, or 0s for never.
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

/// The store for the outcomes, and the optional ledger file for the bookings.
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
        let mut config = SledConfig::builder(&self.store).durability(durability);
        if let Some(max_keys) = self.max_keys {
            config = config.max_keys(max_keys).max_keys_per_scope(max_keys);
        }
        let store = SledStore::open(config.build()?)
            .await
            .with_context(|| format!("could not open the store in {}", self.store.display()))?;
        let ledger = self.ledger.as_deref().map(Ledger::open).transpose()?;
        Ok(Storage { store, ledger })
    }

    pub fn policy(&self) -> Result<Policy, InvalidSetting> {
        let mut policy = Policy::builder().retention(self.retention).lease(self.lease);
        if let Some(attempts) = self.attempts {
            policy = policy.max_attempts(attempts);
        }
        if let Some(initial) = self.backoff {
            policy = policy.backoff(Backoff { initial, ..Backoff::default() });
        }
        policy.build()
    }

    pub fn book(&self, ledger: Option<Ledger>) -> Book {
        Book { ledger, faults: self.faults() }
    }

    /// Returns the handler for `--inbox`.
    pub fn book_in_tx(&self) -> BookInTx {
        BookInTx { faults: self.faults() }
    }

    const fn faults(&self) -> FaultInjection {
        FaultInjection { slow: self.slow, fail_rate: self.fail_rate }
    }
}

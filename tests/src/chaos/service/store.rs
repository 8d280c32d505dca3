//! The store of the service, which the run crashes, fails over and inspects.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use einmal::operator::Operator;
use einmal::store::embedded::SocketStore;
use einmal::{DedupStore, SledConfig, SledStore};
use einmal_postgres::{PostgresConfig, PostgresStore};
use einmal_services::Service;
use einmal_services::postgres::Cluster;
use einmal_services::proxy::Proxy;
use serde::Serialize;
use tempfile::TempDir;

use super::StoreKind;
use super::payment::{Booking, LEDGER};
use crate::chaos::inbox::query;

/// The ledger has no unique constraint, which would hide a doubled effect.
const TABLES: [&str; 2] = [
    "CREATE TABLE public.accounts (account bigint PRIMARY KEY, count bigint)",
    "CREATE TABLE public.ledger (account bigint, sequence bigint, count bigint)",
];

const COUNT_ROWS: &str = "SELECT (SELECT count(*) FROM public.ledger),
    (SELECT count(*) FROM einmal.queue_dead WHERE queue LIKE 'consumer:%'),
    (SELECT coalesce(sum(entries), 0)::bigint FROM einmal.queue_counts WHERE queue = 'receipts' AND NOT dead)";

/// A sled directory, or a dedicated PostgreSQL server.
pub(super) struct Store {
    // The server is dropped before its directory.
    server: Option<Cluster>,
    folder: TempDir,
    standby: Option<(Cluster, TempDir)>,
    /// The operator's address of the server, which has no faults of its own.
    operator_link: Option<Proxy>,
}

/// The rows that show how much a failover has lost.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Rows {
    bookings: i64,
    /// The dead letters of the payments, each of which holds a key.
    dead_letters: i64,
    /// The messages that wait for the relay.
    outbox: i64,
}

/// The number of messages in all queues of the store, which include the retries and the outbox.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Queued {
    pub(super) waiting: usize,
    pub(super) dead_letters: usize,
}

/// The way in which an operator reaches the store, which bypasses the replicas' links.
pub(super) enum OperatorAccess {
    Sled(PathBuf),
    Postgres(String),
}

impl OperatorAccess {
    pub(super) async fn connect(&self) -> Result<Operator> {
        Ok(match self {
            Self::Sled(folder) => {
                Operator::new(SocketStore::connect(folder).await?.context("the replica is down")?)
            }
            Self::Postgres(address) => {
                Operator::new(PostgresStore::connect(PostgresConfig::new(address)?).await?)
            }
        })
    }
}

impl Store {
    /// Returns `None` if the store is PostgreSQL, and that is not installed.
    pub(super) async fn start(kind: StoreKind) -> Result<Option<Self>> {
        if kind == StoreKind::Sled {
            return Ok(Some(Self {
                server: None,
                folder: tempfile::tempdir()?,
                standby: None,
                operator_link: None,
            }));
        }
        let folder = einmal_services::server_folder()?;
        let Some(server) = Cluster::make(folder.path())? else { return Ok(None) };
        server.start(&[])?;
        for table in TABLES {
            query(&server, table).await?;
        }
        let operator_link = Some(Proxy::start(upstream(&server)).await?);
        Ok(Some(Self { server: Some(server), folder, standby: None, operator_link }))
    }

    pub(super) fn server(&self) -> Result<&Cluster> {
        self.server.as_ref().context("sled has no server")
    }

    /// Creates a standby, which lacks all later writes because it starts only at its promotion.
    pub(super) fn create_standby(&mut self) -> Result<()> {
        let folder = einmal_services::server_folder()?;
        self.standby = Some((self.server()?.standby(folder.path())?, folder));
        Ok(())
    }

    /// Replaces the killed primary with its standby. The replicas can't reach it until their links are moved.
    pub(super) fn promote_standby(&mut self) -> Result<()> {
        let (standby, folder) = self.standby.take().context("there is no standby")?;
        standby.start(&[])?;
        standby.promote()?;
        self.server = Some(standby);
        self.folder = folder;
        Ok(())
    }

    /// Sends the new connections of these links, and of the operator, to the current server.
    pub(super) fn move_links<'a>(&'a self, links: impl Iterator<Item = &'a Proxy>) -> Result<()> {
        for link in links.chain(&self.operator_link) {
            link.set_upstream(upstream(self.server()?));
        }
        Ok(())
    }

    pub(super) async fn rows(&self) -> Result<Rows> {
        let rows = query(self.server()?, COUNT_ROWS).await?;
        let row = rows.first().context("the counts are missing")?;
        Ok(Rows { bookings: row.get(0), dead_letters: row.get(1), outbox: row.get(2) })
    }

    /// Returns how many of `payments` the ledger still lacks. A receipt can't show that, because it can be from a
    /// transaction that a failover has lost. sled has no failover, so its receipts suffice.
    pub(super) async fn unbooked(&self, payments: usize) -> Result<usize> {
        if self.server.is_none() {
            return Ok(0);
        }
        Ok(payments.saturating_sub(self.rows().await?.bookings.try_into()?))
    }

    /// Starts the proxy for one replica, unless the store is embedded.
    pub(super) async fn link(&self) -> Result<Option<Proxy>> {
        let Some(server) = &self.server else { return Ok(None) };
        Ok(Some(Proxy::start(upstream(server)).await?))
    }

    /// Returns the address for a replica that has this link.
    pub(super) fn address(&self, link: Option<&Proxy>) -> String {
        match link {
            Some(link) => Service::Postgres.address_at("127.0.0.1", link.address().port()),
            None => self.folder.path().display().to_string(),
        }
    }

    pub(super) fn operator_access(&self) -> OperatorAccess {
        match &self.operator_link {
            Some(link) => OperatorAccess::Postgres(self.address(Some(link))),
            None => OperatorAccess::Sled(self.folder.path().to_owned()),
        }
    }

    /// Counts the queued messages, whether or not a replica is running.
    pub(super) async fn queued(&self) -> Result<Queued> {
        if let Some(server) = &self.server {
            return count_queued(&PostgresStore::connect(PostgresConfig::new(server.address())?).await?)
                .await;
        }
        if let Some(running) = SocketStore::connect(self.folder.path()).await? {
            return count_queued(&running).await;
        }
        let store = self.open_sled().await?;
        let queued = count_queued(&store).await?;
        store.close().await?;
        Ok(queued)
    }

    /// Returns the ledger, with the rows of each account in the order of their commits. The replicas must have exited.
    pub(super) async fn ledger(&self) -> Result<Vec<Booking>> {
        if let Some(server) = &self.server {
            let rows =
                query(server, "SELECT account, sequence, count FROM public.ledger ORDER BY count").await?;
            let bookings = rows.iter().map(|row| Booking {
                account: row.get(0),
                sequence: row.get(1),
                count: row.get(2),
            });
            return Ok(bookings.collect());
        }
        let store = self.open_sled().await?;
        let rows = store.view(LEDGER)?.iter().map(|entry| Ok(serde_json::from_slice(&entry?.1)?));
        let bookings = rows.collect::<Result<_>>()?;
        store.close().await?;
        Ok(bookings)
    }

    async fn open_sled(&self) -> Result<SledStore> {
        Ok(SledStore::open(SledConfig::new(self.folder.path())?).await?)
    }
}

fn upstream(server: &Cluster) -> String {
    format!("127.0.0.1:{}", server.port())
}

async fn count_queued(store: &impl DedupStore) -> Result<Queued> {
    let Some(queues) = store.queue() else { bail!("the store has no queues") };
    let queues = queues.look().await?;
    Ok(Queued {
        waiting: queues.iter().map(|counts| counts.waiting).sum::<u64>().try_into()?,
        dead_letters: queues.iter().flat_map(|counts| counts.dead.values()).sum::<u64>().try_into()?,
    })
}

//! The store of the service, which the run crashes and inspects.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use einmal::operator::Operator;
use einmal::store::embedded::SocketStore;
use einmal::{DedupStore, SledConfig, SledStore};
use einmal_postgres::{PostgresConfig, PostgresStore};
use einmal_services::Service;
use einmal_services::postgres::Cluster;
use einmal_services::proxy::Proxy;
use tempfile::TempDir;

use super::StoreKind;
use super::payment::{Booking, LEDGER};
use crate::chaos::inbox::query;

/// The ledger has no unique constraint, which would hide a doubled effect.
const TABLES: [&str; 2] = [
    "CREATE TABLE public.accounts (account bigint PRIMARY KEY, count bigint)",
    "CREATE TABLE public.ledger (account bigint, sequence bigint, count bigint)",
];

/// A sled directory, or a dedicated PostgreSQL server.
pub(super) struct Store {
    // The server is dropped before its directory.
    server: Option<Cluster>,
    folder: TempDir,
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
            return Ok(Some(Self { server: None, folder: tempfile::tempdir()? }));
        }
        let folder = einmal_services::server_folder()?;
        let Some(server) = Cluster::make(folder.path())? else { return Ok(None) };
        server.start(&[])?;
        for table in TABLES {
            query(&server, table).await?;
        }
        Ok(Some(Self { server: Some(server), folder }))
    }

    pub(super) fn server(&self) -> Result<&Cluster> {
        self.server.as_ref().context("sled has no server")
    }

    /// Starts the proxy for one replica, unless the store is embedded.
    pub(super) async fn link(&self) -> Result<Option<Proxy>> {
        let Some(server) = &self.server else { return Ok(None) };
        Ok(Some(Proxy::start(format!("127.0.0.1:{}", server.port())).await?))
    }

    /// Returns the address for a replica that has this link.
    pub(super) fn address(&self, link: Option<&Proxy>) -> String {
        match link {
            Some(link) => Service::Postgres.address_at("127.0.0.1", link.address().port()),
            None => self.folder.path().display().to_string(),
        }
    }

    pub(super) fn operator_access(&self) -> OperatorAccess {
        match &self.server {
            Some(server) => OperatorAccess::Postgres(server.address()),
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

async fn count_queued(store: &impl DedupStore) -> Result<Queued> {
    let Some(queues) = store.queue() else { bail!("the store has no queues") };
    let queues = queues.look().await?;
    Ok(Queued {
        waiting: queues.iter().map(|counts| counts.waiting).sum::<u64>().try_into()?,
        dead_letters: queues.iter().flat_map(|counts| counts.dead.values()).sum::<u64>().try_into()?,
    })
}

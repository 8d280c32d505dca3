//! Generates the stores and the lists of IDs in `../data`, using the release that it is built against. `make.sh` runs it.
#![allow(unreachable_pub, reason = "the tests include these modules too")]

mod auctions;
mod broker_ids;
mod derived_ids;
mod entry_points;
mod format_ids;
mod held_auctions;
mod ids;
mod kafka_metadata;
mod meters;
mod nested_route;
mod recording_store;
mod servers;
mod service;
mod single_write;
mod states;
mod step_tables;
mod transactions;
mod unfinished;
mod waiting;

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use einmal::claim::{ClaimAnswer, ClaimRequest, Token};
use einmal::identity::Fingerprint;
use einmal::store::DedupStoreExt;
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, EmbeddedTx, Engine};
use einmal::store::{fjall::Fjall, sled::Sled};
use einmal::{DedupKey, DedupStore, MessageId, Policy, Scope, SledStore, TransactionalStore};
use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
use einmal_redis::{RedisConfig, RedisStore};

use crate::recording_store::RecordingStore;

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        ["ids", file] => std::fs::write(file, ids::compute().await?)?,
        ["broker-ids", file] => std::fs::write(file, broker_id_lines().await?)?,
        ["format-ids", file] => {
            std::fs::write(file, json_lines(format_ids::compute(&servers::mosquitto()?).await?)?)?
        }
        ["derived-ids", file] => std::fs::write(file, json_lines(derived_ids::compute().await?)?)?,
        ["nested-route", file] => std::fs::write(file, nested_route_record().await?)?,
        ["kafka-metadata", brokers, file] => std::fs::write(file, kafka_metadata::lines(brokers).await?)?,
        ["steps", directory] => step_tables::write(Path::new(directory)).await?,
        ["sled", directory] => embedded::<Sled>(Path::new(directory)).await?,
        ["fjall", directory] => embedded::<Fjall>(Path::new(directory)).await?,
        ["continue-sled", directory] => continue_embedded::<Sled>(Path::new(directory)).await?,
        ["continue-fjall", directory] => continue_embedded::<Fjall>(Path::new(directory)).await?,
        ["postgres", directory] => postgres(Path::new(directory)).await?,
        ["redis", directory] => redis(Path::new(directory)).await?,
        ["export", from, to] => {
            let to = std::fs::File::create(to)?;
            SledStore::export(&EmbeddedConfig::new(from)?, to).map(drop)?;
        }
        _ => anyhow::bail!("invalid arguments; see make.sh for the usage"),
    }
    // Exit without closing anything, as if the process were killed.
    std::process::exit(0)
}

async fn broker_id_lines() -> Result<String> {
    let nats = einmal_services::nats::program().context("NATS is not installed: run `cargo xtask setup`")?;
    let mut lines = String::new();
    for (key, fingerprint) in broker_ids::consume(Default::default(), &nats).await?.0 {
        lines += &serde_json::to_string(&(key.scope().as_str(), key.id().as_str(), fingerprint))?;
        lines.push('\n');
    }
    Ok(lines)
}

/// Returns the scope, the ID and the record of a request to a nested route.
async fn nested_route_record() -> Result<String> {
    let store = einmal::MemoryStore::default();
    ensure!(nested_route::transfer(&store, "100", "the release").await?.0 == 200, "the request failed");
    let (scope, id, _) = format_ids::identities(&store).await?.pop().context("no record was stored")?;
    let record = store.get(&DedupKey::new(Scope::new(&scope)?, MessageId::new(&id)?)).await?;
    Ok(serde_json::to_string(&(scope, id, record))? + "\n")
}

fn json_lines(identities: Vec<format_ids::Identity>) -> Result<String> {
    identities.iter().map(|identity| Ok(serde_json::to_string(identity)? + "\n")).collect()
}

/// Fills an embedded store, so that half of the records are in the database and half are still in the write-ahead
/// log.
async fn embedded<E: Engine>(directory: &Path) -> Result<()> {
    let store = open_embedded::<E>(directory).await?;
    states::fill(&store, "orders").await?;
    unfinished::outbox(&store.store).await?;
    let keys = store.take_claims();
    store.store.close().await?;

    let store = open_embedded::<E>(directory).await?;
    states::fill(&store, "Größe/注文 🛒").await?;
    commit_user_writes(&store, async |tx: &mut EmbeddedTx| {
        tx.put("Lager", "Äpfel".as_bytes(), "7")?;
        tx.append("ledger", "sold")?;
        Ok(tx.append("ledger", "sold again")?)
    })
    .await?;
    call_all_twice(&store).await?;
    leave_embedded(store, keys, directory).await
}

/// Adds records and unfinished work to the store of 0.1.0 in `directory`, which has the original format and no queues.
async fn continue_embedded<E: Engine>(directory: &Path) -> Result<()> {
    let mut keys = Vec::new();
    for line in std::fs::read_to_string(directory.join("records.jsonl"))?.lines() {
        let (scope, id, _): (String, String, serde::de::IgnoredAny) = serde_json::from_str(line)?;
        keys.push((DedupKey::new(Scope::new(scope)?, MessageId::new(id)?), None));
    }
    let store = open_embedded::<E>(directory).await?;
    states::fill(&store, "after the upgrade").await?;
    unfinished::outbox(&store.store).await?;
    leave_embedded(store, keys, directory).await
}

async fn open_embedded<E: Engine>(directory: &Path) -> Result<RecordingStore<EmbeddedStore<E>>> {
    let config = EmbeddedConfig::builder(directory.join("store")).log_bytes(64 << 10).cache_bytes(1 << 20);
    // As in the tests. The time since 0.1.0 would otherwise extend its records in `records.jsonl`.
    let config = config.count_downtime(true);
    Ok(RecordingStore::new(EmbeddedStore::open(config.build()?).await?))
}

/// Adds the unfinished work, and leaves the store open. `keys` are those that were claimed before it was opened.
async fn leave_embedded<E: Engine>(
    store: RecordingStore<EmbeddedStore<E>>,
    mut keys: Vec<(DedupKey, Option<Fingerprint>)>,
    directory: &Path,
) -> Result<()> {
    unfinished::leave(&store.store, directory).await?;
    keys.extend(store.take_claims());
    write_record_files(&store, keys, directory).await?;
    // Let the store finish any move from the write-ahead log to the database.
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    std::mem::forget(store);
    Ok(())
}

/// Fills a store on a new PostgreSQL server, and dumps it into `directory`.
async fn postgres(directory: &Path) -> Result<()> {
    let folder = einmal_services::server_folder()?;
    let server = servers::start_postgres(folder.path())?;
    let config = PostgresConfig::new(server.address())?;
    migrate(&config).await?;
    let store = RecordingStore::new(PostgresStore::connect(config).await?);
    states::fill(&store, "orders").await?;
    states::fill(&store, "Größe/注文 🛒").await?;
    commit_user_writes(&store, async |tx: &mut einmal_postgres::PostgresTx| {
        tx.execute("CREATE TABLE public.lager (was text PRIMARY KEY, menge integer NOT NULL)", &[]).await?;
        tx.execute("INSERT INTO public.lager VALUES ('Äpfel', 7)", &[]).await.map(drop).map_err(Into::into)
    })
    .await?;
    call_all_twice(&store).await?;
    ensure!(single_write::consume(&store.store, 20).await? == 40, "not every single write ran");
    // Make the remaining calls of workers and operators, so that `statements.sql` includes their statements.
    let absent = DedupKey::new(Scope::new("nobody")?, MessageId::new("nothing")?);
    store.forget(&absent).await?;
    store.force(&absent, recording_store::CENTURY).await?;
    store.expired_claims(1).await?;
    store.purge_expired(1).await?;
    store.stats().await?;
    unfinished::outbox(&store.store).await?;
    unfinished::leave(&store.store, directory).await?;
    write_record_files(&store, store.take_claims(), directory).await?;
    servers::dump_statements(folder.path(), directory)?;
    servers::dump_postgres(&server, directory)
}

/// Fills a store on a new Redis server, and dumps it into `directory`.
async fn redis(directory: &Path) -> Result<()> {
    let folder = einmal_services::server_folder()?;
    let server = servers::start_redis(folder.path())?;
    let store = RecordingStore::new(RedisStore::connect(RedisConfig::new(server.address())?).await?);
    states::fill(&store, "orders").await?;
    states::fill(&store, "Größe/注文 🛒").await?;
    call_all_twice(&store).await?;
    unfinished::outbox(&store.store).await?;
    unfinished::leave(&store.store, directory).await?;
    write_record_files(&store, store.take_claims(), directory).await?;
    servers::dump_redis(&server, directory)
}

/// Calls each of the four entry points twice, and checks that only the first calls have an effect.
async fn call_all_twice<S: DedupStore + Clone>(store: &S) -> Result<()> {
    let (first, effects) = entry_points::call_all(store).await?;
    ensure!(effects == 4, "{effects} effects");
    let (again, effects) = entry_points::call_all(store).await?;
    ensure!(effects == 0 && first == again, "{effects} more effects");
    Ok(())
}

/// Claims a key, and commits its outcome in one transaction with what `write` writes to the user's own tables.
async fn commit_user_writes<S: TransactionalStore>(
    store: &S,
    write: impl AsyncFnOnce(&mut S::Tx) -> Result<()>,
) -> Result<()> {
    let request = ClaimRequest {
        key: DedupKey::new(Scope::new("inbox")?, MessageId::new("1")?),
        token: Token::random(),
        fingerprint: None,
        rules: Policy::default().rules(),
        started: true,
        group: None,
    };
    let ClaimAnswer::Acquired(claim) = store.claim(request).await? else { anyhow::bail!("not acquired") };
    let mut tx = store.begin(&claim).await?;
    write(&mut tx).await?;
    store.commit(tx, &claim, None).await?;
    Ok(())
}

/// Writes `records.jsonl`, with the scope, ID and current record of each key, and `other-keys.txt`, with the number
/// of keys that belong to the unfinished work.
///
/// The records include claims whose handlers have not started, although an embedded store drops those when it is
/// reopened.
async fn write_record_files<S: DedupStore>(
    store: &S,
    keys: Vec<(DedupKey, Option<Fingerprint>)>,
    directory: &Path,
) -> Result<()> {
    let (mut lines, mut seen) = (String::new(), std::collections::HashSet::new());
    let mut other_keys = store.stats().await?.keys;
    for (key, _) in keys {
        if seen.insert(key.clone()) {
            let record = store.get(&key).await?;
            other_keys = other_keys.saturating_sub(u64::from(record.is_some()));
            lines += &serde_json::to_string(&(key.scope().as_str(), key.id().as_str(), record))?;
            lines.push('\n');
        }
    }
    std::fs::write(directory.join("records.jsonl"), lines)?;
    std::fs::write(directory.join("other-keys.txt"), other_keys.to_string())?;
    Ok(())
}

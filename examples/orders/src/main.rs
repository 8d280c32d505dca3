//! A chain of two workers on one PostgreSQL: payments of a Kafka topic become orders, and orders are shipped. Start as many
//! of each as you like, and kill them as you like: `verify` finds every order and every shipment once.
//!
//! ```text
//! export EINMAL_POSTGRES_URL=postgres://postgres:postgres@127.0.0.1/postgres
//! cargo run -p einmal-examples --bin kafka_worker -- produce --create --count 10000 --repeats 30
//! cargo run -p einmal-orders -- book
//! cargo run -p einmal-orders -- ship
//! cargo run -p einmal-orders -- verify
//! ```
//!
//! In reading order: `book` (from Kafka into a table), `ship` (from that table on), `verify` (an audit).

mod book;
mod ship;
mod verify;

use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};
use einmal::Policy;
use einmal_examples::{report, signals};
use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
use tokio_postgres::{Client, NoTls};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

/// Orders from payments, each once, and each shipped once.
#[derive(Debug, Parser)]
struct Cli {
    /// The server, as in `postgres://user:password@host/database`.
    #[arg(long, env = "EINMAL_POSTGRES_URL", value_name = "URL", hide_env_values = true)]
    database: String,
    /// How long the work of a worker that was killed waits for another.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = humantime::parse_duration)]
    lease: Duration,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Book payments of a Kafka topic as orders.
    Book(book::Args),
    /// Ship what is booked.
    Ship,
    /// Say what there is. It fails when an order or a shipment is there twice, or a shipment has no order.
    Verify,
}

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("warn")))
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .init();
    match run(Cli::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("orders: {}", report::told(&error));
            ExitCode::FAILURE
        }
    }
}

async fn run(cli: Cli) -> Result<()> {
    let client = connect(&cli.database).await?;
    // Two at once would both find no table.
    client.batch_execute(TABLES).await.context("the tables could not be made")?;
    if matches!(cli.command, Command::Verify) {
        return verify::run(&client).await;
    }
    // All workers together must fit into the server's `max_connections`, 100 as a rule.
    let config = PostgresConfig::builder(&cli.database).tx_connections(8).build()?;
    migrate(&config).await?;
    let store = PostgresStore::connect(config).await?;
    let shutdown = CancellationToken::new();
    signals::watch(shutdown.clone())?;
    // Longer than the topic keeps its messages, which is 7 days unless it was told otherwise.
    let policy = Policy::builder().lease(cli.lease).retention(8 * DAY).build()?;
    match cli.command {
        Command::Book(args) => book::run(&args, policy, store, shutdown).await,
        Command::Ship => ship::run(&cli.database, policy, store, &shutdown).await,
        Command::Verify => Ok(()),
    }
}

const DAY: Duration = Duration::from_secs(24 * 3600);

async fn connect(address: &str) -> Result<Client> {
    let (client, connection) = tokio_postgres::connect(address, NoTls).await.context("no PostgreSQL")?;
    tokio::spawn(connection);
    Ok(client)
}

/// No id is unique here, on purpose: what is done twice shows.
const TABLES: &str = "BEGIN;
    SELECT pg_advisory_xact_lock(hashtext('orders of einmal'));
    CREATE SCHEMA IF NOT EXISTS shop;
    CREATE TABLE IF NOT EXISTS shop.orders (id text NOT NULL, account bigint NOT NULL, cents bigint NOT NULL);
    CREATE INDEX IF NOT EXISTS orders_id ON shop.orders (id);
    CREATE TABLE IF NOT EXISTS shop.shipments (id text NOT NULL, cents bigint NOT NULL);
    CREATE INDEX IF NOT EXISTS shipments_id ON shop.shipments (id);
    COMMIT";

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_flags_fit_together() {
        Cli::command().debug_assert();
    }
}

//! A chain of three workers over two brokers and two stores. Each handler sends the next message with its outcome:
//!
//! ```text
//! Kafka -> book (PostgreSQL) -> Kafka -> ship (PostgreSQL) -> RabbitMQ -> notify (sled) -> a line of output
//! ```
//!
//! Start as many of `book` and `ship` as you like, and one `notify`. Kill them as you like: each effect happens once, and in
//! the order of its account.
//!
//! ```text
//! eval "$(cargo xtask services up --only kafka,rabbitmq,postgres)"
//! cargo run -p einmal-examples --bin kafka_worker -- produce --create --count 10000 --repeats 30
//! cargo run -p einmal-orders -- book
//! cargo run -p einmal-orders -- ship
//! cargo run -p einmal-orders -- notify
//! cargo run -p einmal-orders -- verify
//! ```
//!
//! `handlers` has what the three do, `workers` how they are built, `verify` is an audit of the tables.

mod handlers;
mod verify;
mod workers;

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};
use einmal_examples::report;
use tokio_postgres::NoTls;
use tracing_subscriber::EnvFilter;

/// Orders from payments: each booked once, shipped once, and told to its customer.
#[derive(Debug, Parser)]
struct Cli {
    /// The server, as in `postgres://user:password@host/database`.
    #[arg(long, env = "EINMAL_POSTGRES_URL", value_name = "URL", hide_env_values = true)]
    database: String,
    /// The Kafka cluster.
    #[arg(long, global = true, env = "EINMAL_KAFKA_BROKERS", value_name = "HOST:PORT")]
    #[arg(default_value = "127.0.0.1:9092")]
    brokers: String,
    /// RabbitMQ, as in `amqp://user:password@host/vhost`.
    #[arg(long, global = true, env = "EINMAL_AMQP_URL", value_name = "URL", hide_env_values = true)]
    #[arg(default_value = "amqp://127.0.0.1")]
    amqp: String,
    /// How long the work of a worker that was killed waits for another.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = humantime::parse_duration)]
    lease: Duration,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Book payments of a Kafka topic as orders.
    Book {
        /// The payments.
        #[arg(long, default_value = "payments")]
        topic: String,
        /// Its members share the topic.
        #[arg(long, default_value = "orders")]
        group: String,
    },
    /// Ship what is booked.
    Ship,
    /// Print a notice of each shipment.
    Notify {
        /// The folder of its store.
        #[arg(long, value_name = "DIR", default_value = "orders-store")]
        store: PathBuf,
    },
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
    match run(&Cli::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("orders: {}", report::format_error(&error));
            ExitCode::FAILURE
        }
    }
}

async fn run(cli: &Cli) -> Result<()> {
    let (client, connection) =
        tokio_postgres::connect(&cli.database, NoTls).await.context("no PostgreSQL")?;
    tokio::spawn(connection);
    client.batch_execute(TABLES).await.context("the tables could not be made")?;
    // The topic and the queue between the workers. Shops on other databases can share the brokers.
    let name = "SELECT 'orders.' || regexp_replace(current_database(), '[^A-Za-z0-9_-]', '-', 'g')";
    let name: String = client.query_one(name, &[]).await?.get(0);
    match &cli.command {
        Command::Book { topic, group } => workers::book(cli, topic, group, &name).await,
        Command::Ship => workers::ship(cli, &name).await,
        Command::Notify { store } => workers::notify(cli, store, &name).await,
        Command::Verify => verify::run(&client).await,
    }
}

/// No id is unique here, on purpose: what is done twice shows. Under a lock, for two at once would both find no table.
const TABLES: &str = "BEGIN;
    SELECT pg_advisory_xact_lock(hashtext('orders of einmal'));
    CREATE SCHEMA IF NOT EXISTS shop;
    CREATE TABLE IF NOT EXISTS shop.orders (id text NOT NULL, account bigint NOT NULL, cents bigint NOT NULL);
    CREATE TABLE IF NOT EXISTS shop.shipments (id text NOT NULL, cents bigint NOT NULL);
    COMMIT";

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn command_line_definition_is_valid() {
        Cli::command().debug_assert();
    }
}

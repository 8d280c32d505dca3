//! A chain of three workers over two brokers and two stores. Each handler sends the next message with its outcome:
//!
//! ```text
//! Kafka -> book (PostgreSQL) -> Kafka -> ship (PostgreSQL) -> RabbitMQ -> notify (sled) -> a line of output
//! ```
//!
//! Start any number of `book` and `ship` workers, and one `notify` worker. You can kill them at any time: each effect
//! still happens once, and each account's messages stay in sequence.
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
//! The module `handlers` has the business logic, `workers` runs the services, and `verify` audits the
//! tables.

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

/// Turns payments into orders. Each order is booked once and shipped once, and its customer is notified.
#[derive(Debug, Parser)]
struct Cli {
    /// The PostgreSQL server, as in `postgres://user:password@host/database`.
    #[arg(long, env = "EINMAL_POSTGRES_URL", value_name = "URL", hide_env_values = true)]
    database: String,
    /// The Kafka brokers.
    #[arg(long, global = true, env = "EINMAL_KAFKA_BROKERS", value_name = "HOST:PORT")]
    #[arg(default_value = "127.0.0.1:9092")]
    brokers: String,
    /// The RabbitMQ broker, as in `amqp://user:password@host/vhost`.
    #[arg(long, global = true, env = "EINMAL_AMQP_URL", value_name = "URL", hide_env_values = true)]
    #[arg(default_value = "amqp://127.0.0.1")]
    amqp: String,
    /// How long a killed worker's claims last before another worker can take them over.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = humantime::parse_duration)]
    lease: Duration,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Book the payments in a Kafka topic as orders.
    Book {
        /// The topic with the payments.
        #[arg(long, default_value = "payments")]
        topic: String,
        /// The consumer group.
        #[arg(long, default_value = "orders")]
        group: String,
    },
    /// Ship the booked orders.
    Ship,
    /// Print a notice for each shipment.
    Notify {
        /// The directory of this worker's store.
        #[arg(long, value_name = "DIR", default_value = "orders-store")]
        store: PathBuf,
    },
    /// Print the totals. Fails if an order or a shipment is duplicated, or if a shipment has no order.
    Verify,
}

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt()
        .with_env_filter(
            EnvFilter::try_from_default_env()
                .unwrap_or_else(|_| EnvFilter::new("warn,lapin=off,einmal_app=info")),
        )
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
        tokio_postgres::connect(&cli.database, NoTls).await.context("could not connect to PostgreSQL")?;
    tokio::spawn(connection);
    client.batch_execute(CREATE_TABLES).await.context("could not create the tables")?;
    // Derive the name of the topic and the queue between the workers from the database's name, so that deployments on
    // different databases can share the brokers.
    let name = "SELECT 'orders.' || regexp_replace(current_database(), '[^A-Za-z0-9_-]', '-', 'g')";
    let name: String = client.query_one(name, &[]).await?.get(0);
    match &cli.command {
        Command::Book { topic, group } => workers::book(cli, topic, group, &name).await,
        Command::Ship => workers::ship(cli, &name).await,
        Command::Notify { store } => workers::notify(cli, store, &name).await,
        Command::Verify => verify::run(&client).await,
    }
}

/// Creates the tables. They have no unique constraints on purpose, so that a duplicate effect would be visible. The
/// lock prevents two workers that start concurrently from both creating them.
const CREATE_TABLES: &str = "BEGIN;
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

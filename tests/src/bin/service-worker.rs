//! The replica of `cargo xtask chaos service`: the README's program, on Kafka or RabbitMQ, and on sled or a sqlx inbox.
//!
//! The published fault figures describe that program, so **this one must not change any default**. It exits when its
//! standard input is closed, so that it never outlives its run.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use einmal_app::amqp::Queues;
use einmal_app::extract::Attempt;
use einmal_app::{
    DedupStore, IntoHandler, Json, Kafka, Message, RabbitMq, Sender, Service, SledTx, handler, store,
};
use einmal_tests::chaos::service::payment::{ACCOUNT_HEADER, Booking, LEDGER, Payment};
use einmal_tests::chaos::service::{BrokerKind, StoreKind};
use sqlx::{PgPool, PgTransaction};

const BOOK: &str = "WITH counted AS (
        INSERT INTO accounts (account, count) VALUES ($1, 1)
        ON CONFLICT (account) DO UPDATE SET count = accounts.count + 1 RETURNING count)
    INSERT INTO ledger (account, sequence, count) SELECT $1, $2, count FROM counted RETURNING count";

/// Books payments and sends receipts. The broker's address comes from the environment.
#[derive(Parser)]
struct Args {
    broker: BrokerKind,
    /// The topic or queue to consume, which is also the consumer group and the scope.
    payments: String,
    /// The topic or queue to send to.
    receipts: String,
    store: StoreKind,
    /// The directory of the sled store, or the URL of the database.
    store_address: String,
    /// The address of the probes.
    ops: SocketAddr,
}

async fn record_in_sled(
    Json(payment): Json<Payment>,
    attempt: Attempt,
    out: Sender,
    tx: &mut SledTx,
) -> Result<()> {
    let key = payment.account.to_be_bytes();
    let count = match tx.get("accounts", &key)? {
        Some(bytes) => i64::from_be_bytes(<[u8; 8]>::try_from(&*bytes)?) + 1,
        None => 1,
    };
    tx.put("accounts", &key, count.to_be_bytes())?;
    tx.append(LEDGER, serde_json::to_vec(&payment.booking(count))?)?;
    finish(&payment, payment.booking(count), attempt, out).await
}

async fn record_in_postgres(
    Json(payment): Json<Payment>,
    attempt: Attempt,
    out: Sender,
    tx: &mut PgTransaction<'static>,
) -> Result<()> {
    let book = sqlx::query_scalar(BOOK).bind(payment.account).bind(payment.sequence);
    let count: i64 = book.fetch_one(&mut **tx).await?;
    finish(&payment, payment.booking(count), attempt, out).await
}

/// Sends the receipt. A payment fails only after that, so that its writes and its receipt must be rolled back.
async fn finish(payment: &Payment, receipt: Booking, Attempt(attempt): Attempt, out: Sender) -> Result<()> {
    let succeeds = attempt > payment.failures;
    // The wrong count reveals a receipt that has survived its failed attempt.
    let receipt = if succeeds { receipt } else { payment.booking(-1) };
    out.send(Message::to("receipts").in_order_of(payment.account.to_string()).json(&receipt)?)?;
    tokio::time::sleep(Duration::from_millis(payment.work_millis)).await;
    ensure!(succeeds, "this payment fails on its first attempts");
    Ok(())
}

async fn serve<S: DedupStore + Clone>(args: &Args, store: S, record: impl IntoHandler<S>) -> Result<()> {
    let service = Service::builder(store);
    let service = match args.broker {
        BrokerKind::Kafka => {
            let broker = Kafka::from_env()?;
            let payments = broker.subscribe(&args.payments, &args.payments).id_at("/id").order_by_key();
            service.consume(payments, record).destination("receipts", broker.destination(&args.receipts)?)
        }
        BrokerKind::Amqp => {
            let broker = RabbitMq::from_env()?;
            let payments = broker
                .subscribe(&args.payments, &args.payments)
                .declare_as(Queues::quorum())
                .id_at("/id")
                .order_by_header(ACCOUNT_HEADER);
            service.consume(payments, record).destination("receipts", broker.destination(&args.receipts)?)
        }
    };
    service.serve_ops(args.ops).run().await
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    std::thread::spawn(|| std::process::exit(std::io::stdin().read_line(&mut String::new()).is_err().into()));
    match args.store {
        StoreKind::Sled => {
            serve(&args, store::sled(&args.store_address).await?, handler(record_in_sled)).await
        }
        StoreKind::Postgres => {
            let pool = PgPool::connect(&args.store_address).await.context("could not connect the pool")?;
            serve(&args, store::inbox(pool).await?, handler(record_in_postgres)).await
        }
    }
}

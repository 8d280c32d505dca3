//! The replica of `cargo xtask chaos service`: the README's program, on Kafka or RabbitMQ, and on sled or a sqlx inbox.
//!
//! The published fault figures describe that program, so **this one must not change any default**, apart from
//! `shared_tx` on request. It exits when its standard input is closed, so that it never outlives its run.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::Parser;
use einmal_app::amqp::Queues;
use einmal_app::extract::Attempt;
use einmal_app::{
    DedupStore, IntoHandler, Json, Kafka, Message, Policy, RabbitMq, ResultExt, Sender, Service, SledTx,
    State, handler, store,
};
use einmal_tests::chaos::service::payment::{ACCOUNT_HEADER, LEDGER, Payment};
use einmal_tests::chaos::service::{BrokerKind, HandlerKind, StoreKind};
use sqlx::{PgPool, PgTransaction};
use tokio::time::sleep;

const BOOK: &str = "WITH counted AS (
        INSERT INTO accounts (account, count) VALUES ($1, 1)
        ON CONFLICT (account) DO UPDATE SET count = accounts.count + 1 RETURNING count)
    INSERT INTO ledger (account, sequence, count) SELECT $1, $2, count FROM counted RETURNING count";

/// The value that the manual recommends.
const SHARED_TX: usize = 32;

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
    handler: HandlerKind,
    /// While this file exists, the handler has the bug of a bad deploy.
    bad_deploy: PathBuf,
    /// The address of the probes.
    ops: SocketAddr,
}

/// A payment, and what its handler needs beside the transaction. The state is [`Args::bad_deploy`].
type Input = (Json<Payment>, Attempt, Sender, State<Arc<Path>>);

async fn record_in_sled(input: Input, tx: &mut SledTx) -> Result<()> {
    let (Json(payment), ..) = &input;
    let key = payment.account.to_be_bytes();
    let count = match tx.get("accounts", &key)? {
        Some(bytes) => i64::from_be_bytes(<[u8; 8]>::try_from(&*bytes)?) + 1,
        None => 1,
    };
    tx.put("accounts", &key, count.to_be_bytes())?;
    tx.append(LEDGER, serde_json::to_vec(&payment.booking(count))?)?;
    finish(input, count).await
}

async fn record_in_postgres(input: Input, tx: &mut PgTransaction<'static>) -> Result<()> {
    let (Json(payment), ..) = &input;
    let book = sqlx::query_scalar(BOOK).bind(payment.account).bind(payment.sequence);
    let count: i64 = book.fetch_one(&mut **tx).await?;
    finish(input, count).await
}

async fn record_batch_in_sled(batch: Vec<Input>, tx: &mut SledTx) -> Result<()> {
    for input in batch {
        record_in_sled(input, tx).await?;
    }
    Ok(())
}

async fn record_batch_in_postgres(batch: Vec<Input>, tx: &mut PgTransaction<'static>) -> Result<()> {
    for input in batch {
        record_in_postgres(input, tx).await?;
    }
    Ok(())
}

/// Sends the receipt. A payment fails only after that, so that its writes and its receipt must be rolled back.
async fn finish((Json(payment), Attempt(attempt), out, State(bad_deploy)): Input, count: i64) -> Result<()> {
    let rejection_millis = payment.rejection_millis.filter(|_| bad_deploy.exists());
    let succeeds = attempt > payment.failures && rejection_millis.is_none();
    // The wrong count reveals a receipt that has survived its failed attempt.
    let receipt = payment.booking(if succeeds { count } else { -1 });
    out.send(Message::to("receipts").key(payment.account.to_string()).json(&receipt)?)?;
    sleep(Duration::from_millis(rejection_millis.unwrap_or(payment.work_millis))).await;
    if rejection_millis.is_some() {
        Err(anyhow!("this deploy has a bug")).permanent()?;
    }
    ensure!(succeeds, "this payment fails on its first attempts");
    Ok(())
}

async fn serve<S: DedupStore + Clone>(args: &Args, store: S, record: impl IntoHandler<S>) -> Result<()> {
    let service = Service::builder(store);
    let policy = match args.handler {
        HandlerKind::SharedTx => Policy::builder().shared_tx(SHARED_TX).build()?,
        HandlerKind::Single | HandlerKind::Batch => Policy::default(),
    };
    let service = match args.broker {
        BrokerKind::Kafka => {
            let broker = Kafka::from_env()?;
            let payments =
                broker.subscribe(&args.payments, &args.payments).id_at("/id").order_by_key().policy(policy);
            service.consume(payments, record).destination("receipts", broker.destination(&args.receipts)?)
        }
        BrokerKind::Amqp => {
            let broker = RabbitMq::from_env()?;
            let payments = broker
                .subscribe(&args.payments, &args.payments)
                .declare_as(Queues::quorum())
                .id_at("/id")
                .order_by_header(ACCOUNT_HEADER)
                .policy(policy);
            service.consume(payments, record).destination("receipts", broker.destination(&args.receipts)?)
        }
    };
    service.serve_ops(args.ops).run().await
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    std::thread::spawn(|| std::process::exit(std::io::stdin().read_line(&mut String::new()).is_err().into()));
    let bad_deploy = Arc::<Path>::from(args.bad_deploy.as_path());
    let takes_batches = args.handler == HandlerKind::Batch;
    match args.store {
        StoreKind::Sled => {
            let store = store::sled(&args.store_address).await?;
            if takes_batches {
                return serve(&args, store, handler(record_batch_in_sled).with_state(bad_deploy)).await;
            }
            serve(&args, store, handler(record_in_sled).with_state(bad_deploy)).await
        }
        StoreKind::Postgres => {
            let pool = PgPool::connect(&args.store_address).await.context("could not connect the pool")?;
            let store = store::inbox(pool).await?;
            if takes_batches {
                return serve(&args, store, handler(record_batch_in_postgres).with_state(bad_deploy)).await;
            }
            serve(&args, store, handler(record_in_postgres).with_state(bad_deploy)).await
        }
    }
}

//! A service as users write it: `Service::builder`, a typed handler, and the default settings.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context, Result, bail, ensure};
use einmal::{DedupStore, InboxMode, MemoryStore, Policy};
use einmal_app::axum::{Router, body::Body, http::Request};
use einmal_app::types::Source;
use einmal_app::webhook::{Provider, Verified, WebhookReceiver};
use einmal_app::{Consumer, IntoHandler, Json, Kafka, Processor, Service, State, Steps};
use einmal_app::{Sender, SledTx, Unknown, handler, kafka, step_table, store};
use einmal_postgres::PostgresTx;
use rdkafka::Message;
use rdkafka::message::OwnedMessage;
use sqlx::{MySqlConnection, MySqlPool, PgPool, PgTransaction};
use tower_service::Service as _;

use crate::consumer::{self, Lane};
use crate::counters::Counters;
use crate::payment::{Calls, Payment, ROUTES};
use crate::run::{Run, Usage};
use crate::subject::{Order, Program, Subject, Work};
use crate::{BOOK, BOOK_IN_MYSQL, BOOK_MANY, CALL_TIME, SCOPE};

const RECEIPTS: &str = "receipts";
const WEBHOOK_PATH: &str = "/payments";
/// The share of IDs that the default inbox must write once. A stall gives a few messages ordinary claims by design.
const MIN_SINGLE_WRITE_PERCENT: u64 = 98;

type Log = State<Arc<Calls>>;

async fn nothing(Json(payment): Json<Payment>, State(calls): Log) {
    calls.record(&payment);
}

async fn ledger(Json(payment): Json<Payment>, State(calls): Log, out: Sender, tx: &mut SledTx) -> Result<()> {
    calls.record(&payment);
    tx.append("ledger", format!("{} {}", payment.id, payment.cents))?;
    out.send(einmal_app::Message::to(RECEIPTS).json(&payment.id)?)?;
    Ok(())
}

async fn book(Json(payment): Json<Payment>, State(calls): Log, tx: &mut PostgresTx) -> Result<()> {
    calls.record(&payment);
    tx.execute(BOOK, &[&payment.id, &payment.cents]).await?;
    Ok(())
}

async fn wait_and_book(payment: Json<Payment>, calls: Log, tx: &mut PostgresTx) -> Result<()> {
    tokio::time::sleep(CALL_TIME).await;
    book(payment, calls, tx).await
}

async fn book_many(batch: Vec<Json<Payment>>, State(calls): Log, tx: &mut PostgresTx) -> Result<()> {
    batch.iter().for_each(|Json(payment)| calls.record(payment));
    let (ids, cents): (Vec<_>, Vec<_>) =
        batch.iter().map(|Json(payment)| (&payment.id, payment.cents)).unzip();
    tx.execute(BOOK_MANY, &[&ids, &cents]).await?;
    Ok(())
}

async fn sqlx_book(
    Json(payment): Json<Payment>,
    State(calls): Log,
    tx: &mut PgTransaction<'static>,
) -> Result<()> {
    calls.record(&payment);
    sqlx::query(BOOK).bind(payment.id).bind(payment.cents).execute(&mut **tx).await?;
    Ok(())
}

async fn sqlx_wait_and_book(
    payment: Json<Payment>,
    calls: Log,
    tx: &mut PgTransaction<'static>,
) -> Result<()> {
    tokio::time::sleep(CALL_TIME).await;
    sqlx_book(payment, calls, tx).await
}

async fn sqlx_book_many(
    batch: Vec<Json<Payment>>,
    State(calls): Log,
    tx: &mut PgTransaction<'static>,
) -> Result<()> {
    batch.iter().for_each(|Json(payment)| calls.record(payment));
    let (ids, cents): (Vec<_>, Vec<_>) =
        batch.into_iter().map(|Json(payment)| (payment.id, payment.cents)).unzip();
    sqlx::query(BOOK_MANY).bind(ids).bind(cents).execute(&mut **tx).await?;
    Ok(())
}

async fn step(
    Json(payment): Json<Payment>,
    State((calls, pool)): State<(Arc<Calls>, MySqlPool)>,
    steps: Steps,
) -> Result<()> {
    calls.record(&payment);
    Ok(steps.transaction(&pool, "book", |tx| Box::pin(mysql_book(tx, payment))).await?)
}

async fn mysql_book(tx: &mut MySqlConnection, payment: Payment) -> sqlx::Result<()> {
    sqlx::query(BOOK_IN_MYSQL).bind(payment.id).bind(payment.cents).execute(tx).await.map(drop)
}

pub(crate) async fn run(run: &Run, subject: Subject) -> Result<Usage> {
    use Program::{ClaimFirst, Fjall, Memory, Postgres, Sled, Sqlx};
    let calls = Arc::new(Calls::new(subject.keys.map_or(run.messages, u64::from)));
    macro_rules! serve {
        ($store:expr, $handler:ident) => {
            serve!($store, $handler, Arc::clone(&calls))
        };
        ($store:expr, $handler:ident, $state:expr) => {
            Box::pin(serve(run, subject, $store, handler($handler).with_state($state))).await?
        };
    }
    let postgres = || Box::pin(store::postgres(&run.database));
    let inbox = || Box::pin(async { anyhow::Ok(store::inbox(PgPool::connect(&run.database).await?).await?) });
    let step_state = async || {
        let pool = run.mysql_pool().await?;
        step_table::create(&pool).await?;
        anyhow::Ok((Arc::clone(&calls), pool))
    };
    let usage = match (subject.program, subject.work) {
        (Memory, Work::Nothing) => serve!(MemoryStore::default(), nothing),
        (Sled, Work::Nothing) => serve!(store::sled(&run.dir).await?, nothing),
        (Sled, Work::Ledger) => serve!(store::sled(&run.dir).await?, ledger),
        (Fjall, Work::Nothing) => serve!(store::fjall(&run.dir).await?, nothing),
        (Postgres | ClaimFirst, Work::Waiting) => serve!(postgres().await?, wait_and_book),
        (Postgres | ClaimFirst, Work::Single | Work::Shared) => {
            serve!(postgres().await?, book)
        }
        (Postgres | ClaimFirst, Work::Batch) => serve!(postgres().await?, book_many),
        (Sqlx, Work::Waiting) => serve!(inbox().await?, sqlx_wait_and_book),
        (Sqlx, Work::Single | Work::Shared) => {
            serve!(inbox().await?, sqlx_book)
        }
        (Sqlx, Work::Routed) => {
            let book = || handler(sqlx_book).with_state(Arc::clone(&calls));
            let [charge, refund, fee, payout, transfer] = ROUTES;
            let router = einmal_app::Router::by_json_field("/type")
                .route(charge, book())
                .route(refund, book())
                .route(fee, book())
                .route(payout, book())
                .route(transfer, book())
                .unknown(Unknown::Skip);
            Box::pin(serve(run, subject, inbox().await?, router)).await?
        }
        (Sqlx, Work::Batch) => serve!(inbox().await?, sqlx_book_many),
        (Sqlx, Work::Step) => serve!(inbox().await?, step, step_state().await?),
        (Sled, Work::Step) => serve!(store::sled(&run.dir).await?, step, step_state().await?),
        (Sqlx, Work::Webhook) => {
            let sender = Provider::custom("shop", |webhook| Ok(Verified::Event(webhook.id_at("/id"))));
            let (receiver, book) =
                (WebhookReceiver::builder(sender, SCOPE), handler(sqlx_book).with_state(Arc::clone(&calls)));
            let (einmal, running) =
                Service::builder(inbox().await?).webhook(WEBHOOK_PATH, receiver, book).start().await?;
            running.run_until(Box::pin(consumer::run(run, subject, async || Ok(einmal.routes())))).await??
        }
        (program, work) => bail!("the benchmark has no handler for {work:?} on {program:?}"),
    };
    calls.check(subject.load(run.messages).handled_ids()).map(|()| usage)
}

async fn serve<S: DedupStore + Clone>(
    run: &Run,
    subject: Subject,
    store: S,
    handler: impl IntoHandler<S>,
) -> Result<Usage> {
    let (counters, group) = (Counters::install()?, format!("group-{:016x}", rand::random::<u64>()));
    let broker = Kafka::new(&run.brokers);
    let mut service = Service::builder(store);
    if subject.work == Work::Ledger {
        service = service.destination(RECEIPTS, broker.destination(&run.receipts)?);
    }
    let topic = broker.subscribe(&run.topic, &group).scope(SCOPE);
    let topic = match subject.order {
        Order::Topic => {
            let (own_loop, processor) = Consumer::from_loop(SCOPE);
            let (_, running) = service.consume(configure(own_loop, subject)?, handler).start().await?;
            return running.run_until(consumer::run(run, subject, async || Ok(processor.clone()))).await?;
        }
        Order::Partition => topic,
        Order::Key => topic.order_by_key(),
        Order::None => topic.unordered(),
    };
    let mut usage = None;
    let progress = || (counters.received.load(Relaxed) > 0, counters.settled.load(Relaxed));
    let measure = async { usage = Some(run.measure(progress).await) };
    service.consume(configure(topic, subject)?, handler).run_until(measure).await?;
    let usage = usage.context("the service stopped early")??;
    let (ids, single_writes) =
        (subject.load(run.messages).handled_ids(), counters.single_writes.load(Relaxed));
    ensure!(
        subject.program != Program::Postgres || 100 * single_writes >= MIN_SINGLE_WRITE_PERCENT * ids,
        "it fell back to ordinary claims: only {single_writes} of {ids} IDs took a single write"
    );
    Ok(usage)
}

fn configure<K: Source>(
    consumer: Consumer<K>,
    Subject { program, work, .. }: Subject,
) -> Result<Consumer<K>> {
    let consumer = consumer.id_at("/id");
    let consumer = match work {
        Work::Shared | Work::Routed => consumer.policy(Policy::builder().shared_tx(work.size()).build()?),
        _ => consumer,
    };
    Ok(if program == Program::ClaimFirst { consumer.inbox_mode(InboxMode::ClaimFirst) } else { consumer })
}

impl Lane for Processor {
    async fn process(&self, messages: &[OwnedMessage]) -> Result<()> {
        for message in messages {
            Self::process(self, kafka::delivery_of(message)).await?;
        }
        Ok(())
    }
}

/// Calls the routes directly, so that the comparison with a hand-written loop includes no HTTP connection.
impl Lane for Router {
    async fn process(&self, messages: &[OwnedMessage]) -> Result<()> {
        for message in messages {
            let body = Body::from(message.payload().unwrap_or_default().to_vec());
            let request =
                Request::post(WEBHOOK_PATH).header("content-type", "application/json").body(body)?;
            // A router is always ready.
            let status = self.clone().call(request).await?.status();
            ensure!(status.is_success(), "the webhook receiver responded with {status}");
        }
        Ok(())
    }
}

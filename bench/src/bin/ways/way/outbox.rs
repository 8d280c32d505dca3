//! A Kafka consumer that books each payment and passes it on to another topic. The time runs from the first booking
//! until a reader has the last message.
//!
//! The hand-written side has a task for each partition, which adds the payload to a table in its transaction. One relay
//! sends up to 100 rows with an idempotent producer, and then deletes them.

use std::cell::RefCell;
use std::time::UNIX_EPOCH;

use anyhow::{Context, Result};
use einmal_app::{Json, Kafka, Message, Sender, Service, handler};
use einmal_bench::kafka::client_config;
use futures_util::future::try_join_all;
use rdkafka::consumer::StreamConsumer;
use rdkafka::producer::{FutureProducer, FutureRecord};
use sqlx::{PgPool, PgTransaction};

use super::kafka::{PARTITIONS, Topic, parse};
use crate::hand_written::{IDLE_TIME, Inbox, insert_id};
use crate::input::Payment;
use crate::run::{Run, Side};
use crate::with_einmal::{inbox, serve};
use crate::{NAME, effects};

pub(super) async fn measure(run: &Run<'_>) -> Result<f64> {
    let source = Topic::create(&run.messages, PARTITIONS)?;
    // The target has one partition, so that its reader sees the order. Its first message shows that the reader is ready.
    let target = Topic::create(run.messages.get(..1).context("there is no message")?, 1)?;
    let reader = target.client()?;
    reader.recv().await?;

    let arrivals = RefCell::new(Vec::new());
    let send = Box::pin(async {
        match run.side {
            Side::Einmal => with_einmal(run, &source, &target).await,
            Side::HandWritten => by_hand(run, &source, &target).await,
        }
    });
    let program = async { tokio::try_join!(send, record_arrivals(&reader, &arrivals)).map(drop) };
    let sent = run.wait_for_effects(program, async || effects::from_rows(arrivals.borrow().clone())).await?;
    effects::check_order(&sent, run.input)?;
    let booked = effects::read(&run.direct).await?;
    effects::check_once(&booked, &run.expected)?;
    effects::rate(&booked, &sent)
}

/// Records the number and the time of each message that arrives.
async fn record_arrivals(reader: &StreamConsumer, arrivals: &RefCell<Vec<(i64, i64)>>) -> Result<()> {
    loop {
        let number = parse(&reader.recv().await?.detach())?.number;
        arrivals.borrow_mut().push((number.into(), UNIX_EPOCH.elapsed()?.as_micros().try_into()?));
    }
}

async fn with_einmal(run: &Run<'_>, source: &Topic, target: &Topic) -> Result<()> {
    let service = Service::builder(inbox(run).await?)
        .consume(source.subscription().id_at("/id"), handler(book_and_send))
        .destination(NAME, Kafka::new(&target.brokers).destination(&target.name)?);
    serve(service).await
}

async fn book_and_send(
    Json(payment): Json<Payment>,
    out: Sender,
    tx: &mut PgTransaction<'static>,
) -> Result<()> {
    effects::book(tx, payment.number).await?;
    out.send(Message::to(NAME).in_order_of(payment.account.to_string()).json(&payment)?)?;
    Ok(())
}

async fn by_hand(run: &Run<'_>, source: &Topic, target: &Topic) -> Result<()> {
    let outbox = Outbox(run.pool.clone());
    tokio::try_join!(source.consume_by_hand(&outbox), relay(&run.pool, target)).map(drop)
}

#[derive(Clone)]
struct Outbox(PgPool);

impl Inbox for Outbox {
    async fn book_once(&self, payment: &Payment) -> Result<()> {
        let mut tx = self.0.begin().await?;
        if insert_id(&mut tx, &payment.id).await? {
            effects::book(&mut tx, payment.number).await?;
            let insert = sqlx::query("INSERT INTO public.queue (payload) VALUES ($1)");
            insert.bind(serde_json::to_vec(payment)?).execute(&mut *tx).await?;
        }
        Ok(tx.commit().await?)
    }
}

async fn relay(pool: &PgPool, target: &Topic) -> Result<()> {
    let producer: FutureProducer =
        client_config(&target.brokers).set("enable.idempotence", "true").create()?;
    let select = "SELECT number, payload FROM public.queue ORDER BY number LIMIT 100 FOR UPDATE";
    loop {
        let mut tx = pool.begin().await?;
        let rows: Vec<(i64, Vec<u8>)> = sqlx::query_as(select).fetch_all(&mut *tx).await?;
        if rows.is_empty() {
            tx.commit().await?;
            tokio::time::sleep(IDLE_TIME).await;
            continue;
        }
        let mut deliveries = Vec::new();
        for (_, payload) in &rows {
            let record = FutureRecord::<(), _>::to(&target.name).payload(payload);
            deliveries.push(producer.send_result(record).map_err(|(error, _)| error)?);
        }
        for delivery in try_join_all(deliveries).await? {
            delivery.map_err(|(error, _)| error)?;
        }
        let numbers = Vec::from_iter(rows.iter().map(|(number, _)| *number));
        sqlx::query("DELETE FROM public.queue WHERE number = ANY($1)")
            .bind(numbers)
            .execute(&mut *tx)
            .await?;
        tx.commit().await?;
    }
}

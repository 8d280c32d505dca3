//! A service as users write it: `Service::builder`, a typed handler, and the default settings.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context, Result, bail, ensure};
use einmal::worker::Lanes;
use einmal::{DedupStore, InboxMode, MemoryStore, Policy};
use einmal_app::{IntoHandler, Json, Kafka, Service, State, handler, store};
use einmal_postgres::PostgresTx;

use crate::counters::Counters;
use crate::payment::{Calls, Payment, distinct_ids};
use crate::run::{Run, Usage};
use crate::subject::{Order, Program, Subject, Work};
use crate::{BOOK, BOOK_MANY, CALL_TIME, SCOPE};

/// The share of IDs that the default inbox must write once. A stall gives a few messages ordinary claims by design.
const MIN_SINGLE_WRITE_PERCENT: u64 = 98;

type Log = State<Arc<Calls>>;

async fn nothing(Json(payment): Json<Payment>, State(calls): Log) {
    calls.record(&payment);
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

pub(crate) async fn run(run: &Run, subject: Subject) -> Result<Usage> {
    use Program::{ClaimFirst, Fjall, Memory, Postgres, Sled};
    let calls = Arc::new(Calls::new(subject.keys.map_or(run.messages, u64::from)));
    macro_rules! serve {
        ($store:expr, $handler:ident) => {
            Box::pin(serve(run, subject, $store, handler($handler).with_state(Arc::clone(&calls)))).await?
        };
    }
    let postgres = || Box::pin(store::postgres(&run.database));
    let usage = match (subject.program, subject.work) {
        (Memory, Work::Nothing) => serve!(MemoryStore::default(), nothing),
        (Sled, Work::Nothing) => serve!(store::sled(&run.dir).await?, nothing),
        (Fjall, Work::Nothing) => serve!(store::fjall(&run.dir).await?, nothing),
        (Postgres | ClaimFirst, Work::Waiting) => serve!(postgres().await?, wait_and_book),
        (Postgres | ClaimFirst, Work::Single | Work::Deferred | Work::Shared) => {
            serve!(postgres().await?, book)
        }
        (Postgres | ClaimFirst, Work::Batch) => serve!(postgres().await?, book_many),
        _ => bail!("PostgreSQL needs a handler that writes, and the other stores need `nothing`"),
    };
    calls.check(run.messages).map(|()| usage)
}

async fn serve<S: DedupStore + Clone>(
    run: &Run,
    Subject { program, work, order, .. }: Subject,
    store: S,
    handler: impl IntoHandler<S>,
) -> Result<Usage> {
    let (counters, group) = (Counters::install()?, format!("group-{:016x}", rand::random::<u64>()));
    let consumer = Kafka::new(&run.brokers).subscribe(&run.topic, &group).scope(SCOPE).id_at("/id");
    let consumer = match order {
        Order::Topic => bail!("Einmal has no order across partitions"),
        Order::Partition => consumer,
        Order::Key => consumer.order_by_key(),
        Order::None => consumer.lanes(Lanes::None),
    };
    let consumer = match work {
        Work::Deferred => consumer.inbox_mode(InboxMode::DeferredFsync),
        Work::Shared => consumer.policy(Policy::builder().shared_tx(work.size()).build()?),
        _ => consumer,
    };
    let consumer =
        if program == Program::ClaimFirst { consumer.inbox_mode(InboxMode::ClaimFirst) } else { consumer };
    let mut usage = None;
    let progress = || (counters.received.load(Relaxed) > 0, counters.settled.load(Relaxed));
    let measure = async { usage = Some(run.measure(progress).await) };
    Service::builder(store).consume(consumer, handler).run_until(measure).await?;
    let usage = usage.context("the service stopped early")??;
    let (ids, single_writes) = (distinct_ids(run.messages), counters.single_writes.load(Relaxed));
    ensure!(
        program != Program::Postgres || 100 * single_writes >= MIN_SINGLE_WRITE_PERCENT * ids,
        "it fell back to ordinary claims: only {single_writes} of {ids} IDs took a single write"
    );
    Ok(usage)
}

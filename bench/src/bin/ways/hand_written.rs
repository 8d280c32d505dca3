//! What the hand-written programs share: an inbox, a concurrent consumer, and a queue in a table.

use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures_util::{Stream, StreamExt, TryStreamExt};
use sqlx::{PgConnection, PgPool};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use crate::input::Payment;
use crate::{CONCURRENCY, effects};

pub(crate) const TABLES: &str = "DROP TABLE IF EXISTS public.seen, public.queue;
    CREATE TABLE public.seen (id text PRIMARY KEY, response text);
    CREATE TABLE public.queue (number bigserial PRIMARY KEY, share int8, payload bytea);
    CREATE INDEX ON public.queue (share, number)";
/// How long a worker waits when it finds its queue empty.
pub(crate) const IDLE_TIME: Duration = Duration::from_millis(20);

/// A database that books each payment once, because it stores the ID in the same transaction.
pub(crate) trait Inbox: Clone + Send + Sync + 'static {
    fn book_once(&self, payment: &Payment) -> impl Future<Output = Result<()>> + Send;
}

impl Inbox for PgPool {
    async fn book_once(&self, payment: &Payment) -> Result<()> {
        let mut tx = self.begin().await?;
        if insert_id(&mut tx, &payment.id).await? {
            effects::book(&mut tx, payment.number).await?;
        }
        Ok(tx.commit().await?)
    }
}

/// Returns whether the ID is new.
pub(crate) async fn insert_id(tx: &mut PgConnection, id: &str) -> Result<bool> {
    let insert = sqlx::query("INSERT INTO public.seen (id) VALUES ($1) ON CONFLICT DO NOTHING");
    Ok(insert.bind(id).execute(tx).await?.rows_affected() == 1)
}

type Request = (Payment, oneshot::Sender<Result<()>>);

/// Books `messages` on `tasks` tasks, and acknowledges them in the order of their arrival. The messages of a key go to
/// one task. Only the broker limits how many are in flight.
pub(crate) async fn consume<M>(
    inbox: &impl Inbox,
    tasks: u32,
    messages: impl Stream<Item = Result<M>>,
    parse: impl Fn(&M) -> Result<Payment>,
    ack: impl AsyncFn(M) -> Result<()>,
) -> Result<()> {
    let senders = Vec::from_iter((0..tasks).map(|_| spawn_booking_task(inbox.clone())));
    let submit = |message: Result<M>| {
        let message = message?;
        let (payment, (done, result)) = (parse(&message)?, oneshot::channel());
        let sender = senders.get((payment.account % tasks) as usize).context("a key has no task")?;
        sender.send((payment, done))?;
        anyhow::Ok(async move {
            result.await??;
            anyhow::Ok(message)
        })
    };
    let mut booked = pin!(messages.map(submit).try_buffered(usize::MAX));
    while let Some(message) = booked.try_next().await? {
        ack(message).await?;
    }
    bail!("the broker ended the subscription")
}

fn spawn_booking_task(inbox: impl Inbox) -> mpsc::UnboundedSender<Request> {
    let (sender, mut requests) = mpsc::unbounded_channel::<Request>();
    tokio::spawn(async move {
        while let Some((payment, done)) = requests.recv().await {
            done.send(inbox.book_once(&payment).await).ok();
        }
    });
    sender
}

/// Adds a payload to the queue unless its ID is known, in one statement. The messages of a key are in one share.
pub(crate) async fn enqueue(pool: &PgPool, payment: &Payment, payload: &[u8]) -> Result<()> {
    let sql = "WITH fresh AS (INSERT INTO public.seen (id) VALUES ($1) ON CONFLICT DO NOTHING RETURNING id)
        INSERT INTO public.queue (share, payload) SELECT $2, $3 FROM fresh";
    let share = i64::from(payment.account % CONCURRENCY);
    sqlx::query(sql).bind(&payment.id).bind(share).bind(payload).execute(pool).await?;
    Ok(())
}

/// Books the queue's payments, with one task for each share.
pub(crate) async fn work_off_queue(pool: &PgPool) -> Result<()> {
    run_tasks((0..CONCURRENCY).map(|share| work_off_share(pool.clone(), share.into()))).await
}

async fn work_off_share(pool: PgPool, share: i64) -> Result<()> {
    let take = "DELETE FROM public.queue WHERE number =
        (SELECT number FROM public.queue WHERE share = $1 ORDER BY number LIMIT 1 FOR UPDATE) RETURNING payload";
    loop {
        let mut tx = pool.begin().await?;
        let payload: Option<Vec<u8>> = sqlx::query_scalar(take).bind(share).fetch_optional(&mut *tx).await?;
        if let Some(payload) = &payload {
            let number = Payment::parse(payload)?.number;
            effects::book(&mut tx, number).await?;
        }
        tx.commit().await?;
        if payload.is_none() {
            tokio::time::sleep(IDLE_TIME).await;
        }
    }
}

/// Runs each of the loops on its own task, until one fails.
pub(crate) async fn run_tasks(
    loops: impl Iterator<Item = impl Future<Output = Result<()>> + Send + 'static>,
) -> Result<()> {
    let mut tasks = JoinSet::from_iter(loops);
    tasks.join_next().await.context("no task was started")??
}

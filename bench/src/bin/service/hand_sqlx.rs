//! The hand-written inbox of [`hand_written`](crate::hand_written) on sqlx, for PostgreSQL and MySQL. All loops share
//! one pool with the default settings.

use std::collections::HashSet;

use anyhow::{Result, bail};
use rdkafka::message::OwnedMessage;
use sqlx::{MySqlPool, PgPool};

use crate::consumer::{self, Lane, parse};
use crate::hand_written::{INSERT_ID, INSERT_IDS};
use crate::payment::Payment;
use crate::run::{Run, Usage};
use crate::subject::{Subject, Work};
use crate::{BOOK, BOOK_IN_MYSQL, BOOK_MANY, CALL_TIME};

pub(crate) async fn run(run: &Run, subject: Subject) -> Result<Usage> {
    if subject.work == Work::Step {
        let pool = run.mysql_pool().await?;
        return consumer::run(run, subject, async || Ok(pool.clone())).await;
    }
    let pool = PgPool::connect(&run.database).await?;
    consumer::run(run, subject, async || Ok(Postgres { pool: pool.clone(), work: subject.work })).await
}

impl Lane for MySqlPool {
    async fn process(&self, messages: &[OwnedMessage]) -> Result<()> {
        for message in messages {
            let (Payment { id, cents, .. }, mut tx) = (parse(message)?, self.begin().await?);
            let seen = sqlx::query("INSERT IGNORE INTO seen VALUES (?)").bind(&id).execute(&mut *tx).await?;
            if seen.rows_affected() == 1 {
                sqlx::query(BOOK_IN_MYSQL).bind(id).bind(cents).execute(&mut *tx).await?;
            }
            tx.commit().await?;
        }
        Ok(())
    }
}

struct Postgres {
    pool: PgPool,
    work: Work,
}

impl Lane for Postgres {
    async fn process(&self, messages: &[OwnedMessage]) -> Result<()> {
        let payments = messages.iter().map(parse).collect::<Result<Vec<_>>>()?;
        match self.work {
            Work::Waiting | Work::Single => self.commit_each(&payments).await,
            Work::Shared | Work::Batch => self.commit_together(&payments).await,
            work => bail!("this loop does not support {work:?}"),
        }
    }
}

impl Postgres {
    async fn commit_each(&self, payments: &[Payment]) -> Result<()> {
        for Payment { id, cents, .. } in payments {
            let mut tx = self.pool.begin().await?;
            if sqlx::query(INSERT_ID).bind(id).execute(&mut *tx).await?.rows_affected() == 1 {
                if self.work == Work::Waiting {
                    tokio::time::sleep(CALL_TIME).await;
                }
                sqlx::query(BOOK).bind(id).bind(cents).execute(&mut *tx).await?;
            }
            tx.commit().await?;
        }
        Ok(())
    }

    async fn commit_together(&self, payments: &[Payment]) -> Result<()> {
        let (mut tx, ids) =
            (self.pool.begin().await?, Vec::from_iter(payments.iter().map(|payment| &*payment.id)));
        let new: Vec<String> = sqlx::query_scalar(INSERT_IDS).bind(ids).fetch_all(&mut *tx).await?;
        let mut new: HashSet<String> = new.into_iter().collect();
        let (ids, amounts): (Vec<_>, Vec<_>) = payments
            .iter()
            .filter(|payment| new.remove(&payment.id))
            .map(|payment| (&*payment.id, payment.cents))
            .unzip();
        if self.work == Work::Shared {
            for (id, cents) in ids.into_iter().zip(amounts) {
                sqlx::query(BOOK).bind(id).bind(cents).execute(&mut *tx).await?;
            }
        } else {
            sqlx::query(BOOK_MANY).bind(ids).bind(amounts).execute(&mut *tx).await?;
        }
        Ok(tx.commit().await?)
    }
}

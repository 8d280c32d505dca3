//! A typical hand-written inbox on tokio-postgres, with a connection per loop and a table of processed IDs.
//!
//! Unlike Einmal, it has no leases, fingerprints, results or attempt counts, and its IDs never expire.

use std::collections::HashSet;

use anyhow::{Result, bail};
use einmal_postgres::tokio_postgres::{Client, Statement};
use rdkafka::message::OwnedMessage;

use crate::consumer::{self, Lane, parse};
use crate::payment::Payment;
use crate::run::{Run, Usage};
use crate::subject::{Subject, Work};
use crate::{BOOK, BOOK_MANY, CALL_TIME};

pub(crate) const INSERT_ID: &str = "INSERT INTO public.seen VALUES ($1) ON CONFLICT DO NOTHING";
pub(crate) const INSERT_IDS: &str =
    "INSERT INTO public.seen SELECT unnest($1::text[]) ON CONFLICT DO NOTHING RETURNING id";

pub(crate) async fn run(run: &Run, subject: Subject) -> Result<Usage> {
    consumer::run(run, subject, async || HandWritten::connect(&run.database, subject.work).await).await
}

struct HandWritten {
    client: Client,
    work: Work,
    insert_id: Statement,
    insert_ids: Statement,
    book: Statement,
    book_many: Statement,
}

impl Lane for HandWritten {
    async fn process(&self, messages: &[OwnedMessage]) -> Result<()> {
        let payments = messages.iter().map(parse).collect::<Result<Vec<_>>>()?;
        match self.work {
            Work::Waiting | Work::Single => self.commit_each(&payments).await,
            Work::Shared | Work::Batch => self.commit_together(&payments).await,
            work => bail!("this loop does not support {work:?}"),
        }
    }
}

impl HandWritten {
    async fn connect(database: &str, work: Work) -> Result<Self> {
        let client = einmal_bench::postgres::client(database).await?;
        Ok(Self {
            insert_id: client.prepare(INSERT_ID).await?,
            insert_ids: client.prepare(INSERT_IDS).await?,
            book: client.prepare(BOOK).await?,
            book_many: client.prepare(BOOK_MANY).await?,
            client,
            work,
        })
    }

    async fn commit_each(&self, payments: &[Payment]) -> Result<()> {
        let client = &self.client;
        for Payment { id, cents, .. } in payments {
            client.batch_execute("BEGIN").await?;
            if client.execute(&self.insert_id, &[&id]).await? == 1 {
                if self.work == Work::Waiting {
                    tokio::time::sleep(CALL_TIME).await;
                }
                client.execute(&self.book, &[id, cents]).await?;
            }
            client.batch_execute("COMMIT").await?;
        }
        Ok(())
    }

    async fn commit_together(&self, payments: &[Payment]) -> Result<()> {
        let (client, ids) = (&self.client, Vec::from_iter(payments.iter().map(|payment| &*payment.id)));
        client.batch_execute("BEGIN").await?;
        let rows = client.query(&self.insert_ids, &[&ids]).await?;
        let mut new: HashSet<&str> = rows.iter().map(|row| row.get(0)).collect();
        let (ids, amounts): (Vec<_>, Vec<_>) = ids
            .into_iter()
            .zip(payments.iter().map(|payment| payment.cents))
            .filter(|(id, _)| new.remove(id))
            .unzip();
        if self.work == Work::Shared {
            for (id, cents) in ids.iter().zip(&amounts) {
                client.execute(&self.book, &[id, cents]).await?;
            }
        } else {
            client.execute(&self.book_many, &[&ids, &amounts]).await?;
        }
        Ok(client.batch_execute("COMMIT").await?)
    }
}

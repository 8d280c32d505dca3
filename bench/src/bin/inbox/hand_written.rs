//! A typical hand-written inbox, with prepared statements and a table of processed IDs.
//!
//! Unlike Einmal, it has no leases, fingerprints, results or attempt counts, and its IDs never expire.

use std::collections::HashSet;

use anyhow::Result;
use einmal_postgres::tokio_postgres::{Client, Statement};
use rdkafka::Message;
use rdkafka::message::OwnedMessage;

use crate::cell::Row;
use crate::consumer::{self, Lane, begin, id};
use crate::run::{Run, Usage};
use crate::{BOOK, BOOK_MANY};

const INSERT_ID: &str = "INSERT INTO public.seen VALUES ($1) ON CONFLICT DO NOTHING";
const INSERT_IDS: &str =
    "INSERT INTO public.seen SELECT unnest($1::text[]) ON CONFLICT DO NOTHING RETURNING id";
/// Waits for the disk. Locking a row writes WAL, without which a commit would not wait.
const FLUSH: &str = "SELECT FROM public.seen WHERE id = $1 FOR UPDATE";

pub(crate) async fn run(run: &Run<'_>, row: Row) -> Result<Usage> {
    let mut config = run.consumer_config();
    config.set("auto.commit.interval.ms", "100");
    consumer::run::<HandWritten>(run, row, config).await
}

struct HandWritten {
    client: Client,
    row: Row,
    insert_id: Statement,
    insert_ids: Statement,
    flush: Statement,
    book: Statement,
    book_many: Statement,
}

impl Lane for HandWritten {
    async fn prepare(client: Client, row: Row) -> Result<Self> {
        Ok(Self {
            insert_id: client.prepare(INSERT_ID).await?,
            insert_ids: client.prepare(INSERT_IDS).await?,
            flush: client.prepare(FLUSH).await?,
            book: client.prepare(BOOK).await?,
            book_many: client.prepare(BOOK_MANY).await?,
            client,
            row,
        })
    }

    async fn process(&self, messages: &[OwnedMessage]) -> Result<()> {
        match self.row {
            Row::Single | Row::Deferred => self.commit_each(messages).await,
            Row::Shared | Row::Batch => self.commit_together(messages).await,
        }
    }
}

impl HandWritten {
    async fn commit_each(&self, messages: &[OwnedMessage]) -> Result<()> {
        let (client, defers) = (&self.client, self.row == Row::Deferred);
        for message in messages {
            let id = id(message)?;
            client.batch_execute(begin(defers)).await?;
            if client.execute(&self.insert_id, &[&id]).await? == 1 {
                client.execute(&self.book, &[&id, &message.payload()]).await?;
            }
            client.batch_execute("COMMIT").await?;
        }
        if defers && let Some(last) = messages.last() {
            client.execute(&self.flush, &[&id(last)?]).await?;
        }
        Ok(())
    }

    async fn commit_together(&self, messages: &[OwnedMessage]) -> Result<()> {
        let (client, ids) = (&self.client, messages.iter().map(id).collect::<Result<Vec<_>>>()?);
        client.batch_execute("BEGIN").await?;
        let rows = client.query(&self.insert_ids, &[&ids]).await?;
        let mut new: HashSet<&str> = rows.iter().map(|row| row.get(0)).collect();
        let (ids, payloads): (Vec<_>, Vec<_>) = ids
            .into_iter()
            .zip(messages.iter().map(Message::payload))
            .filter(|(id, _)| new.remove(id))
            .unzip();
        if self.row == Row::Shared {
            for (id, payload) in ids.iter().zip(&payloads) {
                client.execute(&self.book, &[id, payload]).await?;
            }
        } else {
            client.execute(&self.book_many, &[&ids, &payloads]).await?;
        }
        Ok(client.batch_execute("COMMIT").await?)
    }
}

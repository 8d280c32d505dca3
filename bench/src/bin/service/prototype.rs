//! The reference: a minimal inbox whose only write is the outcome's row, and whose claim is that row's lock.
//!
//! It uses Einmal's table, stores fingerprints, and reads the records of duplicates. It has no key count, failure
//! handling, savepoints or crash detection.

use std::collections::HashSet;

use anyhow::{Result, bail};
use einmal_postgres::tokio_postgres::{Client, Statement};
use futures_util::future::try_join;
use rdkafka::Message;
use rdkafka::message::OwnedMessage;
use sha2::{Digest, Sha256};

use crate::consumer::{self, Lane, begin, parse};
use crate::payment::Payment;
use crate::run::{Run, Usage};
use crate::subject::{Subject, Work};
use crate::{BOOK, BOOK_MANY, SCOPE};

const LOOK_UP: &str = "SELECT r.key, r.print, r.state, r.data FROM unnest($1::bytea[]) k,
    LATERAL (SELECT * FROM einmal.records WHERE key = k LIMIT 1) r";
const INSERT: &str = "INSERT INTO einmal.records (generation, fence, first_at, expires_at, look_at, until,
    failures, interruptions, crashes, attempts, state, flags, key, print)";
/// The values of a record that is completed at the time `$3` and expires a day later.
const COMPLETED: &str = "$3::int8, $3, $3, $3 + 86400000000, $3 + 86400000000, $3, 0, 0, 0, 1, 4, 0";
const KEY_VERSION: u8 = 1;

pub(crate) async fn run(run: &Run, subject: Subject) -> Result<Usage> {
    let mut config = run.consumer_config();
    // The targets refer to a prototype with librdkafka's defaults for these settings.
    config.remove("check.crcs").remove("queued.min.messages").remove("queued.max.messages.kbytes");
    consumer::run::<Prototype>(run, subject, config).await
}

struct Prototype {
    client: Client,
    work: Work,
    look_up: Statement,
    insert: Statement,
    insert_many: Statement,
    book: Statement,
    book_many: Statement,
}

struct Record {
    key: Vec<u8>,
    fingerprint: Vec<u8>,
    id: String,
    cents: i64,
}

impl Lane for Prototype {
    async fn prepare(client: Client, work: Work) -> Result<Self> {
        let insert = format!("{INSERT} VALUES ({COMPLETED}, $1, $2) ON CONFLICT DO NOTHING");
        let insert_many = format!(
            "{INSERT} SELECT {COMPLETED}, k, p FROM unnest($1::bytea[], $2::bytea[]) AS n(k, p)
            ON CONFLICT DO NOTHING RETURNING key"
        );
        Ok(Self {
            look_up: client.prepare(LOOK_UP).await?,
            insert: client.prepare(&insert).await?,
            insert_many: client.prepare(&insert_many).await?,
            book: client.prepare(BOOK).await?,
            book_many: client.prepare(BOOK_MANY).await?,
            client,
            work,
        })
    }

    async fn process(&self, messages: &[OwnedMessage]) -> Result<()> {
        let now = i64::try_from(std::time::UNIX_EPOCH.elapsed()?.as_micros())?;
        let (mut seen, mut records) = (HashSet::new(), Vec::new());
        for message in messages {
            let Payment { id, cents, .. } = parse(message)?;
            let (scope_len, id_len) = (u8::try_from(SCOPE.len())?, u8::try_from(id.len())?);
            let key = [&[KEY_VERSION, scope_len], SCOPE.as_bytes(), &[id_len], id.as_bytes()].concat();
            let fingerprint = Sha256::digest(message.payload().unwrap_or_default()).to_vec();
            if seen.insert(key.clone()) {
                records.push(Record { key, fingerprint, id, cents });
            }
        }
        let keys: Vec<&[u8]> = records.iter().map(|record| record.key.as_slice()).collect();
        match self.work {
            Work::Single | Work::Deferred => self.commit_each(&records, &keys, now).await,
            Work::Shared | Work::Batch => self.commit_together(&records, &keys, now).await,
            Work::Nothing | Work::Waiting => bail!("the prototype only writes"),
        }
    }
}

impl Prototype {
    /// Looks up all keys, and runs a transaction for each new one. The last commit always waits for the disk.
    async fn commit_each(&self, records: &[Record], keys: &[&[u8]], now: i64) -> Result<()> {
        let client = &self.client;
        let rows = client.query(&self.look_up, &[&keys]).await?;
        let known: HashSet<&[u8]> = rows.iter().map(|row| row.get(0)).collect();
        let new: Vec<_> = records.iter().filter(|record| !known.contains(record.key.as_slice())).collect();
        for (index, Record { key, fingerprint, id, cents }) in new.iter().enumerate() {
            let begin = client.batch_execute(begin(self.work == Work::Deferred && index + 1 < new.len()));
            let ((), inserted) =
                try_join(begin, client.execute(&self.insert, &[key, fingerprint, &now])).await?;
            if inserted == 1 {
                client.execute(&self.book, &[id, cents]).await?;
            }
            client.batch_execute("COMMIT").await?;
        }
        Ok(())
    }

    /// Inserts all records in one transaction, and reads those of the duplicates in the commit's round trip.
    async fn commit_together(&self, records: &[Record], keys: &[&[u8]], now: i64) -> Result<()> {
        let client = &self.client;
        let fingerprints: Vec<&[u8]> = records.iter().map(|record| record.fingerprint.as_slice()).collect();
        let begin = client.batch_execute("BEGIN");
        let ((), rows) =
            try_join(begin, client.query(&self.insert_many, &[&keys, &fingerprints, &now])).await?;
        let new: HashSet<&[u8]> = rows.iter().map(|row| row.get(0)).collect();
        let (mut ids, mut amounts, mut duplicates) = (Vec::new(), Vec::new(), Vec::new());
        for record in records {
            if new.contains(record.key.as_slice()) {
                ids.push(&record.id);
                amounts.push(record.cents);
            } else {
                duplicates.push(record.key.as_slice());
            }
        }
        if self.work == Work::Shared {
            for (id, cents) in ids.iter().zip(&amounts) {
                client.execute(&self.book, &[id, cents]).await?;
            }
        } else {
            client.execute(&self.book_many, &[&ids, &amounts]).await?;
        }
        try_join(client.query(&self.look_up, &[&duplicates]), client.batch_execute("COMMIT")).await?;
        Ok(())
    }
}

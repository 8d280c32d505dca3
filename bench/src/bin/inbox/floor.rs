//! The least that a loop does which commits a claim before its handler starts, and an outcome with its effect.
//!
//! It writes the store's own table, whose format is fixed, and finds a record again by its place. It checks no owner, and reads no
//! repeat's outcome. Claims go a hundred at once and wait for no sync. All that needs no answer is pipelined. It is not correct with
//! a second worker or after a crash.

use std::collections::HashMap;

use anyhow::Result;
use einmal_postgres::tokio_postgres::Client;
use futures_util::future::try_join;
use tokio::sync::mpsc;

use crate::by_hand::Record;
use crate::{BATCH, BOOK, BOOK_MANY, Kind, SHARED};

const CLAIM: &str = "INSERT INTO einmal.records SELECT
        at, at, at, at + 86400000000, at + 86400000000, at, NULL, 0, 0, 0, 0, 0, 0, NULL, unnest($1::bytea[]), $2, NULL, $3, NULL
    FROM (SELECT einmal.now(), set_config('synchronous_commit', 'off', true) OFFSET 0) now (at)
    ON CONFLICT DO NOTHING RETURNING key, ctid::text";
const COMPLETE: &str = "UPDATE einmal.records SET state = 4, ended_fence = fence, ended_by = 2, ended_token = token, token = NULL
    WHERE ctid = ANY ($1::text[]::tid[])";
const TOKEN: &[u8] = &[0; 16];
const FINGERPRINT: &[u8] = &[0; 33];

pub(crate) async fn book(
    client: Client,
    mut records: mpsc::UnboundedReceiver<Record>,
    kind: Kind,
    done: impl Fn(&[Record]) -> Result<()>,
) -> Result<()> {
    client.batch_execute("SET enable_seqscan = off; SET plan_cache_mode = force_generic_plan").await?;
    let (claim, complete) = (client.prepare(CLAIM).await?, client.prepare(COMPLETE).await?);
    let (book, book_many) = (client.prepare(BOOK).await?, client.prepare(BOOK_MANY).await?);
    let in_one = match kind {
        Kind::Single => 1,
        Kind::Shared => SHARED,
        Kind::Batch => BATCH,
    };
    let mut batch = Vec::new();
    while records.recv_many(&mut batch, BATCH).await > 0 {
        let ids: Vec<_> = batch.iter().map(|record| record.id.as_bytes()).collect();
        let (rows, ()) = try_join(
            async { client.query(&claim, &[&ids, &TOKEN, &FINGERPRINT]).await },
            client.batch_execute("BEGIN"),
        )
        .await?;
        let mut places: HashMap<&[u8], &str> = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
        let new: Vec<_> =
            batch.iter().filter_map(|record| Some((record, places.remove(record.id.as_bytes())?))).collect();
        for (at, part) in (1..).zip(new.chunks(in_one)) {
            let (records, places): (Vec<_>, Vec<_>) = part.iter().copied().unzip();
            if let Kind::Batch = kind {
                let (ids, payloads): (Vec<_>, Vec<_>) =
                    records.iter().map(|it| (&it.id, &it.payload)).unzip();
                client.execute(&book_many, &[&ids, &payloads]).await?;
            } else {
                for Record { id, payload, .. } in records {
                    let effect = async { client.execute(&book, &[id, payload]).await };
                    match kind {
                        Kind::Shared => try_join(client.batch_execute("SAVEPOINT s"), effect).await?.1,
                        _ => effect.await?,
                    };
                }
            }
            let commit = if at * in_one < new.len() { "COMMIT AND CHAIN" } else { "COMMIT" };
            try_join(async { client.execute(&complete, &[&places]).await }, client.batch_execute(commit))
                .await?;
        }
        if new.is_empty() {
            client.batch_execute("COMMIT").await?;
        }
        done(&batch)?;
        batch.clear();
    }
    Ok(())
}

//! Tests for purging expired records while other calls are running.

use std::time::Duration;

use einmal::claim::{ClaimAnswer, SettleRequest, Transition};
use einmal::{DedupStore, Policy};
use einmal_postgres::PostgresStore;
use futures_util::future::join_all;

use crate::common::{Schema, dedicated, request};

const EXPIRED_RECORDS: usize = 2000;

pub(crate) async fn complete(store: &PostgresStore, ids: impl Iterator<Item = String>) {
    let responses = store.claim_many(ids.map(|id| request(&id)).collect()).await;
    let settle = |response| match response {
        Ok(ClaimAnswer::Acquired(claim)) => {
            SettleRequest { claim, verb: Transition::Complete { result: None }, group: None }
        }
        other => panic!("{other:?}"),
    };
    for response in store.settle_many(responses.into_iter().map(settle).collect()).await {
        response.unwrap();
    }
}

/// Each expired record is deleted by exactly one of the processes. Claims and completions continue meanwhile, and the
/// key count is correct afterwards.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_purges_share_the_work_without_blocking_claims() {
    let Some(schema) = Schema::create().await else { return };
    let stores = join_all((0..4).map(|_| schema.store())).await;
    complete(&stores[0], (0..EXPIRED_RECORDS).map(|n| format!("old {n}"))).await;
    schema.advance(Policy::default().rules().retention + Duration::from_secs(1)).await;

    let purges = stores.iter().cloned().map(|store| {
        tokio::spawn(async move {
            let mut removed = 0;
            loop {
                let purged = store.purge_expired(50).await.unwrap();
                removed += purged.removed;
                if !purged.more {
                    return removed;
                }
            }
        })
    });
    let work = stores.iter().cloned().enumerate().map(|(task, store)| {
        tokio::spawn(async move {
            for round in 0..10 {
                complete(&store, (0..20).map(|n| format!("new {task} {round} {n}"))).await;
            }
        })
    });
    let (purges, work): (Vec<_>, Vec<_>) = (purges.collect(), work.collect());
    join_all(work).await.into_iter().for_each(Result::unwrap);
    let mut removed: u64 = join_all(purges).await.into_iter().map(Result::unwrap).sum();
    // A purge skips the rows that another one has locked, so some may be left.
    removed += stores[0].purge_expired(EXPIRED_RECORDS).await.unwrap().removed;
    assert_eq!(removed, EXPIRED_RECORDS as u64);
    assert_eq!(stores[0].stats().await.unwrap().keys, 4 * 10 * 20);
}

/// A batch that scanned all expired records would take seconds if there were millions. The test has a dedicated
/// server, because deleted rows are read again while another test's transaction can still see them.
#[tokio::test]
async fn purge_reads_little_more_than_it_deletes() {
    let Some((_dir, server)) = dedicated::cluster("purge_reads_little_more_than_it_deletes") else { return };
    server.start(&[]).unwrap();
    let schema = Schema::at(server.address()).await;
    let store = schema.store().await;
    complete(&store, (0..EXPIRED_RECORDS).map(|n| format!("old {n}"))).await;
    schema.advance(Policy::default().rules().retention + Duration::from_secs(120)).await;
    let mut removed = 0;
    while removed < EXPIRED_RECORDS as u64 {
        removed += store.purge_expired(20).await.unwrap().removed;
    }
    // A connection reports its read statistics when it closes.
    drop(store);
    let client = schema.client().await;
    let present = schema.sql("SELECT FROM pg_stat_activity WHERE application_name = '@'");
    while !client.query(&present, &[]).await.unwrap().is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let read = schema.sql("SELECT idx_tup_read FROM pg_stat_user_indexes WHERE schemaname = '@' AND indexrelname = 'records_look_at'");
    let read: i64 = client.query_one(&read, &[]).await.unwrap().get(0);
    assert!(
        (EXPIRED_RECORDS..20 * EXPIRED_RECORDS).contains(&usize::try_from(read).unwrap()),
        "{read} entries for {EXPIRED_RECORDS} records"
    );
}

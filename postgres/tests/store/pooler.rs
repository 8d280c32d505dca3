//! Tests the store behind PgBouncer.

use einmal::claim::{ClaimAnswer, SettleAnswer, Standing};
use einmal::{DedupStoreExt, TransactionalStore, TxAnswer};
use einmal_postgres::PostgresStore;
use futures_util::future::join_all;

use crate::common::ledger::Ledger;
use crate::common::pooler::Pooler;
use crate::common::{Schema, request};

#[tokio::test(flavor = "multi_thread")]
async fn claims_outcomes_and_transactions_work_through_a_pooler() {
    let test = "claims_outcomes_and_transactions_work_through_a_pooler";
    let Some(pooler) = Pooler::start(test, "").await else { return };
    let Some(schema) = Schema::create().await else { return };
    schema.run("CREATE TABLE @.ledger (id text PRIMARY KEY)").await;
    let config = schema.config_at(&pooler.address).pooler(true).store_connections(8).tx_connections(8);
    let store = PostgresStore::connect(config.build().unwrap()).await.unwrap();
    let work = (0..64).map(|n| {
        let (store, schema) = (store.clone(), schema.clone());
        tokio::spawn(async move {
            let id = format!("{}", n / 2);
            let held = match store.claim(request(&id)).await.unwrap() {
                ClaimAnswer::Acquired(held) => held,
                ClaimAnswer::InProgress { .. } | ClaimAnswer::Completed(_) => return 0,
                other => panic!("{other:?}"),
            };
            store.renew(&held).await.unwrap();
            let tx = store.begin(&held).await.unwrap();
            tx.execute(&schema.sql("INSERT INTO @.ledger VALUES ($1)"), &[&id]).await.unwrap();
            let done = TxAnswer::Settled(SettleAnswer::Applied(Standing::Completed));
            assert_eq!(store.commit(tx, &held, None).await.unwrap(), done);
            1
        })
    });
    assert_eq!(join_all(work).await.into_iter().map(Result::unwrap).sum::<i32>(), 32);
    let rows = schema.client().await.query(&schema.sql("SELECT FROM @.ledger"), &[]).await.unwrap();
    assert_eq!(rows.len(), 32);
}

#[tokio::test]
async fn inbox_guarantees_hold_in_both_pooler_modes() {
    let session = "pool_mode = session\ndefault_pool_size = 30\nignore_startup_parameters = options";
    for (settings, is_declared) in [("default_pool_size = 4", true), (session, true), (session, false)] {
        let Some(pooler) = Pooler::start("inbox_guarantees_hold_in_both_pooler_modes", settings).await else {
            return;
        };
        let Some(ledger) = Ledger::create().await else { return };
        let config =
            ledger.schema.config_at(&pooler.address).pooler(is_declared).tx_connections(3).build().unwrap();
        crate::clients::assert_inbox_guarantees(&ledger, PostgresStore::connect(config).await.unwrap()).await;
    }
}

//! Tests for a store that runs for longer than its retention: its default limit, the purge's cursor, and vacuum.

use std::time::Duration;

use einmal::{DedupStore, DedupStoreExt, Policy};
use einmal_postgres::{PostgresStore, check};

use crate::common::{Schema, claim, dedicated, until_row};
use crate::purge::complete;

const SECOND: Duration = Duration::from_secs(1);
const SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1";

fn retention() -> Duration {
    Policy::default().rules().retention
}

async fn purge_all(store: &PostgresStore, limit: usize) -> u64 {
    let mut removed = 0;
    loop {
        let purged = store.purge_expired(limit).await.unwrap();
        removed += purged.removed;
        if !purged.more {
            return removed;
        }
    }
}

/// Advances this process's clock, but not the server's.
async fn skip_minutes(minutes: u32) {
    tokio::time::pause();
    tokio::time::advance(60 * minutes * SECOND).await;
    tokio::time::resume();
}

#[tokio::test]
async fn default_limit_carries_twice_a_thousand_messages_a_second() {
    let Some(schema) = Schema::create().await else { return };
    let keys = 2000 * einmal::Policy::default().rules().retention.as_secs();
    schema.run(&format!("SELECT setval('@.made', {keys})")).await;
    let store = schema.store().await;
    claim(&store, "single").await;
    complete(&store, (0..9).map(|n| n.to_string())).await;
    assert_eq!(store.stats().await.unwrap().keys, keys + 10);
    // This setting has never needed a schema that counts by scope.
    PostgresStore::connect(schema.config().max_keys_per_scope(100_000_000).build().unwrap()).await.unwrap();
}

#[cfg(feature = "sqlx-0_8")]
#[tokio::test]
async fn inbox_from_a_pool_takes_limits() {
    let Some(schema) = Schema::create().await else { return };
    let pool = sqlx::PgPool::connect(schema.address()).await.unwrap();
    let open = |keys| {
        let name = schema.sql("@");
        einmal_postgres::inbox_with(pool.clone(), move |config| config.schema(name).max_keys(keys))
    };
    assert_eq!(open(7).await.unwrap().stats().await.unwrap().keys_left, Some(7));
    assert!(open(0).await.unwrap_err().to_string().contains("max_keys"));
}

#[tokio::test]
async fn purge_returns_to_extended_and_locked_records() {
    let Some(schema) = Schema::create().await else { return };
    let (store, client) = (schema.store().await, schema.client().await);
    for id in ["locked", "soon", "late", "a", "b", "c"] {
        store.complete(&claim(&store, id).await, None).await.unwrap();
    }
    for (id, seconds) in [("soon", 55), ("late", 1800)] {
        schema
            .run(&format!(
                "UPDATE @.records SET expires_at = expires_at + {seconds}000000 WHERE key LIKE '%{id}'"
            ))
            .await;
    }
    let lock = "BEGIN; SELECT FROM @.records WHERE key LIKE '%locked' FOR UPDATE";
    client.batch_execute(&schema.sql(lock)).await.unwrap();
    for (time, removed) in [(retention(), 3), (600 * SECOND, 1), (1200 * SECOND, 1)] {
        schema.advance(time).await;
        assert_eq!(purge_all(&store, 1).await, removed, "after {time:?}");
    }
    client.batch_execute("COMMIT").await.unwrap();
    skip_minutes(10).await;
    assert_eq!((purge_all(&store, 1).await, store.stats().await.unwrap().keys), (1, 0));
}

#[tokio::test]
async fn long_transaction_does_not_make_purges_reread_deleted_rows() {
    let Some(schema) = Schema::create().await else { return };
    let (store, backup) = (schema.store().await, schema.client().await);
    for batch in 0..40 {
        complete(&store, (0..25).map(|n| format!("{batch} {n}"))).await;
    }
    backup.batch_execute(SNAPSHOT).await.unwrap();
    schema.advance(2 * retention()).await;
    assert_eq!(purge_all(&store, 25).await, 1000);
    for _ in 0..10 {
        assert_eq!(purge_all(&store, 25).await, 0);
    }
    backup.batch_execute("COMMIT").await.unwrap();
    // A connection reports its statistics when it closes.
    drop(store);
    until_row(&backup, &schema.sql("SELECT WHERE pg_stat_get_tuples_deleted('@.records'::regclass) = 1000"))
        .await;
    let read =
        schema.select_text("SELECT pg_stat_get_tuples_returned('@.records_look_at'::regclass)::text").await;
    assert!(read.parse::<u32>().unwrap() < 5000, "{read} index entries for 1000 records");
}

#[tokio::test]
async fn lasting_obstacles_to_vacuum_are_named() {
    let Some((_dir, server)) = dedicated::cluster("vacuum") else { return };
    server.start(&[]).unwrap();
    let schema = Schema::at(server.address()).await;
    let (store, backup, client) = (schema.store().await, schema.client().await, schema.client().await);
    let issues_after = async |minutes| {
        skip_minutes(minutes).await;
        store.purge_expired(1).await.unwrap();
        store.local_state().unwrap().health().read().reasons.join("; ")
    };
    backup.batch_execute(SNAPSHOT).await.unwrap();
    let pid: i32 = backup.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    schema.run("INSERT INTO @.counts SELECT int4send(n), 0, 0 FROM generate_series(1, 101000) n; DELETE FROM @.counts").await;
    until_row(&client, &schema.sql("SELECT WHERE pg_stat_get_dead_tuples('@.counts'::regclass) > 100000"))
        .await;
    assert_eq!([issues_after(1).await, issues_after(30).await], ["", ""]);
    let issues = issues_after(30).await;
    assert!(issues.contains(&format!("session with pid {pid} ")), "{issues}");

    schema.run("ALTER TABLE @.counts SET (autovacuum_enabled = off)").await;
    backup.batch_execute("COMMIT").await.unwrap();
    assert_eq!(issues_after(1).await, "");
    assert!(issues_after(60).await.contains("autovacuum is off"));
    let findings = format!("{:?}", check(&schema.config().build().unwrap()).await);
    assert!(findings.contains("autovacuum is off for counts, so"), "{findings}");
}

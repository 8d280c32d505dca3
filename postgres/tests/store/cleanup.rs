//! The statement with which tests remove their schemas.

use std::collections::HashMap;

use einmal_services::postgres::drop_schema_sql;
use tokio_postgres::Client;

use crate::common::{Schema, until_row};

#[tokio::test]
async fn schema_is_dropped_despite_a_deadlock_with_a_reader() {
    let Some(schema) = Schema::create().await else { return };
    let observer = schema.client().await;
    let mut readers = HashMap::new();
    for table in ["meta", "records", "counts"] {
        let reader = schema.client().await;
        // Only the drop looks for the deadlock in time, so the server aborts it and not a reader.
        let sql = format!("SET deadlock_timeout = '1h'; BEGIN; TABLE @.{table}");
        reader.batch_execute(&schema.sql(&sql)).await.unwrap();
        readers.insert(table.to_owned(), reader);
    }

    // The order in which the drop locks the tables depends on the server's catalog, so the test observes it.
    let cause_deadlock = async {
        let first = awaited_table(&schema, &observer, "AccessExclusiveLock").await;
        readers.remove(&first).unwrap().batch_execute("COMMIT").await.unwrap();
        let second = awaited_table(&schema, &observer, "AccessExclusiveLock").await;
        let second_reader = readers.remove(&second).unwrap();
        let last_reader = readers.values().next().unwrap();
        let read_first = schema.sql(&format!("TABLE @.{first}; COMMIT"));
        let release_second = async {
            assert_eq!(awaited_table(&schema, &observer, "AccessShareLock").await, first);
            second_reader.batch_execute("COMMIT").await
        };
        tokio::try_join!(last_reader.batch_execute(&read_first), release_second).unwrap();
    };
    let sql = drop_schema_sql(&schema.sql("@"));
    tokio::join!(schema.run_as_is(&sql), cause_deadlock);
    assert_eq!(schema.select_text("SELECT (to_regnamespace('@') IS NULL)::text").await, "true");
}

/// Waits until a session is blocked on a lock of `mode` on one of the readers' tables, and returns that table.
async fn awaited_table(schema: &Schema, observer: &Client, mode: &str) -> String {
    let sql = schema.sql(&format!(
        "SELECT relname::text FROM pg_locks JOIN pg_class ON pg_class.oid = relation
         WHERE relnamespace = '@'::regnamespace AND relname IN ('meta', 'records', 'counts')
           AND mode = '{mode}' AND NOT granted"
    ));
    until_row(observer, &sql).await;
    observer.query_one(&sql, &[]).await.unwrap().get(0)
}

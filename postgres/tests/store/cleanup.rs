//! The statement with which tests remove their schemas.

use einmal_services::postgres::drop_schema_sql;

use crate::common::{Schema, until_row};

#[tokio::test]
async fn schema_is_dropped_despite_a_deadlock_with_a_reader() {
    let Some(schema) = Schema::create().await else { return };
    let observer = schema.client().await;
    let until_waiting_for = async |table: &str| {
        let sql = format!("SELECT FROM pg_locks WHERE relation = '@.{table}'::regclass AND NOT granted");
        until_row(&observer, &schema.sql(&sql)).await;
    };
    // The drop locks `meta`, `records` and `counts` in this order. The gate stops it at `records`.
    let gate = schema.client().await;
    gate.batch_execute(&schema.sql("BEGIN; TABLE @.records")).await.unwrap();
    // Only the drop looks for the deadlock in time, so the server aborts it and not the reader.
    let reader = schema.client().await;
    reader.batch_execute(&schema.sql("SET deadlock_timeout = '1h'; BEGIN; TABLE @.counts")).await.unwrap();

    let sql = drop_schema_sql(&schema.sql("@"));
    let read = async {
        until_waiting_for("records").await;
        reader.batch_execute(&schema.sql("TABLE @.meta; COMMIT")).await.unwrap();
    };
    let open_gate = async {
        until_waiting_for("meta").await;
        gate.batch_execute("COMMIT").await.unwrap();
    };
    tokio::join!(schema.run_as_is(&sql), read, open_gate);
    assert_eq!(schema.select_text("SELECT (to_regnamespace('@') IS NULL)::text").await, "true");
}

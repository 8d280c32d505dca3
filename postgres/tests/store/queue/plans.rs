//! Tests that the number of rows a queue call reads does not grow with the backlog, whatever the tables held when the
//! call was planned.

use tokio_postgres::Client;

use crate::common::Schema;

// The queue, shard and fencing token arguments for all 16 shards, and for only the last shard, which stays empty.
const ALL_SHARDS: &str = "'q', array(SELECT generate_series(0, 15)), @.queue_fences('q')";
const EMPTY_SHARD: &str = "'q', '{15}', (@.queue_fences('q'))[16:16]";

/// Fills each table with 20,000 rows, none of them in the last shard. The first blocked ordering keys are due.
const FILL: &str = "CREATE TEMPORARY VIEW e AS SELECT
        nextval('@.queue_numbers') AS number, n / 15 * 16 + n % 15 AS ordering, 0 AS at, n % 15 AS shard, n % 2 = 0 AS noted,
        'q' AS queue, ''::bytea AS id, ''::bytea AS body
    FROM generate_series(1, 20000) n;
    INSERT INTO @.queue_aside SELECT number, ordering + 1600000, at, shard, noted, queue, id, body, 0, 0 FROM e;
    INSERT INTO @.queue_waits SELECT ordering, CASE WHEN ordering < 1600010 THEN 0 ELSE 1::int8 << 61 END, shard, queue FROM @.queue_aside
        ON CONFLICT DO NOTHING;
    INSERT INTO @.queue_delayed SELECT number, ordering, 1::int8 << 61, shard, noted, queue, id, body FROM e;
    INSERT INTO @.queue_dead SELECT *, 0, 0, NULL, 'why' FROM e;
    INSERT INTO @.queue_ready SELECT * FROM e;
    SELECT @.queue_recount()";

/// Returns each call with the maximum number of rows that it may read. `queue_move` scans 1,024 entries.
fn calls() -> Vec<(String, i64)> {
    let finish = |delay: &str, reason: &str| {
        format!(
            "SELECT @.queue_finish('q', array_agg((ordering & 15)::int), array_agg(fence), array_agg(ordering), array_agg(number),
                array_agg({delay}::int8), array_agg({reason}::text), array_agg(0::int8), array_agg(0::int8), array_agg(NULL::bytea))
            FROM (SELECT number, ordering, fence FROM @.queue_take({ALL_SHARDS}, '{{}}', 10, 1000) WHERE body IS NOT NULL
                UNION ALL SELECT 0, 0, (@.queue_fences('q'))[1]) t"
        )
    };
    let finish_pooled = |delay: &str| {
        format!(
            "SELECT @.queue_pool_finish('q', orderings, taken, array_fill({delay}::int8, '{{10}}'), '{{}}', taken, taken, '{{}}')
            FROM @.queue_pool_reserve('b', 'q', '{{}}', 10, 1000)"
        )
    };
    let reschedule = |delay: u64| {
        format!("SELECT 1 / @.queue_amend('\\x0100017300016b', 'q', 'job', -2, {delay}, NULL, 0)::int")
    };
    vec![
        ("SELECT FROM @.queue_hold(1, 'a', '{q}', '{3600000000}')".to_owned(), 300),
        ("SELECT FROM @.queue_look(1)".to_owned(), 100),
        (format!("SELECT @.queue_move({ALL_SHARDS}, '{{}}', 10)"), 1500),
        (format!("SELECT FROM @.queue_take({ALL_SHARDS}, '{{}}', 10, 1000)"), 200),
        (
            format!(
                "SELECT @.queue_move({EMPTY_SHARD}, '{{}}', 10), (SELECT count(*) FROM @.queue_take({EMPTY_SHARD}, '{{}}', 10, 1000))"
            ),
            100,
        ),
        (finish("0", "NULL"), 600),
        (finish("NULL", "'why'"), 600),
        (finish("NULL", "NULL"), 600),
        ("SELECT FROM @.queue_list('q', '{1, 7, 0, 0}', 10, 1000)".to_owned(), 100),
        ("SELECT FROM @.queue_list('q', '{2, 1610000, 0, 0}', 10, 1000)".to_owned(), 100),
        ("SELECT FROM @.queue_list('q', '{3, 0, 0, 50000}', 10, 1000)".to_owned(), 100),
        ("SELECT @.queue_unbury('q', '{50000, 50001}', true)".to_owned(), 100),
        ("SELECT FROM @.queue_pool_join(1, 'b', 'q', 3600000000)".to_owned(), 100),
        (
            "SELECT FROM @.queue_accept(ARRAY['\\x0100017300016b'::bytea], '{NULL}', '{NULL}', '{q}', '{job}', '{-2}', '{0}', '{a}', 3600000000, 99, 99)".to_owned(),
            100,
        ),
        (reschedule(1), 100),
        ("SELECT @.queue_pool_move('q', 10)".to_owned(), 100),
        (
            "SELECT FROM @.queue_pool_reserve('b', 'q', '{}', 10, 1000) r, @.queue_pool_read('q', r.orderings, r.taken)".to_owned(),
            200,
        ),
        (finish_pooled("0"), 600),
        (reschedule(3_600_000_000), 100),
        (finish_pooled("NULL"), 600),
        (
            "SELECT FROM sha256(random()::text::bytea) id, @.queue_hand_over('q', ARRAY['\\x010001730020'::bytea || id], '{}', '{}', '{0}',
                ARRAY[id], '{-3}', '{3600000000}', '{a}', '{1}', '{0}', '{}', 3600000000, 99, 99)".to_owned(),
            100,
        ),
        ("SELECT FROM @.queue_order_wake_soonest('q', 0, 10)".to_owned(), 200),
        ("SELECT @.queue_order_move('q', 10)".to_owned(), 200),
        ("SELECT FROM @.queue_order_reserve('b', 'q', '{}', 10, 1000, true)".to_owned(), 200),
        ("SELECT @.queue_order_keys('q', 1610000, 10), @.queue_order_count('q', 10)".to_owned(), 100),
    ]
}

/// Returns the number of table and index rows that the current transaction has read.
async fn rows_read(schema: &Schema, client: &Client) -> i64 {
    let sql = "SELECT sum(pg_stat_get_xact_tuples_returned(oid))::int8 FROM pg_class
        WHERE relnamespace = '@'::regnamespace AND relname LIKE 'queue%'";
    client.query_one(&schema.sql(sql), &[]).await.unwrap().get(0)
}

#[tokio::test]
async fn queue_calls_use_indexes_on_full_and_empty_shards() {
    for (before, after) in [("", ""), ("ANALYZE", ""), ("", "ANALYZE")] {
        let Some(schema) = Schema::create().await else { return };
        let client = schema.client().await;
        let run = async |sql: &str| client.batch_execute(&schema.sql(sql)).await.unwrap();
        let analyze = async |command: &str| {
            if !command.is_empty() {
                run("ANALYZE @.queue_ready, @.queue_delayed, @.queue_aside, @.queue_waits, @.queue_dead")
                    .await;
            }
        };
        analyze(before).await;
        // Plan each statement while the tables are almost empty.
        run("SELECT @.queue_attach('{q,q,q}', '{a,b,c}', '{1,2,3}', '{0,0,1}', '{a,b,c}', '{1,1,1}', '{}', '{}', '{}', '{}', '{t}')").await;
        for (call, _) in calls() {
            run(&call).await;
            run(&format!("SELECT @.queue_move({ALL_SHARDS}, '{{}}', 10)")).await;
        }
        run(FILL).await;
        analyze(after).await;
        run("BEGIN").await;
        for (call, max) in calls() {
            let so_far = rows_read(&schema, &client).await;
            run(&call).await;
            let rows = rows_read(&schema, &client).await - so_far;
            assert!(rows <= max, "{rows} rows after {before:?} and {after:?}: {call}");
        }
        run("ROLLBACK").await;
    }
}

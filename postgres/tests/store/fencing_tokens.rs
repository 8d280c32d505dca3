//! Tests that a key's fencing tokens always increase, even across deleted records and lock waits.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use einmal::claim::ClaimAnswer;
use einmal::{DedupStore, DedupStoreExt};
use einmal_postgres::PostgresStore;
use futures_util::future::join_all;

use crate::common::{Schema, request};

/// A few keys are claimed and deleted at random, through every claim path. A trigger delays some of the inserts.
#[tokio::test(flavor = "multi_thread")]
async fn fencing_tokens_of_a_key_increase_under_concurrent_claims_and_deletes() {
    let Some(schema) = Schema::create().await else { return };
    schema.store().await;
    schema
        .run(
            "CREATE FUNCTION @.stall() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                 IF random() < 0.2 THEN PERFORM pg_sleep(random() * 0.06); END IF;
                 RETURN new;
             END $$;
             CREATE TRIGGER stall BEFORE INSERT ON @.records FOR EACH ROW EXECUTE FUNCTION @.stall()",
        )
        .await;
    let last: Arc<Mutex<HashMap<String, u64>>> = Arc::default();
    // The key limit selects the claim path: the fast path with ample capacity, and the SQL function with less.
    let tasks = [100_000_000, 400_000, 5000].into_iter().cycle().take(12).map(|max_keys| {
        let (config, last) = (schema.config().max_keys(max_keys).build().unwrap(), Arc::clone(&last));
        tokio::spawn(async move {
            let store = PostgresStore::connect(config).await.unwrap();
            for _ in 0..60 {
                let (first, count) = (rand::random_range(0..4), rand::random_range(1..4));
                let requests = (first..first + count).map(|id| request(&format!("{}", id % 4))).collect();
                let responses = store.claim_many(requests).await;
                let mut held = Vec::new();
                for response in responses {
                    let ClaimAnswer::Acquired(claim) = response.unwrap() else { continue };
                    let fence = claim.fence.get();
                    let before = last.lock().unwrap().insert(claim.key.to_string(), fence);
                    assert!(before.is_none_or(|before| before < fence), "{fence} after {before:?}");
                    held.push(claim);
                }
                for claim in held {
                    store.complete(&claim, None).await.unwrap();
                    store.forget(&claim.key).await.unwrap();
                }
            }
        })
    });
    join_all(tasks).await.into_iter().for_each(Result::unwrap);
}

/// If the clock once ran ahead, only the store knows the last fencing token of a deleted record. A claim that races
/// with the delete must get a higher token, on every claim path.
#[tokio::test(flavor = "multi_thread")]
async fn claim_that_waits_for_a_delete_gets_a_higher_fencing_token() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    assert!(matches!(store.claim(request("m")).await.unwrap(), ClaimAnswer::Acquired(_)));
    schema
        .run("CREATE TABLE @.copy AS SELECT * FROM @.records; UPDATE @.copy SET expires_at = 0, until = 0")
        .await;
    let other = schema.client().await;
    // Cover ample, reduced and almost no capacity, and a batch with one other key. `present` is whether the old
    // record is committed before the claim starts.
    for (max_keys, others) in [(100_000_000, 0), (400_000, 0), (5000, 0), (100_000_000, 1)] {
        for present in [false, true] {
            let store =
                PostgresStore::connect(schema.config().max_keys(max_keys).build().unwrap()).await.unwrap();
            schema.run("DELETE FROM @.records; UPDATE @.copy SET fence = fence + 1000000000000").await;
            let insert = "INSERT INTO @.records SELECT * FROM @.copy; ";
            let (before, within) = if present { (insert, "") } else { ("", insert) };
            schema.run(before).await;
            let held = schema.sql(&format!("BEGIN; {within}SELECT FROM @.records FOR UPDATE"));
            other.batch_execute(&held).await.unwrap();
            let claim = tokio::spawn(async move {
                loop {
                    let others = (0..others).map(|n| request(&format!("n{n}")));
                    let requests = std::iter::once(request("m")).chain(others).collect();
                    match store.claim_many(requests).await.swap_remove(0).unwrap() {
                        ClaimAnswer::Acquired(claim) => break claim,
                        // The claim timed out on the lock.
                        ClaimAnswer::InProgress { .. } => {}
                        response => panic!("{response:?}"),
                    }
                }
            });
            let waits =
                "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
            while other.query(waits, &[]).await.unwrap().is_empty() {}
            other.batch_execute(&schema.sql("SELECT @.forget(t.key) FROM @.copy t; COMMIT")).await.unwrap();
            let gone =
                other.query_one(&schema.sql("SELECT fence FROM @.copy"), &[]).await.unwrap().get::<_, i64>(0);
            let fence = claim.await.unwrap().fence.get();
            assert!(
                fence > u64::try_from(gone).unwrap(),
                "{max_keys} {others} {present}: {fence} after {gone}"
            );
        }
    }
}

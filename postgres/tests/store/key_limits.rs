//! Tests for `max_keys` and `max_keys_per_scope`, and for how keys are counted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use einmal::claim::ClaimAnswer;
use einmal::{DedupStore, DedupStoreExt, StoreErrorKind};
use einmal_postgres::{PostgresStore, migrate};
use futures_util::future::join_all;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::common::{Schema, connect_error, request};

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_claims_never_exceed_max_keys() {
    let Some(schema) = Schema::create().await else { return };
    let config = schema.config().max_keys(10).store_connections(8).build().unwrap();
    let store = PostgresStore::connect(config).await.unwrap();
    let claim = |n: usize| {
        let store = store.clone();
        async move {
            loop {
                // `InProgress` means that the claim timed out on a lock, so it is retried.
                match store.claim(request(&n.to_string())).await {
                    Ok(ClaimAnswer::InProgress { retry_after }) => tokio::time::sleep(retry_after).await,
                    Ok(response) => break matches!(response, ClaimAnswer::Acquired(_)),
                    Err(error) => {
                        assert_eq!(error.kind(), StoreErrorKind::Full, "{error}");
                        break false;
                    }
                }
            }
        }
    };
    let claims = join_all((0..40).map(|n| tokio::spawn(claim(n)))).await;
    assert_eq!(claims.into_iter().filter(|claim| *claim.as_ref().unwrap()).count(), 10);
    assert_eq!(store.stats().await.unwrap().keys, 10);
}

/// Near the limit, each batch waits until the previous one is counted, so that together they cannot exceed it.
#[tokio::test]
async fn batches_near_the_key_limit_are_serialized() {
    let Some(schema) = Schema::create().await else { return };
    let (one, other) = (schema.client().await, schema.client().await);
    let reserve = schema.sql("SELECT @.rooms(ARRAY[''::bytea], 1000, 12000, 12000)");
    one.batch_execute(&format!("BEGIN; {reserve}")).await.unwrap();
    let response = other.batch_execute(&format!("SET statement_timeout = 100; {reserve}")).await;
    one.batch_execute("COMMIT").await.unwrap();
    assert_eq!(response.unwrap_err().code(), Some(&SqlState::QUERY_CANCELED));
}

/// At a higher isolation level, the count would use a snapshot from before it waited for concurrent writers.
#[tokio::test]
async fn recount_requires_read_committed() {
    let Some(schema) = Schema::create().await else { return };
    let count = schema.sql("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT @.recount(false)");
    let error = schema.client().await.batch_execute(&count).await.unwrap_err();
    assert!(error.as_db_error().unwrap().message().contains("READ COMMITTED"), "{error:?}");
}

/// Far from its limits, a store does not count its keys at each claim. It must still notice when a limit is reached.
#[tokio::test]
async fn key_limit_reached_by_other_processes_is_enforced() {
    let Some(schema) = Schema::create().await else { return };
    let per_scope = schema.config().max_keys_per_scope(20_000).build().unwrap();
    let uncounted = connect_error(per_scope.clone()).await;
    assert!(uncounted.contains("max_keys_per_scope") && uncounted.contains("recount(true)"), "{uncounted}");
    migrate(&per_scope).await.unwrap();
    let stores = [schema.store().await, PostgresStore::connect(per_scope).await.unwrap()];
    for (n, store) in stores.iter().enumerate() {
        assert!(matches!(
            store.claim(request(&format!("first {n}"))).await.unwrap(),
            ClaimAnswer::Acquired(_)
        ));
    }
    schema.run("INSERT INTO @.counts VALUES ('scope', 99, 20000)").await;
    let error = stores[1].claim(request("of the scope")).await.unwrap_err();
    assert!(error.to_string().contains("max_keys_per_scope"), "{error}");
    schema.run("INSERT INTO @.counts VALUES ('', 99, 2000000000)").await;
    let new = async |n: u32| stores[0].claim(request(&n.to_string())).await;
    let mut n = 0;
    while new(n).await.is_ok() {
        n += 1;
    }
    // Later claims are refused too.
    for n in n + 1..n + 4 {
        assert_eq!(new(n).await.unwrap_err().kind(), StoreErrorKind::Full);
    }
}

/// Counting per scope starts when a per-scope limit is first configured.
#[tokio::test(flavor = "multi_thread")]
async fn enabling_scope_counts_during_claims_counts_each_key_once() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    let done = Arc::new(AtomicBool::new(false));
    let claims = (0..8).map(|caller| {
        let (store, done) = (store.clone(), Arc::clone(&done));
        tokio::spawn(async move {
            let mut acquired = 0_u64;
            for n in 0.. {
                // Alternate between single claims and batches.
                let requests = (0..1 + n % 2).map(|part| request(&format!("{caller} {n} {part}"))).collect();
                for response in store.claim_many(requests).await {
                    match response {
                        Ok(ClaimAnswer::Acquired(_)) => acquired += 1,
                        // The claim timed out while it waited for the recount.
                        Ok(ClaimAnswer::InProgress { .. }) => {}
                        other => panic!("{other:?}"),
                    }
                }
                if done.load(Ordering::Relaxed) {
                    break;
                }
            }
            acquired
        })
    });
    let claims: Vec<_> = claims.collect();
    let until_more_keys = async || {
        let now = store.stats().await.unwrap().keys;
        while store.stats().await.unwrap().keys < now + 200 {}
    };
    until_more_keys().await;
    migrate(&schema.config().max_keys_per_scope(1000).build().unwrap()).await.unwrap();
    until_more_keys().await;
    done.store(true, Ordering::Relaxed);
    let acquired: u64 = join_all(claims).await.into_iter().map(Result::unwrap).sum();
    let sum = schema.sql("SELECT sum(keys)::int8 FROM @.counts WHERE scope = 'scope'");
    let in_scope: i64 = schema.client().await.query_one(&sum, &[]).await.unwrap().get(0);
    assert_eq!((store.stats().await.unwrap().keys, in_scope), (acquired, i64::try_from(acquired).unwrap()));
}

/// Connections are spread over 64 count rows. A slow commit must not block another connection that maps to the same
/// row.
#[tokio::test]
async fn open_transaction_does_not_block_the_counts_of_other_connections() {
    let Some(schema) = Schema::create().await else { return };
    let group = async |client: &Client| {
        client.query_one("SELECT pg_backend_pid() % 64", &[]).await.unwrap().get::<_, i32>(0)
    };
    let (open, mut other) = (schema.client().await, schema.client().await);
    while group(&open).await != group(&other).await {
        other = schema.client().await;
    }
    let count = schema.sql("SELECT @.count(ARRAY['scope'::bytea], ARRAY[1::bigint])");
    open.batch_execute(&format!("BEGIN; {count}")).await.unwrap();
    let counted = other.batch_execute(&format!("SET lock_timeout = 50; {count}")).await;
    open.batch_execute("COMMIT").await.unwrap();
    counted.unwrap();
    let sum = schema.sql("SELECT sum(keys)::int8 FROM @.counts WHERE scope = ''");
    assert_eq!(other.query_one(&sum, &[]).await.unwrap().get::<_, i64>(0), 2);
}

/// A claim that fails in its last step must not be counted, although a sequence is never rolled back.
#[tokio::test]
async fn rolled_back_claim_is_not_counted() {
    let Some(schema) = Schema::create().await else { return };
    let config = schema.config().max_keys_per_scope(1_000_000).build().unwrap();
    migrate(&config).await.unwrap();
    let store = PostgresStore::connect(config).await.unwrap();
    assert!(matches!(store.claim(request("first")).await.unwrap(), ClaimAnswer::Acquired(_)));
    let other = schema.client().await;
    other.batch_execute(&schema.sql("BEGIN; SELECT FROM @.counts FOR UPDATE")).await.unwrap();
    assert!(matches!(store.claim(request("second")).await.unwrap(), ClaimAnswer::InProgress { .. }));
    other.batch_execute("ROLLBACK").await.unwrap();
    assert_eq!(store.stats().await.unwrap().keys, 1);
}

/// A VACUUM can take hours, and all writers would queue up behind a recount that waits for it.
#[tokio::test]
async fn recount_fails_instead_of_waiting_for_a_vacuum() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    let vacuum = schema.client().await;
    let vacuum_lock = "BEGIN; LOCK TABLE @.records IN SHARE UPDATE EXCLUSIVE MODE";
    vacuum.batch_execute(&schema.sql(vacuum_lock)).await.unwrap();
    let per_scope = schema.config().max_keys_per_scope(1000).build().unwrap();
    let error = migrate(&per_scope).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    assert!(matches!(store.claim(request("m")).await.unwrap(), ClaimAnswer::Acquired(_)));
    vacuum.batch_execute("COMMIT").await.unwrap();
    migrate(&per_scope).await.unwrap();
}

/// Expired records are deleted without a purge, wherever they are in the index. Live records are never deleted.
#[tokio::test]
async fn claim_at_the_key_limit_reclaims_expired_records() {
    const LIVE: u64 = 2500;
    for in_scope in [true, false] {
        let Some(schema) = Schema::create().await else { return };
        let config = if in_scope {
            schema.config().max_keys_per_scope(LIVE + 2)
        } else {
            schema.config().max_keys(LIVE + 2)
        };
        let config = config.build().unwrap();
        migrate(&config).await.unwrap();
        let store = PostgresStore::connect(config).await.unwrap();
        let mut requests: Vec<_> = (0..LIVE).map(|n| request(&format!("live {n:04}"))).collect();
        for id in ["over 0001", "over 0002"] {
            let mut short = request(id);
            (short.rules.lease, short.rules.retention) = (Duration::from_secs(1), Duration::from_secs(1));
            requests.push(short);
        }
        for response in store.claim_many(requests).await {
            assert!(matches!(response.unwrap(), ClaimAnswer::Acquired(_)));
        }
        let is_full = async |id: &str| {
            assert_eq!(store.claim(request(id)).await.unwrap_err().kind(), StoreErrorKind::Full, "{id}");
        };
        is_full("too early").await;
        schema.advance(Duration::from_secs(2)).await;
        // Claim one key on its own, and one in a group that continues with an existing key.
        assert!(matches!(store.claim(request("first")).await.unwrap(), ClaimAnswer::Acquired(_)));
        let mut both = vec![request("second"), request("first")];
        both.iter_mut().for_each(|request| request.group = Some(1));
        let responses: Vec<_> = store.claim_many(both).await.into_iter().map(Result::unwrap).collect();
        assert!(
            matches!(responses[..], [ClaimAnswer::Acquired(_), ClaimAnswer::InProgress { .. }]),
            "{responses:?}"
        );
        is_full("too many").await;
        assert_eq!(store.stats().await.unwrap().keys, LIVE + 2);
        let present = schema.sql("SELECT count(*) FROM @.records");
        let present: i64 = schema.client().await.query_one(&present, &[]).await.unwrap().get(0);
        assert_eq!(present, i64::try_from(LIVE + 2).unwrap());
    }
}

#[tokio::test]
async fn stats_report_the_capacity_left_in_the_store_or_its_fullest_scope() {
    let Some(schema) = Schema::create().await else { return };
    let per_scope = schema.config().max_keys(1000).max_keys_per_scope(100).build().unwrap();
    migrate(&per_scope).await.unwrap();
    let per_scope = PostgresStore::connect(per_scope).await.unwrap();
    let overall = PostgresStore::connect(schema.config().max_keys(1000).build().unwrap()).await.unwrap();
    for id in ["a", "b", "c"] {
        assert!(matches!(per_scope.claim(request(id)).await.unwrap(), ClaimAnswer::Acquired(_)));
    }
    assert_eq!(per_scope.stats().await.unwrap().keys_left, Some(97));
    assert_eq!(overall.stats().await.unwrap().keys_left, Some(997));
}

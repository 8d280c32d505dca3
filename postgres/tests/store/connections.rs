//! Tests for connecting to the server: schema checks, privileges, connection pools and lost connections.

use std::time::Duration;

use einmal::claim::{ClaimAnswer, EndedBy, SettleAnswer, Standing};
use einmal::{DedupStore, DedupStoreExt, TransactionalStore, TxAnswer};
use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
use einmal_services::{Service, address_or_skip};
use futures_util::FutureExt;
use futures_util::future::join_all;

use crate::common::{Schema, connect_error, proxy, request};

#[tokio::test]
async fn missing_or_mismatched_schema_is_refused_with_a_fix() {
    let Some(schema) = Schema::create().await else { return };
    let config = || schema.config().build().unwrap();
    let other = schema.config().prefix("other_").build().unwrap();
    let missing = connect_error(other.clone()).await;
    assert!(missing.contains("has no tables of Einmal") && missing.contains("migrate"), "{missing}");
    schema.run("UPDATE @.meta SET version = 0").await;
    let old = connect_error(config()).await;
    assert!(old.contains("has version 0, but this release needs 1"), "{old}");
    schema.run("UPDATE @.meta SET version = 99").await;
    let new = connect_error(config()).await;
    assert!(new.contains("upgrade this program"), "{new}");

    // Two stores can share a schema under different prefixes, and several processes can migrate concurrently.
    for made in join_all((0..4).map(|_| migrate(&other))).await {
        made.unwrap();
    }
    let store = PostgresStore::connect(other).await.unwrap();
    assert!(matches!(store.claim(request("m")).await.unwrap(), ClaimAnswer::Acquired(_)));
}

/// An administrator owns the tables, and the store's role has only privileges on the tables of the records.
#[tokio::test]
async fn role_without_privileges_on_the_queue_can_use_the_records() {
    let Some(schema) = Schema::create().await else { return };
    let config = schema.config().prefix("dba_");
    migrate(&config.build().unwrap()).await.unwrap();
    schema
        .run(
            "CREATE ROLE @_user LOGIN;
             GRANT USAGE ON SCHEMA @ TO @_user;
             GRANT SELECT, INSERT, UPDATE, DELETE ON @.dba_meta, @.dba_records, @.dba_counts TO @_user;
             GRANT SELECT, USAGE, UPDATE ON ALL SEQUENCES IN SCHEMA @ TO @_user",
        )
        .await;
    let user = schema.config_as(&schema.sql("@_user")).prefix("dba_").build().unwrap();
    let store = PostgresStore::connect(user.clone()).await.unwrap();
    let ClaimAnswer::Acquired(held) = store.claim(request("m")).await.unwrap() else { panic!() };
    store.complete(&held, None).await.unwrap();
    store.purge_expired(10).await.unwrap();
    store.forget(&held.key).await.unwrap();

    schema.run("REVOKE USAGE ON SCHEMA @ FROM @_user").await;
    let forbidden = connect_error(user).await;
    assert!(forbidden.contains("42501") && forbidden.contains(&schema.sql("@")), "{forbidden}");
    drop(store);
    schema.run("DROP OWNED BY @_user; DROP ROLE @_user").await;
}

#[tokio::test]
async fn refusal_at_the_connection_limit_gives_the_sum_of_both_pools_and_names_the_settings() {
    let Some(schema) = Schema::create().await else { return };
    schema.run("CREATE ROLE @_user LOGIN CONNECTION LIMIT 0").await;
    let config = schema.config_as(&schema.sql("@_user")).tx_connections(10).build().unwrap();
    let error = PostgresStore::connect(config).await.unwrap_err();
    schema.run("DROP ROLE @_user").await;
    assert!(error.is_retryable(), "{error}");
    for part in
        ["53300", "up to 14 connections", "4 for the store (`store_connections`)", "`max_connections`"]
    {
        assert!(error.to_string().contains(part), "{error}");
    }
}

#[cfg(feature = "sqlx-0_8")]
#[tokio::test]
async fn refusal_that_sqlx_turns_into_a_timeout_gives_the_sum_too() {
    let Some((_dir, server)) = crate::common::dedicated::cluster("refusal_that_sqlx_turns") else { return };
    server.start(&[]).unwrap();
    let admin = crate::common::connect(&server.address()).await;
    let role = "CREATE ROLE app LOGIN; GRANT CREATE ON DATABASE postgres TO app";
    admin.batch_execute(role).await.unwrap();
    let login = server.address().parse::<sqlx::postgres::PgConnectOptions>().unwrap().username("app");
    let options =
        sqlx::postgres::PgPoolOptions::new().max_connections(3).acquire_timeout(Duration::from_secs(3));
    let inbox = einmal_postgres::inbox(options.connect_with(login).await.unwrap()).await.unwrap();
    let held = crate::common::claim(&inbox, "a").await;

    admin.batch_execute("ALTER ROLE app CONNECTION LIMIT 0").await.unwrap();
    let begun = join_all([(); 3].map(|()| inbox.begin(&held))).await;
    let error = begun.iter().find_map(|begun| begun.as_ref().err()).unwrap().to_string();
    for part in ["up to 7 connections", "(`store_connections`) and 3 for handlers (your pool)"] {
        assert!(error.contains(part), "{error}");
    }
}

/// A healthy owner must keep its lease, whatever the handlers do to the database.
#[tokio::test]
async fn exhausted_handler_pool_does_not_block_renewals() {
    let Some(schema) = Schema::create().await else { return };
    let config = schema.config().tx_connections(2).store_connections(1);
    let store = PostgresStore::connect(config.build().unwrap()).await.unwrap();
    let ClaimAnswer::Acquired(held) = store.claim(request("m")).await.unwrap() else { panic!() };
    let open = [store.begin(&held).await.unwrap(), store.begin(&held).await.unwrap()];
    let meanwhile = async {
        assert_eq!(store.renew(&held).await.unwrap(), SettleAnswer::Applied(Standing::Held));
        assert!(matches!(store.claim(request("another")).await.unwrap(), ClaimAnswer::Acquired(_)));
    };
    let error = tokio::join!(store.begin(&held), meanwhile).0.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("tx_connections"), "{error}");
    assert!(error.to_string().contains("pg_stat_activity"), "{error}");
    drop(open);
    store.begin(&held).await.unwrap();
}

/// Separate pools stand in for separate processes.
#[tokio::test(flavor = "multi_thread")]
async fn exactly_one_of_many_concurrent_claims_acquires_the_key() {
    let Some(schema) = Schema::create().await else { return };
    let stores = join_all((0..4).map(|_| schema.store())).await;
    for round in 0..20 {
        let claims = (0..32).map(|n| {
            let store = stores[n % stores.len()].clone();
            tokio::spawn(async move { store.claim(request(&round.to_string())).await.unwrap() })
        });
        let responses: Vec<ClaimAnswer> = join_all(claims).await.into_iter().map(Result::unwrap).collect();
        let acquired =
            responses.iter().filter(|response| matches!(response, ClaimAnswer::Acquired(_))).count();
        let waiting =
            responses.iter().filter(|response| matches!(response, ClaimAnswer::InProgress { .. })).count();
        assert_eq!((acquired, waiting), (1, 31));
    }
}

/// As after a failover, calls in flight fail, and the store then recovers by itself.
#[tokio::test]
async fn connections_terminated_by_the_server_are_replaced() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    let ClaimAnswer::Acquired(held) = store.claim(request("m")).await.unwrap() else { panic!() };
    let tx = store.begin(&held).await.unwrap();
    schema.end_connections().await;
    let error = store.commit(tx, &held, None).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    let mut errors = 0;
    let response = loop {
        match store.complete(&held, None).await {
            Ok(response) => break response,
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
        errors += 1;
        assert!(errors < 10, "the store never recovered");
    };
    assert_eq!(response, SettleAnswer::Applied(Standing::Completed));
}

/// The connection is cut between a commit and its response. The commit must fail, and the record must show that the
/// effect was applied.
#[tokio::test]
async fn commit_with_a_lost_response_is_an_error_and_shows_in_the_record() {
    let Some(address) =
        address_or_skip(Service::Postgres, "commit_with_a_lost_response_is_an_error_and_shows_in_the_record")
    else {
        return;
    };
    let Some(schema) = Schema::create().await else { return };
    schema.run("CREATE TABLE @.ledger (id text)").await;
    let proxy = proxy::cut_after(&address, b"COMMIT\0").await;
    let through = PostgresConfig::builder(&proxy.address).schema(schema.sql("@")).build().unwrap();
    let through = PostgresStore::connect(through).await.unwrap();
    let ClaimAnswer::Acquired(held) = through.claim(request("m")).await.unwrap() else { panic!() };
    let tx = through.begin(&held).await.unwrap();
    tx.execute(&schema.sql("INSERT INTO @.ledger VALUES ('m')"), &[]).await.unwrap();
    let error = through.commit(tx, &held, None).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");

    let store = schema.store().await;
    let ended = loop {
        // The server may still be committing.
        match store.get(&held.key).await.unwrap().unwrap().ended {
            Some(ended) => break ended,
            None => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    };
    assert_eq!((ended.token, ended.by), (held.token, EndedBy::Complete));
    let rows = schema.client().await.query(&schema.sql("SELECT FROM @.ledger"), &[]).await.unwrap();
    assert_eq!(rows.len(), 1);
    let tx = store.begin(&held).await.unwrap();
    let again = store.commit(tx, &held, None).await.unwrap();
    assert_eq!(again, TxAnswer::Settled(SettleAnswer::Applied(Standing::Completed)));
}

/// A runtime that shuts down cancels its own calls in flight, and must not keep other callers from making theirs.
#[tokio::test(flavor = "multi_thread")]
async fn store_keeps_working_after_a_calling_runtime_shuts_down() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    // A thread that was descheduled can find the response ready at its first poll, so try several times.
    let mut left_in_flight = 0;
    for n in 0.. {
        let store = store.clone();
        let start_claim = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async { store.claim(request(&n.to_string())).now_or_never().is_none() })
        };
        left_in_flight += usize::from(tokio::task::spawn_blocking(start_claim).await.unwrap());
        if left_in_flight == 4 {
            break;
        }
        assert!(n < 100, "no call was left in flight");
    }
    let claim = tokio::time::timeout(Duration::from_secs(30), store.claim(request("other")));
    assert!(matches!(claim.await.unwrap().unwrap(), ClaimAnswer::Acquired(_)));
}

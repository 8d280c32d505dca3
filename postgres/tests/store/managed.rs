//! Tests on imitations of RDS Proxy, Supabase, Neon and Aurora.

use std::sync::atomic::Ordering;
use std::time::Duration;

use einmal::check::Severity;
use einmal::worker::Lanes;
use einmal::{DedupStore, InboxMode, TransactionalStore};
use einmal_postgres::{PostgresStore, check};
use einmal_services::hosted;
use einmal_services::wait::until_async;
use futures_util::FutureExt;

use crate::common::database::Database;
#[cfg(feature = "sqlx-0_8")]
use crate::common::drivers::{Driver, Sqlx08};
use crate::common::imitations::{counting_overruns, refusing};
use crate::common::ledger::{Ledger, MODES, Style};
use crate::common::pooler::Pooler;
use crate::common::proxy::MovableAddress;
use crate::common::{Schema, WAIT_TIMEOUT, claim, connect, connect_error, dedicated, request, until_row};

const RDS_PROXY: (&str, &str) =
    ("0A000", "Feature not supported: RDS Proxy currently doesn’t support command-line options.");
const NEON_POOLER: (&str, &str) = ("08P01", "unsupported startup parameter in options: statement_timeout");
const IGNORES_OPTIONS: &str = "ignore_startup_parameters = options\ndefault_pool_size = 4";

async fn book(ledger: &Ledger, store: &PostgresStore, ids: &str) {
    ledger
        .run(store, (Style::Single, Lanes::Partition), Style::Single.settings(InboxMode::SingleWrite), ids)
        .await;
}

#[tokio::test]
async fn pooler_that_refuses_options_is_detected_and_the_users_own_are_not_dropped() {
    let Some(pgbouncer) = Pooler::start("managed", "").await else { return };
    let Some(ledger) = Ledger::create().await else { return };
    let rds = refusing(&pgbouncer.address, "\0options\0", RDS_PROXY).await;
    let neon = refusing(&pgbouncer.address, "\0options\0", NEON_POOLER).await;
    for address in [&rds.address, &neon.address, &pgbouncer.address] {
        ledger.clear().await;
        let config = ledger.schema.config_at(address).build().unwrap();
        book(&ledger, &PostgresStore::migrate_and_connect(config).await.unwrap(), "a b a").await;
        assert_eq!(ledger.booked(Lanes::Partition).await, "a b");

        let error =
            connect_error(ledger.schema.config_at(&format!("{address}?schema=shop")).build().unwrap()).await;
        assert!(error.contains("ALTER ROLE") && !error.contains("pgbouncer"), "{error}");
    }
}

#[tokio::test]
async fn login_that_a_pooler_refuses_is_not_reported_as_an_outage() {
    let Some(schema) = Schema::create().await else { return };
    for (error, expected) in [
        (("08P01", "SASL authentication failed"), "authentication failed"),
        (("08P01", "no such database: shop"), "no such database"),
        (("08P01", "no such user"), "no such user"),
        (("08P01", "SSL required"), "sslmode=require"),
        (("XX000", "SSL connection is required"), "sslmode=require"),
        (("XX000", "connection is insecure"), "sslmode=require"),
    ] {
        let proxy = refusing(schema.address(), "user", error).await;
        let error = connect_error(schema.config_at(&proxy.address).build().unwrap()).await;
        assert!(error.contains(expected), "{error}");
    }
}

#[cfg(feature = "tls")]
#[tokio::test]
async fn server_without_tls_is_reported_with_the_fix() {
    let Some(pooler) = Pooler::start("managed", "").await else { return };
    let config = einmal_postgres::PostgresConfig::builder(format!("{}?sslmode=require", pooler.address));
    let config = config.build().unwrap();
    let error = PostgresStore::connect(config.clone()).await.unwrap_err();
    assert!(error.is_retryable() && !error.to_string().contains("try again"), "{error}");
    let findings = check(&config).await;
    assert_eq!(findings[0].severity, Severity::Failed);
    assert!(findings[0].to_string().contains("`sslmode=disable`"), "{findings:?}");
}

/// Supavisor's transaction mode ignores startup options, and has no prepared statements.
#[tokio::test]
async fn pooler_that_ignores_options_is_detected_and_nothing_is_pipelined_past_a_transaction() {
    let Some(pooler) = Pooler::start("managed", IGNORES_OPTIONS).await else { return };
    let Some(ledger) = Ledger::create().await else { return };
    let (proxy, overruns) = counting_overruns(&pooler.address).await;
    let config = ledger.schema.config_at(&proxy.address).tx_connections(2).build().unwrap();
    let store = PostgresStore::connect(config).await.unwrap();
    let prepared = connect(&pooler.address).await.query_typed("TABLE pg_prepared_statements", &[]).await;
    assert_eq!(prepared.unwrap().len(), 0);
    let changed = "SELECT FROM pg_settings WHERE source = 'session' AND name = 'default_toast_compression'";
    assert_eq!(connect(&pooler.address).await.query_typed(changed, &[]).await.unwrap().len(), 0);
    for mode in MODES {
        for style in [Style::Single, Style::Shared, Style::Batch] {
            ledger.clear().await;
            ledger
                .run(&store, (style, Lanes::Partition), style.settings(mode), "a fails ignores a sends")
                .await;
            assert_eq!(ledger.booked(Lanes::Partition).await, "a fails sends");
        }
    }
    assert_eq!(overruns.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn connection_to_a_pooler_is_not_reused_while_a_response_is_pending() {
    let Some(schema) = Schema::create().await else { return };
    schema.run("CREATE TABLE @.ledger ()").await;
    let (proxy, overruns) = counting_overruns(schema.address()).await;
    let config = schema.config_at(&proxy.address).pooler(true).store_connections(1).tx_connections(1);
    let store = PostgresStore::connect(config.build().unwrap()).await.unwrap();
    let held = claim(&store, "m").await;
    for _ in 0..3 {
        let tx = store.begin(&held).await.unwrap();
        tx.execute(&schema.sql("INSERT INTO @.ledger DEFAULT VALUES"), &[]).await.unwrap();
    }
    store.commit(store.begin(&held).await.unwrap(), &held, None).await.unwrap();
    assert_eq!(schema.select_text("SELECT count(*)::text FROM @.ledger").await, "0");
    let after_rollbacks = overruns.swap(0, Ordering::SeqCst);

    assert!(store.get(&held.key).now_or_never().is_none());
    store.get(&held.key).await.unwrap().unwrap();
    assert_eq!((after_rollbacks, overruns.load(Ordering::SeqCst)), (0, 0));
}

#[tokio::test]
async fn settings_that_do_not_work_through_a_pooler_are_reported() {
    let Some(pooler) = Pooler::start("managed", IGNORES_OPTIONS).await else { return };
    let Some(database) = Database::create().await else { return };
    database.run("ALTER DATABASE @ SET default_transaction_isolation = serializable").await;
    let address = format!("{}/{}?schema=shop", pooler.address.rsplit_once('/').unwrap().0, database.name);
    let findings = format!("{:?}", check(&einmal_postgres::PostgresConfig::new(address).unwrap()).await);
    for expected in ["a connection pooler was detected", "may ignore", "= 'read committed'"] {
        assert!(findings.contains(expected), "{expected}: {findings}");
    }
}

/// Neon has no superuser, runs with `fsync = off`, waits for a standby named `walproposer`, and empties unlogged tables
/// at each restart.
#[tokio::test]
async fn neon_is_healthy_without_fsync_and_deduplicates_across_a_restart() {
    let Some((_dir, compute)) = dedicated::cluster("managed") else { return };
    let settings = ["fsync=off", "synchronous_standby_names=walproposer"];
    compute.start(&settings).unwrap();
    let dir = einmal_services::server_folder().unwrap();
    let safekeeper = compute.standby(dir.path()).unwrap();
    safekeeper.start(&["cluster_name=walproposer", "wal_retrieve_retry_interval=50"]).unwrap();
    let role = "CREATE ROLE neondb_owner LOGIN; GRANT CREATE ON DATABASE postgres TO neondb_owner";
    connect(&compute.address()).await.batch_execute(role).await.unwrap();
    let ledger =
        Ledger::in_schema(Schema::at(compute.address().replace("einmal@", "neondb_owner@")).await).await;
    let store = ledger.schema.store().await;
    assert!(!store.local_state().unwrap().health().has_issue("postgres_durability"));
    let findings = check(&ledger.schema.config().build().unwrap()).await;
    assert!(
        findings.iter().all(|finding| (finding.severity == Severity::Passed) != (finding.check == "storage")),
        "{findings:?}"
    );

    book(&ledger, &store, "a b").await;
    compute.kill().unwrap();
    compute.start(&settings).unwrap();
    book(&ledger, &store, "a b c").await;
    assert_eq!(["a", "b", "c"].map(|id| ledger.runs(id)), [1; 3]);
}

/// After an Aurora failover, the old writer restarts as a reader, and the cluster endpoint still leads to it for a while.
#[tokio::test]
async fn aurora_endpoint_that_leads_to_a_reader_is_retried_without_counting_attempts() {
    let Some((old_dir, old)) = dedicated::cluster("managed") else { return };
    old.start(&["fsync=off"]).unwrap();
    let version = "CREATE FUNCTION aurora_version() RETURNS text RETURN '16.4.0'";
    connect(&old.address()).await.batch_execute(version).await.unwrap();
    let dir = einmal_services::server_folder().unwrap();
    let new = old.standby(dir.path()).unwrap();
    new.start(&[]).unwrap();
    let both = format!("127.0.0.1:{},127.0.0.1:{}", old.port(), new.port());
    let schema =
        Schema::at(format!("postgres://einmal@{both}/postgres?target_session_attrs=read-write")).await;
    let (ledger, endpoint) = (Ledger::in_schema(schema).await, MovableAddress::new(&old).await);
    let config = ledger.schema.config_at(&endpoint.address).build().unwrap();
    let store = PostgresStore::connect(config.clone()).await.unwrap();
    book(&ledger, &store, "a b").await;
    // Aurora's instances share their storage, so the new writer has every commit.
    let written = ledger.schema.select_text("SELECT pg_current_wal_flush_lsn()::text").await;
    until_row(
        &connect(&new.address()).await,
        &format!("SELECT WHERE pg_last_wal_replay_lsn() >= '{written}'"),
    )
    .await;
    old.kill().unwrap();
    new.promote().unwrap();
    std::fs::write(old_dir.path().join("data/standby.signal"), "").unwrap();
    einmal_services::postgres::Programs::find()
        .unwrap()
        .chown_dir(&old_dir.path().join("data/standby.signal"))
        .unwrap();
    old.start(&["fsync=off"]).unwrap();

    let stale_dns = async {
        until_async("the reader to be refused", WAIT_TIMEOUT / 4, async || {
            let error = store.get(&request("a").key).await.unwrap_err();
            assert!(error.is_retryable(), "{error}");
            error.to_string().contains("writer endpoint")
        })
        .await;
        assert_eq!(crate::check::problems(&check(&config).await), ["Failed connection"]);
        endpoint.move_to(&new);
    };
    tokio::join!(book(&ledger, &store, "a b c"), stale_dns);
    assert_eq!(["a", "b", "c"].map(|id| ledger.runs(id)), [1; 3]);
    assert_eq!(store.get(&request("c").key).await.unwrap().unwrap().counters.attempts(), 0);
}

/// Aurora refuses `pg_current_wal_lsn()` unless logical replication is on, with an SQLSTATE that can also mean an outage.
#[cfg(feature = "sqlx-0_8")]
#[tokio::test]
async fn each_refused_optional_call_leaves_only_its_check_unchecked() {
    let Some(database) = Database::create().await else { return };
    database.run(&hosted::install(&database.name)).await;
    let (config, observer) = (database.config().build().unwrap(), database.client().await);
    einmal_postgres::migrate(&config).await.unwrap();
    for (call, state) in
        hosted::optional_calls().flat_map(|call| ["55000", "0A000", "42501"].map(|state| (call, state)))
    {
        observer.batch_execute(&hosted::refuse([call], state)).await.unwrap();
        let store =
            PostgresStore::connect(config.clone()).await.unwrap_or_else(|error| panic!("{call}: {error}"));
        let inbox = Sqlx08::wrap(store, &database.address).await;
        let held = claim(&inbox, &format!("{call}-{state}")).await;
        inbox.commit(inbox.begin(&held).await.unwrap(), &held, None).await.unwrap();
        // Vacuum is checked once a minute.
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(60)).await;
        tokio::time::resume();
        inbox.purge_expired(10).await.unwrap();
        let stats = inbox.stats().await.unwrap();
        assert!(
            stats.keys > 0 && stats.bytes_on_disk.is_none() == (call == "pg_total_relation_size"),
            "{call}"
        );
        let reasons = inbox.local_state().unwrap().health().read().reasons;
        assert!(reasons.iter().all(|reason| reason.contains("fsync")), "{call}: {reasons:?}");

        let mut problems = crate::check::problems(&check(&config).await);
        problems.retain(|problem| problem != "Warning durability");
        let expected: &[&str] = match call {
            "pg_current_wal_lsn" | "pg_walfile_name" | "pg_control_system" => &["Unchecked restore"],
            "to_regprocedure" | "pg_stat_activity" | "pg_stat_replication" => &["Unchecked durability"],
            "current_schemas" => &["Unchecked schema"],
            _ => &[],
        };
        assert_eq!(problems, expected, "{call} {state}");
        // Only `einmal expire` needs the size of the table's main fork.
        let refusals: String = observer.query_one(hosted::REFUSALS, &[]).await.unwrap().get(0);
        assert_eq!(refusals == "0", call == "pg_relation_size", "{call}");
        inbox.close_store().await.unwrap();
    }
}

#[tokio::test]
async fn refused_check_is_repeated_ever_more_rarely_and_works_again_once_it_is_allowed() {
    let Some(database) = Database::create().await else { return };
    database.run(&hosted::install(&database.name)).await;
    database.run(&hosted::refuse(["pg_total_relation_size"], "55000")).await;
    let store = PostgresStore::migrate_and_connect(database.config().build().unwrap()).await.unwrap();
    let size_after = async |seconds| {
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(seconds)).await;
        tokio::time::resume();
        store.stats().await.unwrap().bytes_on_disk
    };
    for _ in 0..100 {
        assert_eq!(size_after(1).await, None);
    }
    let refusals: String = database.client().await.query_one(hosted::REFUSALS, &[]).await.unwrap().get(0);
    assert!((2..=8).contains(&refusals.parse::<u32>().unwrap()), "the pauses double: {refusals}");
    database.run(&hosted::refuse([], "")).await;
    assert!(size_after(600).await.is_some());
}

#[tokio::test]
async fn role_that_may_not_identify_the_server_is_told_what_to_grant() {
    let Some(database) = Database::create().await else { return };
    einmal_postgres::migrate(&database.config().build().unwrap()).await.unwrap();
    database.run("REVOKE EXECUTE ON FUNCTION pg_postmaster_start_time FROM PUBLIC").await;
    let error = PostgresStore::connect(database.worker_role().await).await.unwrap_err().to_string();
    assert!(
        error.contains("pg_postmaster_start_time") && error.ends_with("grant it to this role"),
        "{error}"
    );
}

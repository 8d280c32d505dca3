//! Tests for the check before a deployment.

use einmal::check::{Finding, Severity};
use einmal::store::queue::QueueStore;
use einmal::{DedupStore, DedupStoreExt};
use einmal_postgres::{PostgresConfig, PostgresStore, check, migrate, migrations, queue_migrations};
use einmal_test_support::logs::Logs;

use crate::common::database::Database;
use crate::common::{claim, connect, connect_error, dedicated, proxy, request};

/// Returns the severity and the name of each check that did not pass, except for skipped checks and for
/// `storage`, which is always unchecked.
pub(crate) fn problems(findings: &[Finding]) -> Vec<String> {
    let problems = findings.iter().filter(|finding| finding.severity != Severity::Passed);
    let problems =
        problems.filter(|finding| finding.check != "storage" && !finding.found.starts_with("skipped"));
    problems.map(|finding| format!("{:?} {}", finding.severity, finding.check)).collect()
}

/// Asserts the problems, except for the shared server's `fsync`, and runs the SQL that their fixes quote.
async fn expect_and_fix(database: &Database, config: &PostgresConfig, expected: &[&str]) {
    let mut findings = check(config).await;
    findings.retain(|finding| finding.check != "durability");
    assert_eq!(problems(&findings), expected, "{findings:#?}");
    for fix in findings.iter().filter_map(|finding| finding.fix.as_ref()?.split_once("administrator run `")) {
        database.run(fix.1.split_once('`').unwrap().0).await;
    }
}

#[tokio::test]
async fn missing_schema_passes_only_if_the_role_may_create_it() {
    let Some(database) = Database::create().await else { return };
    database.run("CREATE ROLE @ LOGIN; CREATE SCHEMA shop; GRANT USAGE ON SCHEMA shop TO @").await;
    for schema in ["einmal", "shop"] {
        let config = database.config().user(&database.name).schema(schema).build().unwrap();
        expect_and_fix(&database, &config, &["Failed schema"]).await;
        expect_and_fix(&database, &config, &[]).await;
        PostgresStore::migrate_and_connect(config.clone()).await.unwrap();
        expect_and_fix(&database, &config, &[]).await;
    }
}

#[tokio::test]
async fn development_role_finds_its_own_table_after_a_second_start() {
    let Some(database) = Database::create().await else { return };
    for _ in 0..2 {
        database.run("CREATE TABLE IF NOT EXISTS orders (); INSERT INTO orders DEFAULT VALUES").await;
        migrate(&database.config().build().unwrap()).await.unwrap();
    }
    assert_eq!(database.client().await.query("SELECT FROM orders", &[]).await.unwrap().len(), 2);
}

#[tokio::test]
async fn twin_that_hides_a_table_is_reported_at_startup_and_by_the_check() {
    let Some(database) = Database::create().await else { return };
    database.run("CREATE ROLE @ LOGIN SUPERUSER; ALTER ROLE @ SET search_path = \"$user\", public").await;
    let config = database.config().user(&database.name).schema(&database.name).build().unwrap();
    let logs = Logs::default();
    // With a single subscriber, `tracing` caches the interest of whichever thread logs first.
    let [first, _second] = [(); 2].map(|()| logs.subscriber(tracing::Level::WARN));
    let _capture = tracing::dispatcher::set_default(&first);
    let assert_warnings = async |expected: &[&str]| {
        let before = logs.count(&["search path"]);
        PostgresStore::migrate_and_connect(config.clone()).await.unwrap();
        assert_eq!(logs.count(&["search path"]) - before, expected.len(), "{}", logs.text());
        expect_and_fix(&database, &config, expected).await;
    };

    // Neither Einmal's own tables nor a table without a twin are reported.
    assert_warnings(&[]).await;
    database.run("CREATE TABLE orders (); CREATE TABLE markers (); CREATE TABLE @.notes ()").await;
    assert_warnings(&[]).await;

    database.run("CREATE TABLE @.orders ()").await;
    assert_warnings(&["Warning schema"]).await;
    assert_eq!(logs.count(&["instead of public.orders", "SET search_path = public"]), 1, "{}", logs.text());

    for harmless_path in ["public", "public, @"] {
        database.run(&format!("ALTER ROLE @ SET search_path = {harmless_path}")).await;
        assert_warnings(&[]).await;
    }
}

#[tokio::test]
async fn suggested_grants_are_sufficient_and_cover_only_the_stores_objects() {
    let Some(database) = Database::create().await else { return };
    let config = database.config().schema("user").prefix("once_");
    database
        .run("CREATE ROLE @ LOGIN; ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC")
        .await;
    migrate(&config.clone().build().unwrap()).await.unwrap();
    database.run("CREATE TABLE \"user\".once_paid ()").await;
    let config = config.user(&database.name).build().unwrap();
    assert!(!format!("{:?}", check(&config).await).contains("once_paid"));
    expect_and_fix(&database, &config, &["Failed permissions", "Unchecked schema"]).await;
    expect_and_fix(&database, &config, &[]).await;

    let store = PostgresStore::connect(config).await.unwrap();
    let held = claim(&store, "m").await;
    store.complete(&held, None).await.unwrap();
    store.forget(&held.key).await.unwrap();
    store.purge_expired(10).await.unwrap();
    store.look().await.unwrap();
}

#[tokio::test]
async fn missing_migrations_fail_only_for_a_role_that_may_not_apply_them() {
    let Some(database) = Database::create().await else { return };
    let owner = database.config().build().unwrap();
    database.run(&format!("CREATE SCHEMA einmal; {}", migrations(&owner)[0].sql)).await;
    expect_and_fix(&database, &owner, &[]).await;
    let worker = database.worker_role().await;
    expect_and_fix(&database, &worker, &["Failed schema"]).await;
    database.client().await.batch_execute(&queue_migrations(&owner)[0].sql).await.unwrap();
    expect_and_fix(&database, &owner, &[]).await;
    expect_and_fix(&database, &worker, &["Failed permissions", "Failed schema"]).await;
    migrate(&owner).await.unwrap();
    database.run("UPDATE einmal.queue_meta SET version = 2").await;
    expect_and_fix(&database, &owner, &["Failed schema"]).await;
}

#[tokio::test]
async fn refused_login_fails_and_a_broken_connection_is_unreachable() {
    let Some(database) = Database::create().await else { return };
    expect_and_fix(
        &database,
        &database.config().user(&database.name).build().unwrap(),
        &["Failed connection"],
    )
    .await;
    for marker in [&b"user"[..], b"server_version_num"] {
        let proxy = proxy::cut_after(&database.address, marker).await;
        expect_and_fix(&database, &PostgresConfig::new(&proxy.address).unwrap(), &["Unreachable connection"])
            .await;
    }
}

#[tokio::test]
async fn all_problems_are_reported_and_nothing_is_written() {
    let Some((_dir, server)) = dedicated::cluster("check") else { return };
    server
        .start(&["fsync=off", "autovacuum=off", "synchronous_standby_names=gone", "synchronous_commit=local"])
        .unwrap();
    let (admin, owner) = (connect(&server.address()).await, PostgresConfig::new(server.address()).unwrap());
    let check_without_writing = async |config: &PostgresConfig| {
        let state = "SELECT concat(pg_current_snapshot(), array_agg(last_value)) FROM pg_sequences";
        let before: String = admin.query_one(state, &[]).await.unwrap().get(0);
        let findings = check(config).await;
        assert_eq!(admin.query_one(state, &[]).await.unwrap().get::<_, String>(0), before);
        findings
    };
    let of_server = ["Warning durability", "Failed replication"];
    assert_eq!(problems(&check_without_writing(&owner).await), of_server);
    migrate(&owner).await.unwrap();
    // A store that connects would advance the sequence `barrier`.
    admin.batch_execute("UPDATE einmal.meta SET fence = 7").await.unwrap();
    assert_eq!(problems(&check_without_writing(&owner).await), of_server);

    let faults = "UPDATE einmal.meta SET version = 2; CREATE ROLE app LOGIN CONNECTION LIMIT 9 IN ROLE pg_read_all_data;
        ALTER ROLE app SET default_transaction_isolation = serializable; ALTER ROLE app SET default_transaction_read_only = on";
    admin.batch_execute(faults).await.unwrap();
    let findings =
        check_without_writing(&PostgresConfig::builder(server.address()).user("app").build().unwrap()).await;
    assert_eq!(
        problems(&findings).join(", "),
        "Failed connection, Warning durability, Failed replication, Failed permissions, \
         Failed schema, Warning connection_limit, Warning isolation"
    );
    let schema = findings.iter().find(|finding| finding.check == "schema").unwrap();
    assert!(connect_error(owner).await.contains(&schema.to_string()));
}

/// Connects, runs one message and the periodic check, and returns the store's health issues.
async fn work(config: PostgresConfig, id: &str) -> Result<String, einmal::StoreError> {
    let store = PostgresStore::connect(config).await?;
    let einmal::claim::ClaimAnswer::Acquired(held) = store.claim(request(id)).await? else { panic!("{id}") };
    store.complete(&held, None).await?;
    store.forget(&held.key).await?;
    store.purge_expired(10).await?;
    store.look().await?;
    Ok(store.local_state().unwrap().health().read().reasons.concat())
}

#[tokio::test]
async fn check_and_store_agree_on_each_setup() {
    let Some(database) = Database::create().await else { return };
    migrate(&database.config().build().unwrap()).await.unwrap();
    let (config, mut wrong) = (database.worker_role().await, Vec::new());
    // The columns are a statement, its two ends that break and repair the setup, and the problem.
    for (statement, breaks, repairs, expected) in [
        ("ALTER TABLE einmal.records SET", "UNLOGGED", "LOGGED", "unlogged (records)"),
        ("ALTER TABLE einmal.queue_ready SET", "UNLOGGED", "LOGGED", "unlogged (queue_ready)"),
        (
            "ALTER TABLE einmal.records",
            "ENABLE ROW LEVEL SECURITY",
            "DISABLE ROW LEVEL SECURITY",
            "row-level",
        ),
        ("ALTER TABLE", "einmal.records RENAME TO old", "einmal.old RENAME TO records", "lacks records"),
        (
            "ALTER TABLE",
            "einmal.queue_counts RENAME TO old",
            "einmal.old RENAME TO queue_counts",
            "lacks queue_counts",
        ),
        ("ALTER FUNCTION", "einmal.now RENAME TO old", "einmal.old RENAME TO now", "lacks now"),
        ("ALTER ROLE @ SET default_transaction_read_only =", "on", "off", "does not allow writes"),
        (
            "",
            "REVOKE INSERT ON einmal.records FROM @",
            "GRANT INSERT ON einmal.records TO @",
            "lacks privileges",
        ),
        (
            "ALTER TABLE einmal.meta REPLICA IDENTITY",
            "DEFAULT; CREATE PUBLICATION p FOR ALL TABLES",
            "FULL",
            "replica identity",
        ),
    ] {
        database.run(&format!("{statement} {breaks}")).await;
        let problem = check(&config).await.into_iter().find(|finding| finding.found.contains(expected));
        let worked = work(config.clone(), expected).await;
        let agrees = problem.as_ref().is_some_and(|problem| match &worked {
            Ok(issues) => problem.severity == Severity::Warning && issues.contains(expected),
            Err(_) => problem.severity == Severity::Failed,
        });
        wrong.extend((!agrees).then(|| format!("{expected}: {problem:?}, but {worked:?}")));
        database.run(&format!("{statement} {repairs}")).await;
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    expect_and_fix(&database, &config, &[]).await;
    work(config, "sound").await.unwrap();
}

#[tokio::test]
async fn replication_passes_only_if_enough_standbys_confirm_commits() {
    let Some((_dir, primary)) = dedicated::cluster("check-replication") else { return };
    primary.start(&["fsync=on"]).unwrap();
    let (admin, dir) = (connect(&primary.address()).await, einmal_services::server_folder().unwrap());
    admin.batch_execute("CREATE ROLE app LOGIN; GRANT CREATE ON DATABASE postgres TO app").await.unwrap();
    let standby = primary.standby(dir.path()).unwrap();
    standby.start(&[]).unwrap();
    // The columns are the setting, the standby's state, and the problems for a superuser and for an ordinary role.
    for (names, state, expected) in [
        ("", "async", ["Warning replication", "Warning replication"]),
        ("*", "sync", ["", "Unchecked replication"]),
        ("other", "async", ["Failed replication", "Unchecked replication"]),
        ("ANY 2 (*)", "quorum", ["Failed replication", "Failed replication"]),
    ] {
        admin
            .batch_execute(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"))
            .await
            .unwrap();
        admin.batch_execute("SELECT pg_reload_conf()").await.unwrap();
        let sql = "SELECT FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = $1";
        let is_applied = async || !admin.query(sql, &[&state]).await.unwrap().is_empty();
        einmal_services::wait::until_async(state, crate::common::WAIT_TIMEOUT, is_applied).await;
        for (user, expected) in ["einmal", "app"].into_iter().zip(expected) {
            let findings =
                check(&PostgresConfig::builder(primary.address()).user(user).build().unwrap()).await;
            assert_eq!(problems(&findings).concat(), expected, "{names} for {user}: {findings:#?}");
        }
    }
}

//! The table of database incidents. Each scenario is written once, and runs over each kind of transaction.
//!
//! Every cell runs a service with the manual's settings, and has several messages in flight during its incident. It ends
//! with [`Rig::finish`], which checks the rows, the outgoing messages and the health.

mod database;
mod rig;
mod roles;
mod services;

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use einmal_services::is_long_suite;

use self::database::Server::{Dedicated, Shared};
use self::rig::{BATCH, Rig};
use self::services::Transaction::{self, *};
use crate::steps::rig::Kind::{MySql, Postgres, Sqlite};

/// Defines a test for each cell that says `runs`. Any other cell names the reason why it has none.
macro_rules! table {
    ([transaction] $($scenario:ident)+; $($rows:tt)+) => { table!(@rows ($($scenario)+) $($rows)+); };
    (@rows $scenarios:tt $($(#[$only:meta])? [$name:ident = $transaction:expr] $($cell:ident)+;)+) => {$(
        $(#[$only])?
        mod $name {
            use super::*;
            table!(@cells $transaction, $scenarios $($cell)+);
        }
    )+};
    (@cells $transaction:expr, ($($scenario:ident)+) $($cell:ident)+) => {
        $(table!(@cell $transaction, $scenario $cell);)+
    };
    (@cell $transaction:expr, $scenario:ident runs) => {
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $scenario() {
            Box::pin(super::$scenario($transaction)).await;
        }
    };
    (@cell $transaction:expr, $scenario:ident $reason:ident) => { const _: &str = $reason; };
}

table! {
    [transaction]                           lost_reply   crash          migration   tenants     outage      silence;
    [built_in_inbox = BuiltIn]              runs         runs           runs        runs        runs        runs;
    [sqlx_0_8_inbox = Sqlx08]               runs         runs           runs        runs        runs        runs;
    #[cfg(feature = "sqlx-0_9")]
    [sqlx_0_9_inbox = Sqlx09]               runs         runs           runs        runs        runs        runs;
    [sea_orm_1_inbox = SeaOrm1]             runs         runs           runs        runs        runs        runs;
    [diesel_inbox = Diesel]                 runs         runs           runs        runs        runs        runs;
    [deadpool_inbox = Deadpool]             runs         runs           runs        runs        runs        runs;
    [sled_inbox = Sled]                     NO_SERVER    POWER_SLED     NO_SCHEMA   runs        NO_SERVER   NO_SERVER;
    [fjall_inbox = Fjall]                   NO_SERVER    POWER_FJALL    NO_SCHEMA   runs        NO_SERVER   NO_SERVER;
    [sqlite_step_0_8 = Step(Sqlite, 8)]     NO_SERVER    POWER_SQLITE   runs        ONE_SCHEMA  runs        NO_SERVER;
    [mysql_step_0_8 = Step(MySql, 8)]       runs         runs           runs        runs        runs        runs;
    [postgres_step_0_8 = Step(Postgres, 8)] runs         runs           runs        runs        runs        runs;
    #[cfg(feature = "sqlx-0_9")]
    [sqlite_step_0_9 = Step(Sqlite, 9)]     NO_SERVER    POWER_SQLITE   runs        ONE_SCHEMA  runs        NO_SERVER;
    #[cfg(feature = "sqlx-0_9")]
    [mysql_step_0_9 = Step(MySql, 9)]       runs         runs           runs        runs        runs        runs;
    #[cfg(feature = "sqlx-0_9")]
    [postgres_step_0_9 = Step(Postgres, 9)] runs         runs           runs        runs        runs        runs;
}

/// Stands for the lease and the store's `timeout`, where a scenario has to wait for them.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

const NO_SERVER: &str = "The database runs in the process, so there is no connection to lose.";
const NO_SCHEMA: &str = "A tree holds bytes, and has no schema to migrate.";
const ONE_SCHEMA: &str = "SQLite has no current schema that a transaction could switch.";
// Only a power loss discards the writes of an embedded database. These tests are in `tests/tests/power_loss`.
const POWER_SLED: &str = "`sled_keeps_acknowledged_writes_after_a_power_loss` covers the default, and \
    `sled_without_fsync_loses_acknowledged_writes` the documented risk of `Durability::Flush`.";
const POWER_FJALL: &str = "`fjall_keeps_acknowledged_writes_after_a_power_loss` covers the default, and \
    `fjall_without_fsync_loses_acknowledged_writes` the documented risk of `Durability::Flush`.";
const POWER_SQLITE: &str = "`sqlite_keeps_the_writes_of_finished_steps` covers it, with sqlx 0.8.";

/// The server commits the transactions in flight, and their connections break before its replies arrive.
async fn lost_reply(transaction: Transaction) {
    let Some(mut rig) = Rig::start(transaction, Shared).await else { return };
    let held = rig.hold().await;
    rig.database.replies_to_lose.store(held, SeqCst);
    rig.release();
    rig.check().await;
    assert_eq!(rig.database.replies_to_lose.load(SeqCst), 0);
    rig.assert_no_attempt_counted();

    if let Step(..) = transaction {
        // The step's row alone deduplicates, and supplies the first result.
        let receipts = rig.receipts();
        rig.replace_store().await;
        rig.check().await;
        assert_eq!(rig.receipts(), receipts);
    }
    rig.finish().await;
}

/// The server is killed. PostgreSQL runs with asynchronous commits, which Einmal overrides. Health reports the relaxed
/// settings that a transaction can't override, until they are changed back.
async fn crash(transaction: Transaction) {
    let Some(mut rig) = Rig::start(transaction, Dedicated).await else { return };
    rig.send(BATCH);
    rig.check().await;
    rig.until_healthy().await;
    rig.hold().await;
    rig.database.kill();
    rig.release();
    rig.database.restart();
    rig.check().await;
    rig.assert_no_attempt_counted();
    rig.until_healthy().await;

    let (statement, issue, values): (_, _, &[_]) = match transaction.database() {
        Some(MySql) => (
            "SET GLOBAL innodb_flush_log_at_trx_commit",
            "innodb_flush_log_at_trx_commit",
            &[("0", true), ("1", false), ("2", true), ("3", false)],
        ),
        _ => ("ALTER SYSTEM SET fsync", "`fsync = off`", &[("off", true), ("on", false)]),
    };
    for &(value, is_reported) in values {
        rig.database.configure(&format!("{statement} = {value}")).await;
        rig.send_until(&format!("health to follow `{statement} = {value}`"), |rig| {
            rig.reports(issue) == is_reported
        })
        .await;
    }
    rig.finish().await;
}

/// A migration waits for the transactions in flight, blocks later ones, and makes their prepared statements stale.
async fn migration(transaction: Transaction) {
    let Some(mut rig) = Rig::start(transaction, Shared).await else { return };
    let (widen, waiting) = match rig.database.kind() {
        Sqlite => (
            "BEGIN IMMEDIATE; CREATE TABLE wider (id INT PRIMARY KEY, cents BIGINT); \
             INSERT INTO wider SELECT * FROM accounts; DROP TABLE accounts; \
             ALTER TABLE wider RENAME TO accounts; COMMIT",
            None,
        ),
        MySql => (
            "ALTER TABLE accounts MODIFY cents BIGINT",
            Some("SELECT count(*) FROM information_schema.processlist WHERE state LIKE '%metadata lock'"),
        ),
        Postgres => (
            "ALTER TABLE accounts ALTER cents TYPE bigint",
            Some(
                "SELECT count(*) FROM pg_stat_activity \
                 WHERE datname = current_database() AND wait_event_type = 'Lock' AND query LIKE 'ALTER%'",
            ),
        ),
    };
    rig.hold().await;
    rig.send(BATCH);
    tokio::join!(rig.database.execute(widen), async {
        if let Some(waiting) = waiting {
            rig.database.until_any("the migration to wait", waiting).await;
        }
        rig.release();
    });
    rig.send(BATCH);
    rig.database.execute("ALTER TABLE ledger ADD note TEXT").await;
    rig.check().await;
    assert!(rig.database.kind() != Postgres || rig.has_rerun(), "no statement was stale");
    rig.assert_no_attempt_counted();

    // The issue appears after 20 seconds.
    if is_long_suite() {
        // The code is deployed before the migration that it needs.
        rig.send_with(2, None, &["SELECT currency FROM accounts"], &[]);
        rig.until_failure_is_reported("currency").await;
        rig.database.execute("ALTER TABLE accounts ADD currency TEXT").await;
    }
    rig.finish().await;
}

/// Each handler switches to the schema or tree of its tenant. Other messages use the same connections in between.
async fn tenants(transaction: Transaction) {
    let Some(mut rig) = Rig::start(transaction, Shared).await else { return };
    let kind = transaction.database();
    let switch = |tenant| match kind {
        Some(MySql) => format!("USE {tenant}"),
        _ => format!("SET LOCAL search_path TO {tenant}"),
    };
    for tenant in ["red", "blue"].into_iter().filter(|_| kind.is_some()) {
        let tables = format!(
            "CREATE SCHEMA {tenant}; CREATE TABLE {tenant}.ledger (payment INT); \
             CREATE TABLE {tenant}.accounts (id INT, cents INT)"
        );
        rig.database.execute(&tables).await;
    }
    rig.hold().await;
    for _ in 0..BATCH {
        for tenant in ["red", "blue"] {
            rig.send_with(1, Some(tenant), &[&switch(tenant)], &[]);
        }
        rig.send(1);
    }
    rig.release();
    rig.check().await;

    if kind == Some(Postgres) {
        // A predefined role stands for the tenant's, because a new one would outlive the database.
        let grant = |schema| {
            format!(
                "GRANT USAGE ON SCHEMA {schema} TO pg_monitor; \
                 GRANT ALL ON ALL TABLES IN SCHEMA {schema} TO pg_monitor; \
                 GRANT ALL ON ALL SEQUENCES IN SCHEMA {schema} TO pg_monitor"
            )
        };
        rig.database.execute(&grant("red")).await;
        let as_tenant = [&switch("red"), "SET LOCAL ROLE pg_monitor"];
        rig.send_with(BATCH, Some("red"), &as_tenant, &["RESET ROLE"]);
        rig.send(BATCH);
        rig.check().await;
        rig.assert_no_attempt_counted();

        // Without `RESET ROLE`, the message fails and delays no other, until the role may store its outcome.
        let failing = rig.send_with(1, Some("red"), &as_tenant, &[]);
        rig.until("an attempt to be counted", Rig::has_counted_an_attempt).await;
        rig.send(BATCH);
        rig.check_without(failing).await;
        if is_long_suite() {
            rig.until_failure_is_reported("RESET ROLE").await;
        }
        rig.database.execute(&grant(if let Step(..) = transaction { "public" } else { "einmal" })).await;
    } else {
        rig.assert_no_attempt_counted();
    }
    rig.finish().await;
}

/// The server becomes unreachable in the middle of transactions. On SQLite, another connection keeps the write lock.
async fn outage(transaction: Transaction) {
    let Some(mut rig) = Rig::start(transaction, Shared).await else { return };
    let before = rig.send(BATCH);
    rig.check().await;
    if rig.database.kind() == Sqlite {
        rig.database.execute("BEGIN IMMEDIATE").await;
    } else {
        rig.hold().await;
        rig.database.proxy().down();
        // A connection that is not closed yet could still forward a commit.
        rig.until("the connections to break", |rig| rig.database.proxy().open() == 0).await;
        rig.release();
    }
    let during = rig.send(BATCH);
    // A step's database is a dependency, whereas an inbox's is the store, without which the process can't work.
    let (issue, is_ready) = match transaction {
        Step(..) => ("a dependency is unavailable", true),
        _ => ("the store", false),
    };
    rig.until("health to report the outage", |rig| rig.reports(issue) && rig.health().ready == is_ready)
        .await;
    assert!(rig.health().live);
    rig.check_without(before.end..during.end).await;

    if rig.database.kind() == Sqlite {
        rig.database.execute("ROLLBACK").await;
    } else {
        rig.database.proxy().resume();
    }
    rig.check().await;
    rig.assert_no_attempt_counted();
    rig.finish().await;
}

/// A failover sends no reset: all open connections go silent, idle or in any part of a transaction, and new ones work.
async fn silence(transaction: Transaction) {
    let Some(mut rig) = Rig::start_with_timeout(transaction, Shared, Some(SHORT_TIMEOUT)).await else {
        return;
    };
    rig.send(BATCH);
    rig.check().await;
    // These handlers hang in a statement of their own, and the others in their commit.
    rig.hold_with(&["SELECT 1"]).await;
    rig.database.proxy().silence();
    rig.release();
    rig.until("silent connections", |rig| rig.database.proxy().silent() > 0).await;
    if !matches!(transaction, Step(..)) {
        rig.until("health to name the cause", |rig| rig.reports("gone silent")).await;
    }
    assert!(rig.health().live);
    rig.check().await;
    rig.send_until("all silent connections to be closed", |rig| rig.database.proxy().silent() == 0).await;
    rig.finish().await;
}

//! Tests that a step's commit is as durable as its outcome, or that health says otherwise. `power_loss` in the package
//! `einmal-tests` cuts the power of SQLite.

use einmal_app::Policy;
use einmal_app::testing::Outcome::Handled;
use einmal_services::postgres::Cluster;
use einmal_services::{mariadb, server_folder, skip};

use super::pools::{self, VERSIONS};
use super::rig::{BOOK, Kind, Replica, Rig, create_tables};

#[tokio::test]
async fn postgres_with_asynchronous_commits_loses_no_row_in_a_crash() {
    let folder = server_folder().unwrap();
    let Some(server) = Cluster::make(folder.path()).unwrap() else {
        let test = "postgres_with_asynchronous_commits_loses_no_row_in_a_crash";
        skip(test, "postgres", ": this test starts its own server, so install the server binaries");
        return;
    };
    let connect = |version| pools::connect(version, &server.address(), 1);
    let relaxed = ["synchronous_commit=off", "wal_writer_delay=10s", "fsync=on"];
    server.start(&relaxed).unwrap();
    create_tables(&*connect(8)).await;
    connect(8).execute("CHECKPOINT").await;
    for (&version, rows) in VERSIONS.iter().zip(1..) {
        let replica = Replica::new(&connect(version), Policy::default());
        assert_eq!(replica.deliver(&version.to_string(), &[BOOK]).await, Handled);
        assert_eq!(replica.health(), "");
        server.kill().unwrap();
        server.start(&relaxed).unwrap();
        assert_eq!(connect(version).rows().await, rows);
    }

    server.kill().unwrap();
    server.start(&["fsync=off"]).unwrap();
    let replica = Replica::new(&connect(8), Policy::default());
    assert_eq!(replica.deliver("unsynced", &[BOOK]).await, Handled);
    assert!(replica.health().contains("`fsync = off`"), "{}", replica.health());
}

#[tokio::test]
async fn mysql_that_does_not_sync_commits_is_reported_until_it_does() {
    let Some(program) = mariadb::program_or_skip() else { return };
    let server = mariadb::Server::start(&program).unwrap();
    create_tables(&*pools::connect(8, &server.address(), 1)).await;
    for &version in VERSIONS {
        let pool = pools::connect(version, &server.address(), 1);
        let replica = Replica::new(&pool, Policy::default());
        for (level, is_reported) in [(0, true), (1, false), (2, true), (3, false)] {
            pool.execute(&format!("SET GLOBAL innodb_flush_log_at_trx_commit = {level}")).await;
            assert_eq!(replica.deliver(&format!("{version}-{level}"), &[BOOK]).await, Handled);
            assert_eq!(replica.health().contains("innodb_flush_log_at_trx_commit"), is_reported, "{level}");
        }
    }
}

pub(super) async fn commit_level_is_raised_and_never_lowered(rig: &Rig) {
    let pool = pools::connect(rig.version, &rig.url, 1);
    let replica = Replica::new(&pool, Policy::default());
    if rig.kind == Kind::Sqlite {
        let attached = rig.url.trim_start_matches("sqlite://").replace("?mode=rwc", "-attached");
        pool.execute(&format!("ATTACH '{attached}' AS \"o\"\"ther\"")).await;
        pool.execute("PRAGMA synchronous = OFF; PRAGMA \"o\"\"ther\".synchronous = NORMAL").await;
        let levels = "INSERT INTO ledger SELECT synchronous FROM pragma_database_list, pragma_synchronous(name) \
                      WHERE file <> ''";
        assert_eq!(replica.deliver("a", &[levels]).await, Handled);
        pool.execute(levels).await;
        assert_eq!(pool.number("SELECT CAST(group_concat(payment, '') AS INT) FROM ledger").await, 3301);
        return;
    }
    pool.execute(
        "CREATE TABLE levels (level text); \
         CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS \
             $$ BEGIN INSERT INTO levels VALUES (current_setting('synchronous_commit')); RETURN NULL; END $$; \
         CREATE CONSTRAINT TRIGGER record AFTER INSERT ON ledger INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION record()",
    )
    .await;
    for (id, session, own, expected) in [
        ("a", "off", "SELECT", "on"),
        ("b", "local", "SELECT", "on"),
        ("c", "remote_apply", "SELECT", "remote_apply"),
        ("d", "on", "SET LOCAL synchronous_commit = off", "on"),
        ("e", "off", "SET LOCAL synchronous_commit = remote_apply", "remote_apply"),
    ] {
        pool.execute(&format!("DELETE FROM levels; SET synchronous_commit = {session}")).await;
        assert_eq!(replica.deliver(id, &[BOOK, own]).await, Handled);
        pool.execute(&format!(
            "DELETE FROM levels WHERE level <> '{expected}' OR current_setting('synchronous_commit') <> '{session}'"
        ))
        .await;
        assert_eq!(pool.number("SELECT count(*) FROM levels").await, 1, "{session}, {own}");
    }
}

pub(super) async fn database_without_a_journal_is_reported(rig: &Rig) {
    let pool = pools::connect(rig.version, &rig.url, 1);
    let replica = Replica::new(&pool, Policy::default());
    for (mode, is_reported) in [("OFF", true), ("DELETE", false), ("MEMORY", true), ("TRUNCATE", false)] {
        pool.execute(&format!("PRAGMA journal_mode = {mode}")).await;
        assert_eq!(replica.deliver(mode, &[BOOK]).await, Handled);
        assert_eq!(replica.health().contains("journal_mode"), is_reported, "{mode}");
    }
}

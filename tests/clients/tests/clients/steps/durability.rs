//! Tests that a step's commit is as durable as its outcome, or that health says otherwise. The table in `incidents` crashes
//! the servers, and `power_loss` in the package `einmal-tests` cuts the power of SQLite.

use einmal_app::Policy;
use einmal_app::testing::Outcome::Handled;

use super::pools;
use super::rig::{BOOK, Kind, Replica, Rig};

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

//! Tests of steps that switch to a tenant's schema or role, and of sessions with stale prepared statements.

use einmal_app::Policy;
use einmal_app::testing::Outcome::{Handled, Postponed, Retry};
use einmal_services::proxy::{Action, Direction, Hook};

use super::pools;
use super::rig::{BOOK, Kind, Replica, Rig};

pub(super) async fn step_writes_to_a_tenants_schema(rig: &Rig) {
    let tenant = format!("tenant_{:x}", rand::random::<u64>());
    rig.pool.execute(&format!("CREATE SCHEMA {tenant}; CREATE TABLE {tenant}.ledger (payment INT)")).await;
    let switches = match rig.kind {
        Kind::MySql => vec![format!("USE {tenant}")],
        _ => vec![format!("SET LOCAL search_path TO {tenant}"), format!("SET search_path TO {tenant}")],
    };
    let pool = pools::connect(rig.version, &rig.url, 1);
    for switch in &switches {
        // The second replica has lost the store, so it needs the row of the first.
        for replica in [(); 2].map(|()| Replica::new(&pool, Policy::default())) {
            assert_eq!(replica.deliver(switch, &[switch, BOOK]).await, Handled, "{}", replica.last_error());
        }
    }
    assert_eq!(pool.rows().await, 0);
    pool.execute(&format!("INSERT INTO ledger SELECT * FROM {tenant}.ledger; DROP TABLE {tenant}.ledger"))
        .await;
    pool.execute(&format!("DROP SCHEMA {tenant}")).await;
    assert_eq!(usize::try_from(pool.rows().await), Ok(switches.len()));
}

pub(super) async fn role_without_access_to_the_table_is_explained(rig: &Rig) {
    let (replica, switch) = (rig.replica(), "SET LOCAL ROLE pg_monitor");
    assert_eq!(replica.deliver("a", &[BOOK, switch]).await, Retry);
    assert!(
        replica.last_error().contains("`SET CONSTRAINTS ALL IMMEDIATE; RESET ROLE`"),
        "{}",
        replica.last_error()
    );
    assert_eq!(replica.deliver("b", &[BOOK, switch, "RESET ROLE"]).await, Handled);
}

/// Like a pooler, this leaves prepared statements in the server's session when the client closes them.
struct RetainsStatements;

impl Hook for RetainsStatements {
    async fn on_frame(&self, _: Direction, frame: &mut Vec<u8>) -> Action {
        for at in 0..frame.len() {
            // A `Close` message then names a portal instead.
            if frame[at..].starts_with(b"C\0\0\0") && frame.get(at + 5..at + 10) == Some(b"Ssqlx") {
                frame[at + 5] = b'P';
            }
        }
        Action::Forward
    }
}

pub(super) async fn widened_column_counts_no_attempt_and_ends_only_a_poolers_session(rig: &Rig) {
    const READ: &str = "$SELECT cents FROM accounts";
    const SESSION: &str = "SELECT pg_backend_pid()::int8";
    let (_proxy, pooled) = rig.behind(|| RetainsStatements).await;
    let direct = pools::connect(rig.version, &rig.url, 1);
    for (pool, wider, is_ended) in [(direct, "bigint", false), (pooled, "numeric", true)] {
        let replica = Replica::new(&pool, Policy::default());
        assert_eq!(replica.deliver(&format!("before {wider}"), &[READ, BOOK]).await, Handled);
        let session = pool.number(SESSION).await;
        rig.pool.execute(&format!("ALTER TABLE accounts ALTER cents TYPE {wider}")).await;
        for expected in [Postponed, Handled] {
            assert_eq!(replica.deliver(wider, &[READ, BOOK]).await, expected, "{}", replica.last_error());
        }
        assert_eq!(pool.number(SESSION).await != session, is_ended);
    }
    assert_eq!(rig.pool.rows().await, 4);
}

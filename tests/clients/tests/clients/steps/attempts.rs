//! Tests of errors that look like an outage, and of rollbacks that leave writes behind.

use einmal_app::Policy;
use einmal_app::testing::Outcome::{DeadLettered, Postponed, Retry};

use super::rig::{BOOK, Kind, Replica, Rig};
use super::{VIOLATION, pools};

pub(super) async fn error_that_a_message_causes_counts_from_its_second_occurrence(rig: &Rig) {
    let causes: &[_] = match rig.kind {
        Kind::Sqlite => &[("&PRAGMA busy_timeout = 1; INSERT INTO ledger VALUES (0)", "not the pool")],
        Kind::MySql => &[
            ("BEGIN NOT ATOMIC ROLLBACK; END", "already ended"),
            ("KILL CONNECTION_ID()", "connection"),
            ("?KILL CONNECTION_ID()", "connection"),
            ("KILL QUERY CONNECTION_ID()", "interrupted"),
            (
                "SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1114, MESSAGE_TEXT = 'The table \\'(temporary)\\' is full'",
                "is full",
            ),
        ],
        Kind::Postgres => &[
            ("SELECT pg_terminate_backend(pg_backend_pid())", "connection"),
            ("?SELECT pg_terminate_backend(pg_backend_pid())", "connection"),
            ("SET TRANSACTION READ ONLY", "read-only"),
        ],
    };
    for (cause, explanation) in causes {
        let replica = Replica::new(&rig.pool, Policy::builder().max_attempts(2).build().unwrap());
        for expected in [Postponed, Retry, DeadLettered] {
            assert_eq!(
                replica.deliver("a", &[BOOK, cause]).await,
                expected,
                "{cause}: {}",
                replica.last_error()
            );
            assert!(replica.last_error().contains(explanation), "{cause}: {}", replica.last_error());
        }
    }
    assert_eq!(rig.pool.rows().await, 0);
}

pub(super) async fn rollback_that_leaves_writes_parks_the_message(rig: &Rig) {
    let (script, explanation) = if rig.kind == Kind::MySql {
        rig.pool.execute("ALTER TABLE ledger ENGINE = MyISAM").await;
        (["SELECT 1", BOOK, VIOLATION], "InnoDB")
    } else {
        (["ROLLBACK", BOOK, VIOLATION], "already ended")
    };
    let pool = pools::connect(rig.version, &rig.url, 1);
    let replica = Replica::new(&pool, Policy::default());
    assert_eq!(replica.deliver("a", &script).await, DeadLettered);
    let error = replica.last_error();
    assert!(error.contains(explanation) && error.contains("booking"), "{error}");
    assert_eq!(replica.deliver("b", &[VIOLATION]).await, Retry);
    assert_eq!((rig.pool.rows().await, replica.sent().await), (1, vec![]));
    assert_eq!(replica.deliver("c", &[script[0], BOOK, pools::PANIC]).await, DeadLettered);
}

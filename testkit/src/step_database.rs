//! Checks an implementation of [`StepDatabase`] against its contract.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a check fails by panicking")]

use std::marker::PhantomData;
use std::ops::Deref;
use std::pin::pin;
use std::time::Duration;

use einmal::__private::step_row;
use einmal::{StepDatabase, StepRow};
use futures_util::future::maybe_done;
use tokio::time::{sleep, timeout};

const TIMEOUT: Duration = Duration::from_secs(60);
/// How long a second transaction gets to overtake the first. A correct database passes at any speed.
const HEAD_START: Duration = Duration::from_millis(200);
/// The `keep_until` of rows that are not to be purged. It needs more than 32 bits.
const LATE: i64 = 1 << 40;

/// Checks that `database` is fit for [`Steps::transaction`](einmal::Steps::transaction). Use a test database that allows
/// two connections.
///
/// `write` inserts one row into a table of yours, and `count` returns the number of committed rows in that table.
///
/// Only you can make your database fail, so this does not check durability, the timeouts, which errors are transient, or
/// a commit after an ignored error.
///
/// # Panics
/// If the database breaks a rule, which the message names.
pub async fn check_step_database<D: StepDatabase<M>, M>(
    database: &D,
    write: impl AsyncFn(&mut <D::Tx as Deref>::Target),
    count: impl AsyncFn() -> u64,
) {
    let test = Test(database, PhantomData);
    let before = count().await;
    for is_dropped in [false, true] {
        let row = new_row();
        let (mut tx, value) = test.begin(&row).await;
        assert!(value == row.value, "`begin` must return the value of a row that it inserts");
        write(&mut *tx).await;
        match is_dropped {
            true => drop(tx),
            false => database.rollback(tx).await.unwrap(),
        }
        assert!(test.read(&row).await.is_none(), "the row must be rolled back with its transaction");
        assert_eq!(count().await, before, "the step's writes must be rolled back with their transaction");
    }

    let mut row = new_row();
    let (mut tx, _) = test.begin(&row).await;
    write(&mut *tx).await;
    row.value = (0..=u8::MAX).cycle().take(257 << 10).collect();
    database.commit(tx, &row).await.unwrap();
    assert_eq!(count().await, before + 1, "`commit` must commit the step's writes");
    assert!(test.read(&row).await == Some(row.value), "`begin` must return the whole committed value");

    test.check_locks().await;
    test.check_purge().await;
    assert!(!database.is_transient(&std::fmt::Error), "an unrelated error must not be transient");
}

fn new_row() -> StepRow {
    row_with_id(&format!("{:032x}", rand::random::<u128>()))
}

fn row_with_id(id: &str) -> StepRow {
    step_row(id.to_owned(), rand::random::<[u8; 16]>().into(), LATE, TIMEOUT)
}

struct Test<'a, D, M>(&'a D, PhantomData<M>);

impl<D: StepDatabase<M>, M> Test<'_, D, M> {
    /// Retries, because `begin` may fail instead of waiting for a lock.
    async fn begin(&self, row: &StepRow) -> (D::Tx, Vec<u8>) {
        let mut last_error = None;
        let retries = async {
            loop {
                match self.0.begin(row).await {
                    Ok(begun) => return begun,
                    Err(error) => last_error = Some(error),
                }
                sleep(Duration::from_millis(10)).await;
            }
        };
        let begun = timeout(TIMEOUT, retries).await;
        begun.map_err(|_| last_error).expect("`begin` must succeed once other transactions have ended")
    }

    async fn read(&self, row: &StepRow) -> Option<Vec<u8>> {
        let probe = row_with_id(&row.id);
        let (tx, value) = self.begin(&probe).await;
        self.0.rollback(tx).await.unwrap();
        (value != probe.value).then_some(value)
    }

    async fn check_locks(&self) {
        let id = new_row().id;
        for kind in ["a new", "an existing"] {
            let row = row_with_id(&id);
            let (tx, _) = self.begin(&row).await;
            let mut second = pin!(maybe_done(self.read(&row)));
            assert!(timeout(HEAD_START, &mut second).await.is_err(), "`begin` must lock {kind} row");
            tokio::join!(self.0.commit(tx, &row), &mut second).0.unwrap();
            let value = second.take_output().flatten();
            assert!(
                value.as_ref() == Some(&row.value),
                "a `begin` that has waited must return the new value"
            );
        }
    }

    async fn check_purge(&self) {
        let mut rows = Vec::new();
        for keep_until in [1, 2, 3, 4, i64::MAX] {
            let mut row = new_row();
            let (tx, _) = self.begin(&row).await;
            row.keep_until = keep_until;
            self.0.commit(tx, &row).await.unwrap();
            rows.push(row);
        }
        for (commits, limit, expected, rule) in [
            (false, 9, 5, "`purge` must be rolled back with its transaction"),
            (true, 2, 3, "`purge` must delete `limit` rows, by the `keep_until` of their commit"),
            (true, 9, 2, "`purge` must delete exactly the rows below `before`"),
        ] {
            let own = new_row();
            let mut remaining = 0;
            let (mut tx, _) = self.begin(&own).await;
            self.0.purge(&mut tx, 4, limit).await.unwrap();
            if commits { self.0.commit(tx, &own) } else { self.0.rollback(tx) }.await.unwrap();
            for row in &rows {
                remaining += usize::from(self.read(row).await.is_some());
            }
            assert_eq!(remaining, expected, "{rule}");
        }
    }
}

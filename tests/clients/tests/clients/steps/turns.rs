//! On SQLite, steps take turns, and leave the pool and some time to the application.

use std::cell::Cell;
use std::time::Duration;

use einmal_app::Policy;
use einmal_app::testing::Outcome::{Handled, Postponed};
use einmal_test_support::service::until;
use futures_util::FutureExt;
use futures_util::future::join_all;

use super::pools::{self, PAUSE, SLOW, VERSIONS};
use super::rig::{BOOK, Replica, Rig, create_tables};

pub(super) async fn waiting_steps_hold_no_connection(rig: &Rig) {
    let holder = rig.replica();
    let holding = holder.until_paused("a", &[BOOK, PAUSE]).await;
    // This pool has another spelling of the path, and possibly another version of sqlx.
    let pool = pools::connect(VERSIONS[0], &rig.url.replace("/steps_", "/./steps_"), 10);
    // The lock timeout is a third of the lease.
    let policy = Policy::builder().lease(Duration::from_secs(3)).build().unwrap();
    let waiters = ["b", "c", "d", "e"].map(|id| (id, Replica::new(&pool, policy)));

    let patient = Replica::new(&pool, Policy::default());
    let mut cancelled = patient.deliver("f", &[BOOK]).boxed_local();
    let outcomes = tokio::select! {
        outcomes = join_all(waiters.iter().map(|(id, waiter)| waiter.deliver(id, &[BOOK]))) => outcomes,
        outcome = &mut cancelled => panic!("{outcome:?}: {}", patient.last_error()),
    };
    assert_eq!(outcomes, vec![Postponed; 4]);
    // One connection has read the path.
    assert_eq!(pool.size(), 1);
    assert!(waiters[0].1.last_error().contains("another step"), "{}", waiters[0].1.last_error());

    drop((cancelled, holding));
    join_all(waiters.iter().map(|(id, waiter)| waiter.settle(id, &[BOOK]))).await;
    assert_eq!(rig.pool.rows().await, 4);
}

pub(super) async fn step_on_another_database_does_not_wait(rig: &Rig) {
    let (mut replicas, mut holding) = (vec![rig.replica()], Vec::new());
    for (name, mode) in [("/file_", "mode=rwc"), ("/one_", "mode=memory"), ("/two_", "mode=memory")] {
        let pool =
            pools::connect(rig.version, &rig.url.replace("/steps_", name).replace("mode=rwc", mode), 1);
        create_tables(&*pool).await;
        replicas.push(Replica::new(&pool, Policy::default()));
    }
    for replica in &replicas {
        holding.push(replica.until_paused("a", &[BOOK, PAUSE]).await);
    }
    assert_eq!(join_all(holding).await, vec![Handled; 4]);
}

pub(super) async fn application_writes_between_steps(rig: &Rig) {
    rig.pool.execute("PRAGMA journal_mode = WAL").await;
    let (handled, is_done) = (Cell::new(0), Cell::new(false));
    let steps = join_all((0..4).map(async |handler| {
        let replica = rig.replica();
        while !is_done.get() {
            let id = format!("{handler}-{}", handled.get());
            assert_eq!(replica.deliver(&id, &[BOOK, SLOW]).await, Handled, "{}", replica.last_error());
            handled.set(handled.get() + 1);
        }
    }));
    let application = async {
        for _ in 0..4 {
            let before = handled.get();
            until("another step to finish", || handled.get() > before).await;
            // This fails with `database is locked` if the steps leave no gap.
            rig.pool.execute(BOOK).await;
        }
        is_done.set(true);
    };
    tokio::join!(steps, application);
    assert_eq!(rig.pool.rows().await, handled.get() + 4);
}

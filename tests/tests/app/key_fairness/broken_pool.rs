//! A pool that can't open connections, while the store's own connections work.

use std::sync::{Arc, Mutex};

use einmal_app::{State, handler};
use einmal_services::wait::until_async;
use sqlx::PgPool;

use super::{ORDERS, SECOND, Shop, Tx, single};
use crate::common::{TIMEOUT, until};

/// In its first run, this makes new connections fail, and ends the only one that the pool has.
async fn break_pool(State(pool): State<Arc<Mutex<Option<PgPool>>>>, tx: &mut Tx) -> anyhow::Result<()> {
    let Some(pool) = pool.lock().unwrap().take() else { return Ok(()) };
    pool.set_connect_options(pool.connect_options().as_ref().clone().database("missing"));
    sqlx::query("SELECT pg_terminate_backend(pg_backend_pid())").execute(&mut **tx).await?;
    Ok(())
}

#[tokio::test]
async fn pool_that_cannot_connect_fails_readiness_until_it_is_repaired() {
    let Some(shop) = Shop::open(1).await else { return };
    let working = shop.pool.connect_options().as_ref().clone();
    let breaking = handler(break_pool).with_state(Arc::new(Mutex::new(Some(shop.pool.clone()))));
    shop.run(single(), breaking, async |run| {
        let is_reported =
            || run.service.health().reasons.concat().contains("the connection pool can't connect");
        until_async("the health issue", TIMEOUT, async || {
            shop.clock.skip(SECOND / 4).await;
            is_reported()
        })
        .await;
        assert!(!run.service.health().ready);
        assert_eq!((run.settled)(), 0);

        shop.pool.set_connect_options(working);
        // This ends the longest pause between two tries.
        shop.clock.skip(10 * SECOND).await;
        until("all orders", || (run.settled)() == ORDERS).await;
        until("the readiness", || run.service.health().ready).await;
    })
    .await;
}

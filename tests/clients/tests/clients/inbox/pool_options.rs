//! The options for a sqlx pool that `docs/operations/postgresql.md` shows.

use std::time::Duration;

use sqlx::{Connection, postgres::PgPoolOptions};

/// Closes a returned connection that does not respond within `limit`, such as five seconds.
pub(crate) fn pool_options(limit: Duration) -> PgPoolOptions {
    PgPoolOptions::new().after_release(move |connection, _| {
        Box::pin(async move {
            tokio::time::timeout(limit, connection.ping()).await.map_err(std::io::Error::from)??;
            Ok(true)
        })
    })
}

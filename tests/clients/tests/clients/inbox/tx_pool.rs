//! The `TxPool` for deadpool-postgres that `docs/guides/other-clients.md` shows.

use deadpool_postgres::tokio_postgres::{Error, types::Type};
use deadpool_postgres::{Client, Pool, PoolError};
use einmal_app::postgres::{ClientError, Inbox, TxPool};
use einmal_app::store;
use futures_util::FutureExt;

pub(crate) struct AppPool(pub(crate) Pool);

/// A connection in a transaction. The transaction type of tokio-postgres can't own its connection.
pub(crate) struct AppTx {
    pub(crate) client: Client,
    is_open: bool,
}

impl Drop for AppTx {
    fn drop(&mut self) {
        if self.is_open {
            // The first poll queues the statement, so it precedes those of the connection's next user.
            let _ = self.client.batch_execute("ROLLBACK").now_or_never();
        }
    }
}

#[async_trait::async_trait]
impl TxPool for AppPool {
    type Tx = AppTx;
    /// Einmal looks for this type in a handler's errors, so it must be the type that statements return.
    type Error = Error;

    async fn begin(&self) -> Result<AppTx, Error> {
        let client = self.0.get().await.map_err(|error| match error {
            PoolError::Backend(error) => error,
            other => {
                tracing::warn!("the pool has no connection: {other}");
                Error::__private_api_timeout() // tokio-postgres has no other constructor.
            }
        })?;
        // This value exists before `BEGIN` is sent, so a cancelled call rolls back too.
        let tx = AppTx { client, is_open: true };
        let begin = tokio::time::timeout(std::time::Duration::from_secs(5), tx.client.batch_execute("BEGIN"));
        begin.await.map_err(|_| Error::__private_api_timeout())??;
        Ok(tx)
    }

    async fn execute(tx: &mut AppTx, sql: &str, params: &[String]) -> Result<u64, Error> {
        let statement = tx.client.prepare_typed_cached(sql, &vec![Type::TEXT; params.len()]).await?;
        tx.client.execute_raw(&statement, params).await
    }

    async fn commit(mut tx: AppTx) -> Result<(), Error> {
        tx.client.batch_execute("COMMIT").await?;
        tx.is_open = false;
        Ok(())
    }

    fn explain(error: &Error) -> ClientError {
        match error.as_db_error() {
            Some(db) => ClientError::Server { state: db.code().code().into(), message: db.message().into() },
            None if error.is_closed() => ClientError::Connection(error.to_string()),
            None => ClientError::Other(error.to_string()),
        }
    }

    async fn clear_statement_cache(tx: &mut AppTx) -> Result<(), Error> {
        tx.client.statement_cache.clear();
        Ok(())
    }

    fn max_connections(&self) -> Option<usize> {
        Some(self.0.status().max_size)
    }
}

/// Returns the store for `Service::builder`. `url` is the address of the pool's database.
pub(crate) async fn inbox(url: &str, pool: Pool) -> anyhow::Result<Inbox<AppPool>> {
    Ok(Inbox::new(store::postgres(url).await?, AppPool(pool)).await?)
}

//! The [`TxPool`](super::TxPool) implementation for SeaORM, which builds on that of its sqlx pool. It is a macro, because
//! each SeaORM version has its own types.
//!
//! A SeaORM transaction hides its sqlx connection, so a connection with stale statements is replaced, not cleared.

use std::sync::LazyLock;

use tracing::instrument::WithSubscriber;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Level};

/// Hides a statement from SeaORM's trace span, which would record results and outgoing messages among the parameters.
async fn untraced<T>(statement: impl Future<Output = T>) -> T {
    // `Dispatch::none` is not registered, so it could disable SeaORM's callsites for the whole program.
    static SILENT: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(NoSubscriber::default()));
    // Setting a subscriber in a program that has none would stop its events from reaching the `log` crate.
    if tracing::span_enabled!(target: "sea_orm::database::transaction", Level::TRACE) {
        statement.with_subscriber(SILENT.clone()).await
    } else {
        statement.await
    }
}

macro_rules! pool {
    ($orm:ident, $execute:ident, $is_postgres:pat) => {
        use std::error::Error;

        use async_trait::async_trait;
        use futures_util::future::{BoxFuture, FutureExt};
        use $orm::sqlx::{self, PgPool};
        use $orm::{
            ConnAcquireErr, ConnectionTrait, DatabaseConnection, DatabaseTransaction, DbBackend, DbErr,
            RuntimeErr, Statement, TransactionError, Value,
        };

        use crate::{ClientError, PostgresConfigBuilder, TxPool};

        /// SeaORM's own accessor panics for another database, a mock or a proxy.
        fn sqlx_pool(db: &DatabaseConnection) -> Option<&PgPool> {
            matches!(db, $is_postgres).then(|| db.get_postgres_connection_pool())
        }

        /// Works like `begin::close`, but in an aborted transaction, and without a prepared statement.
        async fn close(tx: &DatabaseTransaction) {
            let sql = "ROLLBACK AND CHAIN; SET LOCAL idle_in_transaction_session_timeout = 1";
            for _ in 0..10 {
                if tx.execute_unprepared(sql).await.is_err() {
                    return;
                }
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
        }

        #[async_trait]
        impl TxPool for DatabaseConnection {
            type Tx = DatabaseTransaction;
            type Error = DbErr;

            async fn begin(&self) -> Result<Self::Tx, DbErr> {
                sqlx_pool(self)
                    .ok_or_else(|| DbErr::Custom("an inbox needs a connection to PostgreSQL".to_owned()))?;
                $orm::TransactionTrait::begin(self).await
            }

            async fn execute(tx: &mut Self::Tx, sql: &str, params: &[String]) -> Result<u64, DbErr> {
                let values = params.iter().cloned().map(Value::from);
                let statement = Statement::from_sql_and_values(DbBackend::Postgres, sql, values);
                let result = super::untraced(tx.$execute(statement)).await;
                // The session has lost its prepared statements, as after `DISCARD ALL`, so it would fail every time.
                if let Err(ClientError::Server { state, .. }) = result.as_ref().map_err(Self::explain)
                    && state == "26000"
                {
                    close(tx).await;
                }
                Ok(result?.rows_affected())
            }

            async fn commit(tx: Self::Tx) -> Result<(), DbErr> {
                // A nested transaction does not borrow its parent, so it can outlive the handler. SeaORM's commit would
                // then only release a savepoint, and the message would be acknowledged without its outcome.
                tx.execute_unprepared("COMMIT AND CHAIN").await?;
                // This ends the empty chained transaction, so its result does not affect the outcome.
                let _ = tx.commit().await;
                Ok(())
            }

            fn __private_close<T>(call: T) {
                crate::silence::drop_without_tasks(call);
            }

            fn __private_is_closable() -> bool {
                true
            }

            fn __private_roll_back(tx: Self::Tx) -> Option<BoxFuture<'static, ()>> {
                Some(tx.rollback().map(drop).boxed())
            }

            fn __private_close_idle(&self) {
                if let Some(pool) = sqlx_pool(self) {
                    pool.__private_close_idle();
                }
            }

            fn max_connections(&self) -> Option<usize> {
                sqlx_pool(self)?.max_connections()
            }

            fn store_config(&self) -> Option<PostgresConfigBuilder> {
                sqlx_pool(self)?.store_config()
            }

            fn explain(error: &DbErr) -> ClientError {
                match error {
                    DbErr::Conn(RuntimeErr::SqlxError(cause))
                    | DbErr::Exec(RuntimeErr::SqlxError(cause))
                    | DbErr::Query(RuntimeErr::SqlxError(cause)) => PgPool::explain(cause),
                    DbErr::ConnectionAcquire(ConnAcquireErr::Timeout) => {
                        PgPool::explain(&sqlx::Error::PoolTimedOut)
                    }
                    DbErr::ConnectionAcquire(_) | DbErr::Conn(_) => {
                        ClientError::Connection(error.to_string())
                    }
                    _ => ClientError::Other(error.to_string()),
                }
            }
        }

        /// Returns the source of the sqlx error in the SeaORM types that don't report that error as their source.
        pub(crate) fn hidden_source<'a>(
            error: &'a (dyn Error + 'static),
        ) -> Option<&'a (dyn Error + 'static)> {
            if let Some(RuntimeErr::SqlxError(cause)) = error.downcast_ref() {
                return cause.source();
            }
            let (TransactionError::Connection(cause) | TransactionError::Transaction(cause)) =
                error.downcast_ref::<TransactionError<DbErr>>()?;
            match cause {
                DbErr::Conn(cause) | DbErr::Exec(cause) | DbErr::Query(cause) => hidden_source(cause),
                _ => None,
            }
        }
    };
}

#[cfg(feature = "sea-orm-1")]
pub(crate) mod v1 {
    pool!(sea_orm, execute, DatabaseConnection::SqlxPostgresPoolConnection(_));
}

#[cfg(feature = "sea-orm-2")]
pub(crate) mod v2 {
    use sea_orm_2::DatabaseConnectionType::SqlxPostgresPoolConnection;

    pool!(sea_orm_2, execute_raw, DatabaseConnection { inner: SqlxPostgresPoolConnection(_), .. });
}

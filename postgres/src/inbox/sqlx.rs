//! The [`TxPool`] implementation for sqlx. It is a macro, because each sqlx version has its own types.

use async_trait::async_trait;

use super::{ClientError, TxPool};

macro_rules! pool {
    ($sqlx:ident, $trusted:path) => {
        #[async_trait]
        impl TxPool for $sqlx::PgPool {
            type Tx = $sqlx::Transaction<'static, $sqlx::Postgres>;
            type Error = $sqlx::Error;

            async fn begin(&self) -> Result<Self::Tx, Self::Error> {
                self.begin().await
            }

            async fn execute(tx: &mut Self::Tx, sql: &str, params: &[String]) -> Result<u64, Self::Error> {
                let query = params.iter().fold($sqlx::query($trusted(sql)), |query, param| query.bind(param));
                Ok(query.execute(&mut **tx).await?.rows_affected())
            }

            async fn commit(tx: Self::Tx) -> Result<(), Self::Error> {
                tx.commit().await
            }

            async fn clear_statement_cache(tx: &mut Self::Tx) -> Result<(), Self::Error> {
                $sqlx::Connection::clear_cached_statements(&mut **tx).await
            }

            fn explain(error: &Self::Error) -> ClientError {
                use $sqlx::Error::{Database, Io, PoolClosed, PoolTimedOut, Tls};
                match error {
                    Database(server_error) => ClientError::Server {
                        state: server_error.code().unwrap_or_default().into_owned(),
                        message: server_error.message().to_owned(),
                    },
                    Io(_) | Tls(_) | PoolTimedOut | PoolClosed => ClientError::Connection(error.to_string()),
                    _ => ClientError::Other(error.to_string()),
                }
            }
        }
    };
}

#[cfg(feature = "sqlx-0_8")]
pool!(sqlx, std::convert::identity);
#[cfg(feature = "sqlx-0_9")]
pool!(sqlx_0_9, sqlx_0_9::AssertSqlSafe);

//! Implements [`StepDatabase`] for the pools of each version of sqlx.
//!
//! A step holds its connection instead of a `sqlx::Transaction`, which would return the connection to the pool with
//! MySQL's changed settings, or in the middle of a statement that hangs.
//!
//! Invariant: A connection returns to its pool without a transaction, and with its own settings.
//! Tested by `connection_returns_to_the_pool_unchanged`.

use async_trait::async_trait;
use einmal::{Failure, StepDatabase};
use futures_util::future::BoxFuture;

use super::dialect::Dialect;

const MISSING_TABLE: &str = "the table `einmal_step_results` does not exist: call `einmal_app::step_table::create`, or \
    add the SQL in that module to your migrations";
const ENDED_EARLY: &str =
    "its transaction has already ended, because its function committed or ignored an error";

fn may_have_written() -> Failure {
    Failure::park(format!("{ENDED_EARLY}; undo the writes that it has left before you redrive"))
}

/// The marker that lets this crate implement [`StepDatabase`] for sqlx's types.
#[derive(Debug)]
pub struct Sqlx;

/// A pool of a supported version of sqlx.
#[async_trait]
#[diagnostic::on_unimplemented(
    message = "the table for steps can't be created with `{Self}`",
    note = "pass a `&sqlx::Pool`, and enable the feature of einmal-app for its version: `sqlx` for 0.8, or `sqlx-0_9`"
)]
pub trait StepPool {
    /// That version's `sqlx::Error`.
    type Error;

    /// See [`create`](super::create).
    async fn create_table(&self) -> Result<(), Self::Error>;
}

/// On SQLite, finishes `call` even if the step is cancelled. A cancelled call costs its connection, and an in-memory
/// database would be lost with it. A call to a server must remain cancellable, because it can hang.
async fn shielded<T: Send + 'static>(
    dialect: Dialect,
    call: BoxFuture<'static, Result<T, Failure>>,
) -> Result<T, Failure> {
    if dialect == Dialect::Sqlite {
        tokio::spawn(call).await.map_err(Failure::unavailable)?
    } else {
        call.await
    }
}

macro_rules! implement {
    ($sqlx:ident, $manager:path, $raw:path, $($arguments:tt)+) => {
        use std::ops::{Deref, DerefMut};

        use einmal::StepRow;
        use $manager;
        use $sqlx::database::HasStatementCache;
        use $sqlx::error::DatabaseError;
        use $sqlx::pool::PoolConnection;
        use $sqlx::{ColumnIndex, Connection, Database, Decode, Encode, Error, Executor, IntoArguments, Pool, Row, Type};

        use super::super::dialect::{PROBE, RELEASE, RESTORE_MYSQL, SAVEPOINT};
        use super::*;

        /// A driver of sqlx. This trait states the bounds on its types once.
        pub trait Driver: Database + HasStatementCache {
            /// Runs statements without parameters, and returns the bytes in their last row, if there is one.
            fn run<'a>(connection: &'a mut Self::Connection, sql: &'a str) -> BoxFuture<'a, Result<Vec<u8>, Error>>;

            /// Runs a statement whose parameters are the columns of `row`.
            fn update<'a>(
                connection: &'a mut Self::Connection,
                sql: &'static str,
                row: StepRow,
            ) -> BoxFuture<'a, Result<Vec<Self::Row>, Error>>;
        }

        impl<DB: Database + HasStatementCache> Driver for DB
        where
            for<'c> &'c mut DB::Connection: Executor<'c, Database = DB>,
            Vec<u8>: Type<DB> + for<'q> Encode<'q, DB> + for<'r> Decode<'r, DB>,
            String: Type<DB> + for<'q> Encode<'q, DB>,
            i64: Type<DB> + for<'q> Encode<'q, DB>,
            usize: ColumnIndex<DB::Row>,
            $($arguments)+
        {
            fn run<'a>(connection: &'a mut DB::Connection, sql: &'a str) -> BoxFuture<'a, Result<Vec<u8>, Error>> {
                let rows = connection.fetch_all($raw(sql));
                Box::pin(async move { rows.await?.last().map_or(Ok(Vec::new()), |row| row.try_get_unchecked(0)) })
            }

            fn update<'a>(
                connection: &'a mut DB::Connection,
                sql: &'static str,
                row: StepRow,
            ) -> BoxFuture<'a, Result<Vec<DB::Row>, Error>> {
                connection.fetch_all($sqlx::query::<DB>(sql).bind(row.value).bind(row.keep_until).bind(row.id))
            }
        }

        /// A connection with an open transaction.
        #[derive(Debug)]
        pub struct Tx<DB: Driver> {
            connection: scopeguard::ScopeGuard<PoolConnection<DB>, fn(PoolConnection<DB>)>,
            dialect: Dialect,
            has_inserted: bool,
        }

        impl<DB: Driver> Deref for Tx<DB> {
            type Target = DB::Connection;

            fn deref(&self) -> &DB::Connection {
                &self.connection
            }
        }

        impl<DB: Driver> DerefMut for Tx<DB> {
            fn deref_mut(&mut self) -> &mut DB::Connection {
                &mut self.connection
            }
        }

        impl<DB: Driver> Tx<DB> {
            fn new(connection: PoolConnection<DB>, dialect: Dialect, on_drop: fn(PoolConnection<DB>)) -> Self {
                Self { connection: scopeguard::guard(connection, on_drop), dialect, has_inserted: false }
            }

            fn close(connection: PoolConnection<DB>) {
                drop(connection.detach());
            }

            fn roll_back_sqlite(connection: PoolConnection<DB>) {
                let tx = Self::new(connection, Dialect::Sqlite, Self::close);
                if let Ok(runtime) = tokio::runtime::Handle::try_current() {
                    runtime.spawn(tx.rollback());
                }
            }

            async fn begin(pool: Pool<DB>, dialect: Dialect, row: StepRow) -> Result<(Self, Vec<u8>), Failure> {
                let on_drop = if dialect == Dialect::Sqlite { Self::roll_back_sqlite } else { Self::close };
                let mut tx = Self::new(pool.acquire().await?, dialect, Self::close);
                // sqlx must know of the transaction, so that a nested one becomes a savepoint.
                std::mem::forget(Connection::begin(&mut *tx).await?);
                let mut tx = Self::new(scopeguard::ScopeGuard::into_inner(tx.connection), dialect, on_drop);
                let value = DB::run(&mut tx, &dialect.lock(&row)).await.map_err(|error| {
                    let is_missing = check(&error, dialect, Dialect::is_missing_table);
                    if is_missing { Failure::unavailable(MISSING_TABLE) } else { error.into() }
                })?;
                tx.has_inserted = value == row.value;
                Ok((tx, value))
            }

            async fn commit(mut self, row: StepRow) -> Result<(), Failure> {
                let dialect = self.dialect;
                if dialect != Dialect::Postgres && let Err(error) = DB::run(&mut self, RELEASE).await {
                    return Err(if is_transient(&error, dialect) {
                        error.into()
                    } else if dialect == Dialect::MySql && self.has_inserted {
                        // If it was a commit rather than a deadlock, the next attempt finds the row without a result.
                        Failure::unavailable(ENDED_EARLY)
                    } else {
                        may_have_written()
                    });
                }
                if DB::update(&mut self, dialect.update(), row).await?.is_empty() && dialect == Dialect::Postgres {
                    return Err(may_have_written());
                }
                DB::TransactionManager::commit(&mut *self).await?;
                self.release().await;
                Ok(())
            }

            async fn rollback(mut self) -> Result<(), Failure> {
                if self.dialect == Dialect::Sqlite {
                    // If SQLite has rolled back by itself, this begins a transaction for sqlx to end.
                    DB::run(&mut self, SAVEPOINT).await?;
                }
                DB::TransactionManager::rollback(&mut *self).await?;
                if self.dialect == Dialect::Postgres {
                    // After a migration, a prepared statement can fail for as long as it is cached.
                    self.clear_cached_statements().await?;
                }
                self.release().await;
                Ok(())
            }

            async fn release(mut self) {
                if self.dialect != Dialect::MySql || DB::run(&mut self, RESTORE_MYSQL).await.is_ok() {
                    drop(scopeguard::ScopeGuard::into_inner(self.connection));
                }
            }
        }

        /// Applies `test` to the server's error, which is the `source` of a `sqlx::Error`.
        fn check(error: &(dyn std::error::Error + 'static), dialect: Dialect, test: fn(Dialect, &str, &str) -> bool) -> bool {
            let error = error.source().and_then(|source| source.downcast_ref::<Box<dyn DatabaseError>>());
            error.is_some_and(|error| test(dialect, &error.code().unwrap_or_default(), &error.to_string()))
        }

        fn is_transient(error: &(dyn std::error::Error + 'static), dialect: Dialect) -> bool {
            matches!(
                error.downcast_ref(),
                Some(Error::Io(_) | Error::Tls(_) | Error::PoolTimedOut | Error::PoolClosed | Error::WorkerCrashed)
            ) || check(error, dialect, Dialect::is_transient)
        }

        #[async_trait]
        impl<DB: Driver> StepDatabase<Sqlx> for Pool<DB> {
            type Tx = Tx<DB>;

            async fn begin(&self, row: &StepRow) -> Result<(Tx<DB>, Vec<u8>), Failure> {
                let dialect = Dialect::from_name(DB::NAME).map_err(Failure::unavailable)?;
                shielded(dialect, Box::pin(Tx::begin(self.clone(), dialect, row.clone()))).await
            }

            async fn commit(&self, tx: Tx<DB>, row: &StepRow) -> Result<(), Failure> {
                shielded(tx.dialect, Box::pin(tx.commit(row.clone()))).await
            }

            async fn rollback(&self, tx: Tx<DB>) -> Result<(), Failure> {
                shielded(tx.dialect, Box::pin(tx.rollback())).await
            }

            async fn purge(&self, tx: &mut Tx<DB>, before: i64, limit: u32) -> Result<(), Failure> {
                let sql = tx.dialect.purge(before, limit);
                Ok(DB::run(tx, &sql).await.map(drop)?)
            }

            fn is_transient(&self, error: &(dyn std::error::Error + 'static)) -> bool {
                Dialect::from_name(DB::NAME).is_ok_and(|dialect| is_transient(error, dialect))
            }
        }

        #[async_trait]
        impl<DB: Driver> StepPool for Pool<DB> {
            type Error = Error;

            async fn create_table(&self) -> Result<(), Error> {
                let dialect = Dialect::from_name(DB::NAME).map_err(|error| Error::Configuration(error.into()))?;
                let mut connection = self.acquire().await?;
                // On a server, even `IF NOT EXISTS` needs privileges, and can wait for running steps.
                if dialect == Dialect::Sqlite || DB::run(&mut connection, PROBE).await.is_err() {
                    DB::run(&mut connection, &dialect.create()).await?;
                }
                Ok(())
            }
        }
    };
}

#[cfg(feature = "sqlx")]
mod v0_8 {
    implement!(sqlx, sqlx::TransactionManager, std::convert::identity, for<'q> DB::Arguments<'q>: IntoArguments<'q, DB>);
}

#[cfg(feature = "sqlx-0_9")]
mod v0_9 {
    implement!(sqlx_0_9, sqlx_core_0_9::transaction::TransactionManager, sqlx_0_9::AssertSqlSafe, DB::Arguments: IntoArguments<DB>);
}

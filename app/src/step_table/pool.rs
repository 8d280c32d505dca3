//! Implements [`StepDatabase`] for the pools of each version of sqlx.
//!
//! A step holds its connection instead of a `sqlx::Transaction`, which would return the connection to the pool with
//! changed settings, or in the middle of a statement that hangs.
//!
//! Invariant: A connection returns to its pool without a transaction, and with its own settings.
//! Tested by `connection_returns_to_the_pool_unchanged`.

use async_trait::async_trait;
use einmal::{Failure, StepDatabase};
use futures_util::future::BoxFuture;

use super::dialect::Dialect;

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
        use einmal_postgres::__private::{STALE_PLAN, end_session, has_older_statements};
        use futures_util::StreamExt;
        use scopeguard::ScopeGuard;
        use $manager;
        use $sqlx::database::HasStatementCache;
        use $sqlx::error::DatabaseError;
        use $sqlx::pool::PoolConnection;
        use $sqlx::{ColumnIndex, Connection, Database, Decode, Encode, Error, Executor, IntoArguments, Pool, Row, Type};

        use super::super::dialect::{self, Locked, MysqlStage, PROBE, RELEASE, Rows, SAVEPOINT, SqliteSync};
        use super::super::errors::{self, Cause, EndedEarly, ServerError};
        use super::super::{silence, stale};
        use super::super::turns::{self, Turn};
        use super::*;

        silence::implement!($sqlx);

        /// A driver of sqlx. This trait states the bounds on its types once.
        pub trait Driver: Database + HasStatementCache {
            /// Runs statements without parameters.
            fn run<'a>(connection: &'a mut Self::Connection, sql: &'a str) -> BoxFuture<'a, Result<Rows, Error>>;

            /// Like `run`, but an error comes with the number of statements that succeeded before it.
            fn run_counted<'a>(
                connection: &'a mut Self::Connection,
                sql: &'a str,
            ) -> BoxFuture<'a, Result<(), (usize, Error)>>;

            /// Runs a statement whose parameters are the columns of `row`.
            fn update<'a>(
                connection: &'a mut Self::Connection,
                sql: &'a str,
                row: StepRow,
            ) -> BoxFuture<'a, Result<Vec<Self::Row>, Error>>;
        }

        impl<DB: Database + HasStatementCache> Driver for DB
        where
            for<'c> &'c mut DB::Connection: Executor<'c, Database = DB>,
            Vec<u8>: Type<DB> + for<'q> Encode<'q, DB>,
            String: Type<DB> + for<'q> Encode<'q, DB> + for<'r> Decode<'r, DB>,
            i64: Type<DB> + for<'q> Encode<'q, DB>,
            usize: ColumnIndex<DB::Row>,
            $($arguments)+
        {
            fn run<'a>(connection: &'a mut DB::Connection, sql: &'a str) -> BoxFuture<'a, Result<Rows, Error>> {
                let rows = connection.fetch_all($raw(sql));
                let text = |row: &DB::Row, index: usize| {
                    row.try_get_unchecked::<Option<String>, _>(index).ok().flatten().unwrap_or_default()
                };
                Box::pin(async move {
                    Ok(rows.await?.iter().map(|row| (0..row.len()).map(|index| text(row, index)).collect()).collect())
                })
            }

            fn run_counted<'a>(
                connection: &'a mut DB::Connection,
                sql: &'a str,
            ) -> BoxFuture<'a, Result<(), (usize, Error)>> {
                let mut results = connection.execute_many($raw(sql)).enumerate();
                Box::pin(async move {
                    while let Some((index, result)) = results.next().await {
                        result.map_err(|error| (index, error))?;
                    }
                    Ok(())
                })
            }

            fn update<'a>(
                connection: &'a mut DB::Connection,
                sql: &'a str,
                row: StepRow,
            ) -> BoxFuture<'a, Result<Vec<DB::Row>, Error>> {
                connection.fetch_all($sqlx::query::<DB>($raw(sql)).bind(row.value).bind(row.keep_until).bind(row.id))
            }
        }

        #[derive(Debug)]
        struct Session<DB: Driver> {
            connection: PoolConnection<DB>,
            /// `None` on SQLite, which can't go silent, and whose in-memory database would be lost with its connection.
            server: Option<Server<DB>>,
            /// Whether a commit was sent, and the server has not responded yet.
            is_committing: bool,
            /// The statements that give the connection its own settings back.
            restore: String,
            /// On SQLite, the turn ends with the session, so it also covers the rollback of a cancelled step.
            _turn: Option<Turn>,
        }

        /// A connection with an open transaction.
        #[derive(Debug)]
        pub struct Tx<DB: Driver> {
            session: ScopeGuard<Session<DB>, fn(Session<DB>)>,
            dialect: Dialect,
            schema: String,
            /// The row's value, if this transaction has inserted it.
            inserted: Option<Vec<u8>>,
            durability_problem: Option<&'static str>,
        }

        impl<DB: Driver> Deref for Tx<DB> {
            type Target = DB::Connection;

            fn deref(&self) -> &DB::Connection {
                &self.session.connection
            }
        }

        impl<DB: Driver> DerefMut for Tx<DB> {
            fn deref_mut(&mut self) -> &mut DB::Connection {
                &mut self.session.connection
            }
        }

        impl<DB: Driver> Tx<DB> {
            fn new(session: Session<DB>, dialect: Dialect, on_drop: fn(Session<DB>)) -> Self {
                let session = scopeguard::guard(session, on_drop);
                Self { session, dialect, schema: String::new(), inserted: None, durability_problem: None }
            }

            fn close(session: Session<DB>) {
                match session.server.filter(|_| session.is_committing) {
                    Some(server) => server.close_after_commit(session.connection),
                    None => drop(session.connection.detach()),
                }
            }

            fn return_to_pool(self) {
                let session = ScopeGuard::into_inner(self.session);
                if let Some(server) = session.server {
                    server.return_to_pool(session.connection);
                }
            }

            fn roll_back_sqlite(session: Session<DB>) {
                let tx = Self::new(session, Dialect::Sqlite, Self::close);
                if let Ok(runtime) = tokio::runtime::Handle::try_current() {
                    runtime.spawn(tx.rollback());
                }
            }

            async fn begin(
                pool: Pool<DB>,
                dialect: Dialect,
                row: StepRow,
                mut turn: Option<Turn>,
            ) -> Result<(Self, Vec<u8>), Failure> {
                loop {
                    let mut tx = Self::open(&pool, dialect, &row, turn.take()).await.map_err(begin_failure)?;
                    let sql = dialect.lock(&row, stale::min_age(id(&pool)));
                    let locked = Locked::new(DB::run(&mut tx, &sql).await.map_err(|error| {
                        let is_missing = server_error(&error).is_some_and(|error| error.is_missing_table(dialect));
                        if is_missing { Failure::unavailable(errors::MISSING_TABLE) } else { error.into() }
                    })?);
                    if locked.has_stale_statements && !tx.clear_stale_statements(&pool).await? {
                        end_session(tx, |tx, sql| Box::pin(async move { DB::run(tx, sql).await.is_ok() })).await;
                        continue;
                    }
                    if dialect == Dialect::MySql {
                        tx.session.restore = dialect::restore_mysql(&locked.schema);
                    }
                    tx.durability_problem = tx.durability_problem.or(locked.durability_problem);
                    (tx.schema, tx.inserted) = (locked.schema, (locked.value == row.value).then_some(row.value));
                    return Ok((tx, locked.value));
                }
            }

            async fn open(pool: &Pool<DB>, dialect: Dialect, row: &StepRow, turn: Option<Turn>) -> Result<Self, Error> {
                let server = Server::new(pool, dialect, row);
                let connection = match &server {
                    Some(server) => server.acquire().await?,
                    None => pool.acquire().await?,
                };
                let session = Session { connection, server, is_committing: false, restore: String::new(), _turn: turn };
                let mut tx = Self::new(session, dialect, Self::close);
                if dialect == Dialect::Sqlite && let Err(error) = tx.make_sqlite_durable().await {
                    tx.release().await;
                    return Err(error);
                }
                // sqlx must know of the transaction, so that a nested one becomes a savepoint.
                std::mem::forget(Connection::begin(&mut *tx).await?);
                if dialect == Dialect::Sqlite {
                    tx.session = scopeguard::guard(ScopeGuard::into_inner(tx.session), Self::roll_back_sqlite);
                }
                Ok(tx)
            }

            async fn make_sqlite_durable(&mut self) -> Result<(), Error> {
                let sync = SqliteSync::new(&DB::run(self, dialect::SQLITE_SETTINGS).await?);
                (self.session.restore, self.durability_problem) = (sync.restore, sync.durability_problem);
                if !sync.raise.is_empty() {
                    DB::run(self, &sync.raise).await?;
                }
                Ok(())
            }

            /// Returns `false` if stale statements remain in the server's session.
            async fn clear_stale_statements(&mut self, pool: &Pool<DB>) -> Result<bool, Error> {
                self.clear_cached_statements().await?;
                let Some(age) = stale::min_age(id(pool)) else { return Ok(true) };
                let check = format!("DISCARD PLANS; SELECT 1 WHERE {}", has_older_statements(age.as_micros()));
                Ok(DB::run(self, &check).await?.is_empty())
            }

            async fn commit(mut self, row: StepRow) -> Result<(), Failure> {
                let dialect = self.dialect;
                if dialect == Dialect::MySql && let Some(inserted) = self.inserted.take() {
                    return self.commit_new_mysql_row(&inserted, row).await;
                }
                if dialect != Dialect::Postgres && self.has_ended().await? {
                    return Err(errors::may_have_written());
                }
                let update = dialect.update(&self.schema);
                let updated = DB::update(&mut self, &update, row).await.map_err(|error| {
                    match server_error(&error).map(|error| error.code).as_deref() {
                        Some("42501") => Failure::retry(errors::CHANGED_ROLE),
                        Some("25P02") => Failure::retry(errors::IGNORED_ERROR),
                        _ => error.into(),
                    }
                })?;
                if updated.is_empty() && dialect == Dialect::Postgres {
                    return Err(errors::may_have_written());
                }
                self.session.is_committing = true;
                let committed = DB::TransactionManager::commit(&mut *self).await;
                self.session.is_committing = false;
                committed?;
                self.release().await;
                Ok(())
            }

            /// Saves the result before the savepoint is checked, which saves a request. If the transaction has ended,
            /// that write is rolled back. If the function turned autocommit on, it is permanent, but it then finds its
            /// row only if all of the function's writes are committed too.
            ///
            /// An older row can't take this path: a retry would not notice an implicit commit, so the check must come
            /// before anything that can fail for another reason.
            async fn commit_new_mysql_row(mut self, inserted: &[u8], row: StepRow) -> Result<(), Failure> {
                let is_refusal = |error: &Error| cause(error, Dialect::MySql) == Cause::Message;
                match self.send_mysql_commit(inserted, row).await {
                    Ok(()) => {
                        let limit = self.session.server.as_ref().map(|server| server.limit).unwrap_or_default();
                        tokio::spawn(tokio::time::timeout(limit, self.end_after_commit()));
                        return Ok(());
                    }
                    // The connection lacks its own settings, so it is closed.
                    Err((MysqlStage::Restore, _)) => return Ok(()),
                    Err((MysqlStage::Update, error)) if is_refusal(&error) && self.has_ended().await? => {}
                    Err((MysqlStage::Release, error)) if is_refusal(&error) => {}
                    Err((_, error)) => return Err(error.into()),
                }
                // If it was a commit rather than a rollback, the next attempt finds the row without a result.
                self.rollback().await.and(Err(EndedEarly.into()))
            }

            /// Takes one request if the result is `null`, and otherwise two.
            async fn send_mysql_commit(&mut self, inserted: &[u8], row: StepRow) -> Result<(), (MysqlStage, Error)> {
                let commit = dialect::commit_mysql(&self.schema);
                let (sql, first) = match dialect::update_mysql_without_result(&self.schema, inserted, &row) {
                    Some(update) => (format!("{update}; {commit}"), MysqlStage::Update),
                    None => {
                        let update = self.dialect.update(&self.schema);
                        DB::update(self, &update, row).await.map_err(|error| (MysqlStage::Update, error))?;
                        (commit, MysqlStage::Release)
                    }
                };
                self.session.is_committing = true;
                let committed = DB::run_counted(self, &sql).await;
                self.session.is_committing = false;
                committed.map_err(|(succeeded, error)| (first.after(succeeded), error))
            }

            /// Lets sqlx learn that the transaction is over, which takes a request. A rollback would do too, but the
            /// server's statistics would show one for each step.
            async fn end_after_commit(mut self) {
                if DB::TransactionManager::commit(&mut *self).await.is_ok() {
                    self.return_to_pool();
                }
            }

            /// Releases the savepoint, and returns whether it was gone.
            async fn has_ended(&mut self) -> Result<bool, Error> {
                match DB::run(self, RELEASE).await {
                    Err(error) if cause(&error, self.dialect) == Cause::Message => Ok(true),
                    result => result.map(|_| false),
                }
            }

            async fn rollback(mut self) -> Result<(), Failure> {
                match self.dialect {
                    // If SQLite has rolled back by itself, this begins a transaction for sqlx to end.
                    Dialect::Sqlite => drop(DB::run(&mut self, SAVEPOINT).await?),
                    Dialect::MySql => {
                        if dialect::has_incomplete_rollback(&DB::run(&mut self, dialect::MYSQL_ROLLBACK).await?) {
                            return Err(errors::incomplete_rollback());
                        }
                    }
                    Dialect::Postgres => {
                        let (sql, no_transaction) = dialect::CHAINED_ROLLBACK;
                        DB::run(&mut self, sql).await.map_err(|error| {
                            let has_ended = server_error(&error).is_some_and(|error| error.code == no_transaction);
                            if has_ended { errors::may_have_written() } else { error.into() }
                        })?;
                        // After a migration, a prepared statement can fail for as long as it is cached.
                        self.clear_cached_statements().await?;
                    }
                }
                DB::TransactionManager::rollback(&mut *self).await?;
                self.release().await;
                Ok(())
            }

            async fn release(mut self) {
                let restore = self.session.restore.clone();
                if restore.is_empty() || DB::run(&mut self, &restore).await.is_ok() {
                    self.return_to_pool();
                }
            }
        }

        fn begin_failure(error: Error) -> Failure {
            match error {
                Error::PoolTimedOut => Failure::unavailable(errors::NO_CONNECTION),
                error => error.into(),
            }
        }

        /// Returns the path of the database, or an empty string if it has none.
        async fn sqlite_file<DB: Driver>(pool: Pool<DB>) -> Result<String, Failure> {
            let mut connection = pool.acquire().await.map_err(begin_failure)?;
            let files = DB::run(&mut connection, dialect::SQLITE_FILES).await?;
            Ok(files.first().and_then(|main| main.last()).cloned().unwrap_or_default())
        }

        /// Returns a number that a pool shares only with its clones.
        fn id<DB: Database>(pool: &Pool<DB>) -> usize {
            std::ptr::from_ref(pool.options()).addr()
        }

        /// Returns the server's error, which is the `source` of a `sqlx::Error`.
        fn server_error(error: &(dyn std::error::Error + 'static)) -> Option<ServerError> {
            let error = error.source()?.downcast_ref::<Box<dyn DatabaseError>>()?;
            Some(ServerError { code: error.code().unwrap_or_default().into_owned(), text: error.to_string() })
        }

        fn cause(error: &(dyn std::error::Error + 'static), dialect: Dialect) -> Cause {
            match (error.downcast_ref(), server_error(error)) {
                (_, Some(reported)) => reported.cause(dialect),
                (Some(Error::PoolClosed), _) => Cause::Server,
                (Some(Error::PoolTimedOut), _) => Cause::POOL,
                (Some(Error::Io(_) | Error::Tls(_) | Error::WorkerCrashed), _) => Cause::CONNECTION,
                _ if error.is::<EndedEarly>() => Cause::ENDED_EARLY,
                // The function may have turned the error into text.
                _ if dialect == Dialect::Postgres && error.to_string().contains(STALE_PLAN) => Cause::STALE,
                _ => Cause::Message,
            }
        }

        #[async_trait]
        impl<DB: Driver> StepDatabase<Sqlx> for Pool<DB> {
            type Tx = Tx<DB>;

            async fn begin(&self, row: &StepRow) -> Result<(Tx<DB>, Vec<u8>), Failure> {
                let dialect = Dialect::from_name(DB::NAME).map_err(Failure::unavailable)?;
                let mut turn = None;
                // The wait is not shielded, so that a cancelled step leaves the queue.
                if dialect == Dialect::Sqlite {
                    let file = shielded(dialect, Box::pin(sqlite_file(self.clone())));
                    turn = Some(turns::take(self.connect_options(), file, row.lock_timeout).await?);
                }
                shielded(dialect, Box::pin(Tx::begin(self.clone(), dialect, row.clone(), turn))).await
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
                Dialect::from_name(DB::NAME).is_ok_and(|dialect| cause(error, dialect) != Cause::Message)
            }

            fn __private_diagnose(&self, error: &(dyn std::error::Error + 'static)) -> Option<&'static str> {
                let cause = cause(error, Dialect::from_name(DB::NAME).ok()?);
                if cause == Cause::STALE {
                    stale::report(id(self));
                }
                if let Cause::Ambiguous(advice) = cause { Some(advice) } else { None }
            }

            fn __private_durability(&self, tx: &Tx<DB>) -> Option<(usize, Option<&'static str>)> {
                Some((id(self), tx.durability_problem))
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

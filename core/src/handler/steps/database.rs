//! [`StepDatabase`], the trait through which a transactional step uses the user's database, and the only code of such a
//! step that is generic.

use std::error::Error;
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::call::Call;
use super::encode::{Encoded, encode};
use super::transaction::{self, Session};
use super::{StepError, Steps};
use crate::handler::Failure;
use crate::handler::adapt::AnyError;

/// A database in which [`Steps::transaction`] writes exactly once. It needs transactions, and a table of [`StepRow`]s
/// with a unique ID.
///
/// `einmal-app` implements this trait for sqlx pools. For another client, implement it for a type of your own, and test
/// it with `einmal_testkit::check_step_database`. Leave out `Marker`, which only lets a library implement the trait for
/// another library's type.
///
/// Any of these futures can be dropped. A transaction that is dropped MUST roll back.
#[async_trait]
#[diagnostic::on_unimplemented(
    message = "a step can't begin a transaction on `{Self}`",
    note = "pass a `&sqlx::Pool`, and enable the feature of einmal-app for its version: `sqlx` for 0.8, or `sqlx-0_9`",
    note = "for another client, implement `StepDatabase`"
)]
pub trait StepDatabase<Marker = ()>: Send + Sync {
    /// An open transaction. The step's function gets what it dereferences to, so a `Box` of your client's type will do.
    type Tx: DerefMut + Send + 'static;

    /// Begins a transaction, inserts `row` unless its ID exists, and returns the value that the table now has for that
    /// ID. Whether or not the row existed, another `begin` for its ID MUST wait or fail until this transaction ends.
    /// The value of an existing row MUST be as durable as a commit.
    ///
    /// # Errors
    /// When the database fails. No error of this method counts as an attempt.
    async fn begin(&self, row: &StepRow) -> Result<(Self::Tx, Vec<u8>), Failure>;

    /// Overwrites the row that `begin` has locked with `row`, and commits durably.
    ///
    /// # Errors
    /// When the commit fails or its result is unknown. It MUST fail if the database has rolled the transaction back,
    /// because the step's function may have ignored that error.
    async fn commit(&self, tx: Self::Tx, row: &StepRow) -> Result<(), Failure>;

    /// Deletes up to `limit` rows in `tx` whose [`keep_until`](StepRow::keep_until) is less than `before`.
    ///
    /// # Errors
    /// When the database fails.
    async fn purge(&self, tx: &mut Self::Tx, before: i64, limit: u32) -> Result<(), Failure>;

    /// Returns whether `error` means an outage, a deadlock or a lock timeout, which don't count as attempts. It is
    /// called for each cause of an error of the step's function or of `commit`. A message that causes such an error
    /// itself is retried like one whose dependency is [unavailable](Failure::unavailable).
    fn is_transient(&self, error: &(dyn Error + 'static)) -> bool;

    /// Rolls back. The default drops `tx`.
    ///
    /// # Errors
    /// When the connection is broken. Unless it is transient, the error of the step's function then counts as an attempt
    /// from its second occurrence. Return [`Failure::park`] if the rollback has left writes behind.
    async fn rollback(&self, tx: Self::Tx) -> Result<(), Failure> {
        drop(tx);
        Ok(())
    }

    /// For `einmal-app`: if a message can also cause this transient `error` itself, returns how.
    #[doc(hidden)]
    fn __private_diagnose(&self, _error: &(dyn Error + 'static)) -> Option<&'static str> {
        None
    }

    /// For `einmal-app`: returns an ID of this database, and the setting that lets it lose the commit of `tx`, if any.
    #[doc(hidden)]
    fn __private_durability(&self, _tx: &Self::Tx) -> Option<(usize, Option<&'static str>)> {
        None
    }
}

/// A row in the table of a [`StepDatabase`], and the timeouts of the transaction that writes it.
#[derive(Clone)]
#[non_exhaustive]
pub struct StepRow {
    /// The primary key, which has 32 hexadecimal digits.
    pub id: String,
    /// Opaque bytes. In `commit`, they include the step's result of up to 256 KiB, so don't log them.
    pub value: Vec<u8>,
    /// The number by which `purge` selects rows, so it needs an index. It is a Unix time in seconds.
    pub keep_until: i64,
    /// How long a statement should wait for a lock, if the database can limit that.
    pub lock_timeout: Duration,
    /// After how much idle time the server should end the transaction, so that a frozen process loses its locks.
    pub idle_timeout: Duration,
}

/// For `einmal-testkit`: creates a row whose timeouts are both `timeout`.
#[must_use]
pub const fn step_row(id: String, value: Vec<u8>, keep_until: i64, timeout: Duration) -> StepRow {
    StepRow { id, value, keep_until, lock_timeout: timeout, idle_timeout: timeout }
}

impl fmt::Debug for StepRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StepRow")
            .field("id", &self.id)
            .field("keep_until", &self.keep_until)
            .finish_non_exhaustive()
    }
}

/// The argument of a [transactional step's](Steps::transaction) function. With sqlx, it dereferences to the connection.
///
/// Its lifetime lets the function's future borrow the handler's variables.
pub struct StepTx<'a, Tx>(Tx, PhantomData<&'a ()>);

impl<Tx: Deref> Deref for StepTx<'_, Tx> {
    type Target = Tx::Target;

    fn deref(&self) -> &Tx::Target {
        &self.0
    }
}

impl<Tx: DerefMut> DerefMut for StepTx<'_, Tx> {
    fn deref_mut(&mut self) -> &mut Tx::Target {
        &mut self.0
    }
}

impl<Tx> fmt::Debug for StepTx<'_, Tx> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StepTx")
    }
}

impl Steps {
    /// Runs `work` in a transaction of your own `database`, so that its writes happen exactly once. The transaction
    /// also inserts a unique row with the result, which a later attempt returns without running `work`.
    ///
    /// `work` must not commit, roll back or run another step. The step costs two durable writes to the store. In
    /// [`Observe` and `Off`](crate::Mode), it always runs, and still needs its table.
    ///
    /// # Errors
    /// See [`run`](Self::run). An outage or a deadlock of the database makes the message
    /// [wait](Failure::unavailable) without counting an attempt, even if the handler drops the error. An error that the
    /// message may have caused itself, such as a broken connection, counts from its second occurrence.
    ///
    /// # Cancel safety
    /// Dropping the future rolls the transaction back, unless its commit was already sent.
    pub fn transaction<'a, D, M, T, E, F>(
        &'a self,
        database: &'a D,
        name: &'a str,
        work: F,
    ) -> BoxFuture<'a, Result<T, StepError>>
    where
        D: StepDatabase<M>,
        M: 'static,
        T: Serialize + DeserializeOwned + 'a,
        E: AnyError,
        F: for<'t> FnOnce(&'t mut StepTx<'a, D::Tx>) -> BoxFuture<'t, Result<T, E>> + Send + 'a,
    {
        let work: Work<'a, D::Tx> = Box::new(move |tx, call| {
            Box::pin(async move { self.invoke(call, tx, work).await.map(|value| encode(&value)) })
        });
        let run = transaction::run(self, name, Box::new(Typed { database, tx: None, work: Some(work) }));
        Box::pin(async move { super::decode(run.await?) })
    }
}

type Work<'a, Tx> = Box<
    dyn for<'t> FnOnce(&'t mut StepTx<'a, Tx>, &'t Call<'t>) -> BoxFuture<'t, Result<Encoded, StepError>>
        + Send
        + 'a,
>;

/// It is compiled once for each type of database.
struct Typed<'a, M, Tx> {
    database: &'a dyn StepDatabase<M, Tx = Tx>,
    tx: Option<StepTx<'a, Tx>>,
    work: Option<Work<'a, Tx>>,
}

fn no_transaction() -> Failure {
    Failure::retry("the step has no open transaction")
}

#[async_trait]
impl<M: 'static, Tx: DerefMut + Send + 'static> Session for Typed<'_, M, Tx> {
    async fn begin(&mut self, row: &StepRow) -> Result<Vec<u8>, Failure> {
        let (tx, value) = self.database.begin(row).await?;
        self.tx = Some(StepTx(tx, PhantomData));
        Ok(value)
    }

    async fn work(&mut self, call: &Call<'_>) -> Result<Encoded, StepError> {
        let (work, tx) =
            self.work.take().zip(self.tx.as_mut()).ok_or_else(|| StepError::new(no_transaction()))?;
        work(tx, call).await
    }

    async fn commit(&mut self, row: &StepRow) -> Result<(), Failure> {
        self.database.commit(self.tx.take().ok_or_else(no_transaction)?.0, row).await
    }

    async fn rollback(&mut self) -> Result<(), Failure> {
        let Some(tx) = self.tx.take() else { return Ok(()) };
        self.database.rollback(tx.0).await
    }

    async fn purge(&mut self, before: i64, limit: u32) -> Result<(), Failure> {
        self.database.purge(&mut self.tx.as_mut().ok_or_else(no_transaction)?.0, before, limit).await
    }

    fn is_transient(&self, error: &(dyn Error + 'static)) -> bool {
        self.database.is_transient(error)
    }

    fn diagnose(&self, error: &(dyn Error + 'static)) -> Option<&'static str> {
        self.database.__private_diagnose(error)
    }

    fn durability(&self) -> Option<(usize, Option<&'static str>)> {
        self.database.__private_durability(&self.tx.as_ref()?.0)
    }
}

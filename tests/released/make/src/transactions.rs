//! An operation with a transactional step. The release leaves it in each state, and the tests repeat it.

use std::ops::Deref;

use anyhow::{Result, ensure};
use einmal::handling::StepDatabase;
use einmal::identity::Fingerprint;
use einmal::{Answer, DedupKey, DedupStore, Idempotent, MessageId, Scope, Settings, Steps};
use futures_util::future::BoxFuture;

use crate::service::policy;

pub const STEP: &str = "book";

/// The step and its operation have completed.
pub const COMPLETED: &str = "completed";
/// The step's result is in the table and in the store, and the operation has failed afterwards.
pub const FAILED: &str = "failed";
/// The step's result is only in the table, and the store has its start.
pub const REPLY_LOST: &str = "reply lost";
/// The store has the step's start, and the table has no row.
pub const COMMIT_LOST: &str = "commit lost";

/// A connection to a database that has the table `ledger`.
pub trait Ledger {
    /// Inserts `entry`, and returns it.
    fn insert(&mut self, entry: String) -> BoxFuture<'_, sqlx::Result<String>>;
}

macro_rules! implement_ledger {
    ($($connection:ty),+) => {$(
        impl Ledger for $connection {
            fn insert(&mut self, entry: String) -> BoxFuture<'_, sqlx::Result<String>> {
                Box::pin(async move {
                    let sql = format!("INSERT INTO ledger VALUES ('{entry}')");
                    sqlx::Executor::execute(self, sql.as_str()).await?;
                    Ok(entry)
                })
            }
        }
    )+};
}

implement_ledger!(sqlx::SqliteConnection, sqlx::MySqlConnection, sqlx::PgConnection);

pub fn key(id: &str) -> Result<DedupKey> {
    Ok(DedupKey::new(Scope::new("Buchungen")?, MessageId::new(id)?))
}

/// Runs the operation `id`, whose step writes and returns `<id> by <version>`. `content` gives its fingerprint.
pub async fn book<M: 'static, D: StepDatabase<M, Tx: Deref<Target: Ledger>>>(
    store: impl DedupStore,
    database: &D,
    id: &str,
    content: &str,
    version: &str,
) -> Result<Answer<String>> {
    let (key, entry) = (key(id)?, format!("{id} by {version}"));
    let once = Idempotent::without_handler(store, Settings::new(key.scope().clone()).policy(policy()?))?;
    let work = move |steps: Steps| async move {
        let entry: String = steps.transaction(database, STEP, |tx| (**tx).insert(entry)).await?;
        ensure!((id, version) != (FAILED, "the release"), "the receipt was not printed");
        Ok(entry)
    };
    let fingerprint = Fingerprint::raw(Some(content.as_bytes()));
    Box::pin(once.run_with_steps(&key, Some(fingerprint), work)).await.map_err(|error| match error {
        einmal::RunError::Work(error) => error,
        other => anyhow::anyhow!("{other}"),
    })
}

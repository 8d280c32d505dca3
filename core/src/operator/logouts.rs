//! The sessions of the admin page that a logout has ended. They are stored so that every replica refuses them.

use std::time::Duration;

use super::{Operator, Result};
use crate::store::system_tables::Table;

/// Each row is the hash of a session, from which its cookie can't be derived.
const LOGOUTS: Table<String> = Table::new("logouts");
/// The maximum number of logouts that are remembered. Only the holder of a token can add one.
pub const MAX_LOGOUTS: u16 = 10_000;

/// Stores that the session with this hash has ended, and removes the logouts that are older than a session's
/// `lifetime`.
///
/// # Errors
/// When the store fails, is read-only, or has no queue.
pub async fn record_logout(operator: &Operator, hash: String, lifetime: Duration) -> Result<()> {
    let store = &operator.store;
    LOGOUTS.append(store, &hash).await?;
    let rows = LOGOUTS.read(store).await?;
    LOGOUTS.remove_expired(store, &rows, lifetime).await?;
    if rows.len() > usize::from(MAX_LOGOUTS) {
        store.trim(LOGOUTS.queue(), u64::from(MAX_LOGOUTS)).await?;
    }
    Ok(())
}

/// Returns whether a logout is stored for the session with this hash.
///
/// # Errors
/// When the store fails.
pub async fn is_logged_out(operator: &Operator, hash: &str) -> Result<bool> {
    let rows = LOGOUTS.read(&operator.store).await?;
    Ok(rows.iter().any(|row| row.value.as_deref() == Some(hash)))
}

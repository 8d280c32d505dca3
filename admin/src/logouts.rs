//! The sessions that a logout has ended. This process remembers them, and the store tells the other replicas.
//!
//! The page is needed most during an outage, so a store that fails or hangs locks nobody out. A session then counts as
//! ended only if this process knows of its logout.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use einmal::__private::{MAX_LOGOUTS, is_logged_out, record_logout};
use einmal::operator::Operator;
use sha2::{Digest, Sha256};
use tokio::time::timeout;

use crate::tokens::SESSION_LIFETIME;

/// How long a request waits for the store to read or write a logout.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// The hashes of the ended sessions that this process knows of, oldest first.
#[derive(Default)]
pub(crate) struct Logouts(Mutex<VecDeque<String>>);

impl Logouts {
    /// Ends a session whose signature has been verified.
    pub(crate) async fn end(&self, operator: &Operator, session: &str) {
        let hash = session_hash(session);
        self.remember(&hash);
        let operator = operator.clone();
        // The task lets a slow write finish after the response.
        let write = tokio::spawn(async move {
            if let Err(error) = record_logout(&operator, hash, SESSION_LIFETIME).await {
                // This is no warning, because a read-only store is a correct deployment.
                tracing::info!(%error, "an admin logout may not be stored, so other replicas may still accept its session");
            }
        });
        let _ = timeout(STORE_TIMEOUT, write).await;
    }

    pub(crate) async fn has_ended(&self, operator: &Operator, session: &str) -> bool {
        let hash = session_hash(session);
        if self.lock().contains(&hash) {
            return true;
        }
        let stored = timeout(STORE_TIMEOUT, is_logged_out(operator, &hash)).await;
        let has_ended = matches!(stored, Ok(Ok(true)));
        if has_ended {
            self.remember(&hash);
        }
        has_ended
    }

    fn remember(&self, hash: &str) {
        let mut hashes = self.lock();
        if hashes.len() == usize::from(MAX_LOGOUTS) {
            hashes.pop_front();
        }
        hashes.push_back(hash.to_owned());
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A session has only one valid spelling, because its payload is signed and its signature must be canonical Base64.
fn session_hash(session: &str) -> String {
    BASE64.encode(Sha256::digest(session))
}

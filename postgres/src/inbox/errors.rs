//! Classifies and formats the errors of the user's client.

use std::error::Error;

use einmal::__private::NO_SESSION_STATE;
use einmal::{DedupKey, StoreError, StoreErrorKind};
use tokio_postgres::error::SqlState;

use super::{ClientError, Inbox, TxPool};
use crate::error::{ErrorClass, IDLE_REMEDY, error_chain, error_class_of_sqlstate, shows_ended_transaction};
use crate::handler_error::{PROBE_TIMEOUT, as_sqlx_error, causes, find, join_messages, without_quotations};
use crate::stale::{STALE_PLAN, may_be_stale};

pub(super) const POOL_REMEDY: &str = "each running handler holds one connection, so a handler that also uses the \
    pool can find none free: use its transaction instead";

/// Calls [`TxPool::explain`], and appends the error's sources unless it is a server error.
pub(super) fn explain<P: TxPool>(error: &P::Error) -> ClientError {
    let with_causes =
        |text| join_messages([text].into_iter().chain(causes(error).skip(1).map(ToString::to_string)));
    match P::explain(error) {
        ClientError::Connection(text) => ClientError::Connection(with_causes(text)),
        ClientError::Other(text) => ClientError::Other(with_causes(text)),
        server @ ClientError::Server { .. } => server,
    }
}

impl<P: TxPool> Inbox<P> {
    pub(super) fn error(&self, key: Option<&DedupKey>, error: &ClientError) -> StoreError {
        self.classify(key, error, error.to_string())
    }

    /// Converts a handler's error, keeping the context that the handler added. Returns `None` unless its chain
    /// contains the client's or the server's error, or its text reports a stale plan.
    pub(super) fn classify_handler_error(
        &self,
        key: &DedupKey,
        error: &(dyn Error + 'static),
    ) -> Option<StoreError> {
        let found =
            find(error, |cause| cause.downcast_ref().map(explain::<P>).or_else(|| as_sqlx_error(cause)));
        let (explained, text) = found.or_else(|| {
            // Neither a type nor the transaction reveals a stale plan, which recurs until the caches are cleared.
            let text = error_chain(error);
            let stale = ClientError::Server { state: "0A000".to_owned(), message: STALE_PLAN.to_owned() };
            text.contains(STALE_PLAN).then_some((stale, text))
        })?;
        Some(match &explained {
            ClientError::Server { state, .. } if state == SqlState::LOCK_NOT_AVAILABLE.code() => {
                StoreError::lock_timeout(text)
            }
            _ => self.classify(Some(key), &explained, text),
        })
    }

    /// Classifies a handler's error of an unknown type by the state of `tx`. Returns `None` if `tx` is usable.
    pub(super) async fn diagnose(&self, tx: &mut P::Tx, key: &DedupKey, text: String) -> Option<StoreError> {
        let probed = tokio::time::timeout(PROBE_TIMEOUT, P::execute(tx, "SELECT", &[])).await;
        let redacted = || without_quotations(&text).map(|text| StoreError::new(StoreErrorKind::Misuse, text));
        let Ok(probed) = probed else { return redacted() };
        match explain::<P>(&probed.err()?) {
            // A statement has failed, but its SQLSTATE is lost.
            ClientError::Server { state, .. } if state == SqlState::IN_FAILED_SQL_TRANSACTION.code() => {
                redacted()
            }
            ended => {
                let text =
                    join_messages([without_quotations(&text).unwrap_or(text), ended.to_string()].into_iter());
                Some(self.classify(Some(key), &ended, text))
            }
        }
    }

    /// Converts `error` into a store error. An ambiguous error counts as an attempt from its second occurrence for a
    /// key.
    fn classify(&self, key: Option<&DedupKey>, error: &ClientError, mut text: String) -> StoreError {
        let class = match error {
            ClientError::Server { state, .. } if state == SqlState::T_R_SERIALIZATION_FAILURE.code() => {
                return StoreError::conflict(text);
            }
            ClientError::Server { state, message } => {
                if shows_ended_transaction(state, message) {
                    self.expect_handler_commits();
                    if !self.store.inner.has_session_state() {
                        text = format!("{text}; {NO_SESSION_STATE}");
                    }
                }
                if may_be_stale(state) {
                    self.stale.report();
                }
                error_class_of_sqlstate(state)
            }
            ClientError::Connection(cause) if cause.contains(POOL_REMEDY) => ErrorClass::Ambiguous,
            ClientError::Connection(_) => {
                // The server's reason for closing the connection is often lost.
                text =
                    format!("{text}; if the transaction was idle for longer than the lease, {IDLE_REMEDY}");
                ErrorClass::Ambiguous
            }
            ClientError::Other(_) => ErrorClass::Message,
        };
        let counts_as_attempt = match (class, key) {
            (ErrorClass::Ambiguous, Some(key)) => !self.store.inner.suspects.add(key),
            _ => class == ErrorClass::Message,
        };
        StoreError::new(
            if counts_as_attempt { StoreErrorKind::Misuse } else { StoreErrorKind::Unavailable },
            text,
        )
    }
}

//! The [`SingleWriteStore`] implementation for the user's pool. A transaction consists of `BEGIN`, the insert, the
//! handler's statements, a final check, and `COMMIT`.
//!
//! With sqlx, the check and the commit are [one request](super::commit), unless the check must change a record. Under a
//! backlog, that request also has the next message's `BEGIN` and insert.
//!
//! Invariants:
//!
//! - A failed check commits nothing, and is never mistaken for a failed commit.
//!   Tested by `failed_check_differs_from_a_failed_commit`.
//! - A connection returns to its pool outside a transaction.
//!   Tested by `cancelled_commit_is_atomic_and_returns_a_clean_connection`.

use std::time::Duration;

use async_trait::async_trait;
use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, SettleRequest, Transition};
use einmal::store::single_write::{
    Begin, Finish, Finished, Lookup, LookupResponse, NewKey, SingleWriteStore,
};
use einmal::{StoreError, StoreErrorKind};
use scopeguard::ScopeGuard;
use tokio::time::Instant;
use tokio_postgres::types::Type;

use super::begin::{Attempt, READ_ONLY, SelectStatement};
use super::commit::{Failed, Joined};
use super::errors::explain;
use super::spares::Turn;
use super::statements::bytea_array;
use super::{ClientError, Inbox, TxPool};
use crate::error::is_contended;
use crate::handler_error::with_role_remedy;
use crate::settle::{bytea_array_literal, bytea_literal, text_array};
use crate::single_write::arguments::{FinishArguments, InsertArguments};
use crate::single_write::sql::NOT_PRIMARY;
use crate::single_write::{self, claim, lookup};

/// The retention runs from the insert. The commit restarts it if the transaction took more than this share of it.
const MAX_RETENTION_SHARE: f64 = 0.01;

const HAS_PRIVILEGES: &str = "SELECT 1 WHERE has_table_privilege('@@records', 'INSERT')
    AND has_table_privilege('@@records', 'DELETE') AND has_sequence_privilege('@@made', 'USAGE, UPDATE')
    AND has_sequence_privilege('@@barrier', 'USAGE, SELECT')";
const GRANTS: &str =
    "GRANT INSERT, DELETE ON @@records TO <role>; GRANT USAGE ON @@made, @@barrier TO <role>";
/// A commit takes a read-only default for a switchover, even if the pool begins its transactions as `READ WRITE`.
const IS_WRITABLE_BY_DEFAULT: &str =
    "SELECT 1 WHERE current_setting('default_transaction_read_only') = 'off'";

#[async_trait]
impl<P: TxPool> SingleWriteStore for Inbox<P> {
    type Tx = P::Tx;

    async fn look_up(&self, lookup: Lookup<'_>) -> Result<LookupResponse, StoreError> {
        let sent_at = Instant::now();
        let response = lookup::look_up(&self.store.inner, lookup).await?;
        self.server_clock.record(response.now, sent_at);
        Ok(response)
    }

    async fn claim_without_waiting(
        &self,
        requests: Vec<ClaimRequest>,
    ) -> Vec<Result<ClaimAnswer, StoreError>> {
        claim::without_waiting(&self.store.inner, requests).await
    }

    async fn begin_with_outcomes(&self, begin: Begin<'_>) -> Result<Option<P::Tx>, StoreError> {
        let Some(NewKey { claim, .. }) = begin.keys.first() else { return Ok(None) };
        let params = insert_params(&InsertArguments::new(claim, &begin));
        let statement: SelectStatement = match begin.keys {
            [_] => |sql| &sql.insert_one,
            _ => |sql| &sql.insert_many,
        };
        let attempt = Attempt::new(claim, begin.time_limit);
        let Some((tx, _)) = self.begin_with_locks(statement, params, attempt).await? else {
            return Ok(None);
        };
        self.mark(tx, None).await.map(Some)
    }

    async fn commit_outcomes(&self, tx: P::Tx, finish: Finish<'_>) -> Result<Finished<P::Tx>, StoreError> {
        let key = finish.completed.first().map(|first| &first.claim.key);
        match self.finish_and_commit(tx, finish).await {
            Ok(next) => {
                key.into_iter().for_each(|key| self.store.inner.suspects.remove(key));
                self.store.inner.remember_committed(finish.completed);
                Ok(Finished::Committed(next))
            }
            Err(Refusal::ReadOnly) => {
                self.store.inner.connections.reconnect_all();
                Err(StoreError::new(StoreErrorKind::Unavailable, READ_ONLY))
            }
            Err(Refusal::Client(ClientError::Server { state, .. })) if is_contended(&state) => {
                Ok(Finished::Conflict)
            }
            Err(Refusal::Client(error)) => Err(with_role_remedy(self.error(key, &error))),
        }
    }
}

/// The reason why a commit failed.
enum Refusal {
    ReadOnly,
    Client(ClientError),
}

impl Refusal {
    /// Classifies the error of a statement before the commit.
    fn from_check<P: TxPool>(error: P::Error) -> Self {
        match explain::<P>(&error) {
            ClientError::Server { state, .. } if state == NOT_PRIMARY.code() => Self::ReadOnly,
            error => Self::Client(error),
        }
    }
}

impl<P: TxPool> Inbox<P> {
    /// Returns whether the pool of `tx` can insert outcomes, and logs the fix if it can't.
    pub(super) async fn check_single_write(&self, tx: &mut P::Tx) -> Result<bool, P::Error> {
        let names = &self.store.inner.names;
        let reason = if P::execute(tx, &names.render(HAS_PRIVILEGES), &[]).await? == 0 {
            format!("its role lacks privileges: {}", names.render(GRANTS))
        } else if P::execute(tx, IS_WRITABLE_BY_DEFAULT, &[]).await? == 0 {
            "its default_transaction_read_only is on".to_owned()
        } else {
            return Ok(true);
        };
        tracing::info!("the pool supports only `InboxMode::ClaimFirst`, because {reason}");
        Ok(false)
    }

    pub(super) async fn has_completion(&self, claim: &Claim) -> Result<bool, StoreError> {
        let key = claim.key.encode();
        let token = claim.token.as_bytes().as_slice();
        let sql = &self.store.inner.outcomes.find_completion;
        Ok(!self.store.rows(sql, &[(&key, Type::BYTEA), (&token, Type::BYTEA)]).await?.is_empty())
    }

    /// Returns the next transaction, if the commit has begun it.
    async fn finish_and_commit(&self, tx: P::Tx, finish: Finish<'_>) -> Result<Option<P::Tx>, Refusal> {
        let mut tx = self.hold(tx);
        if !finish.unused.is_empty() {
            let keys = bytea_array_literal(finish.unused.iter().map(|claim| Some(claim.key.encode())));
            P::execute(&mut tx, &self.sql.delete_unused, &[keys]).await.map_err(Refusal::from_check::<P>)?;
        }
        let tx = ScopeGuard::into_inner(tx);
        let next = finish.next.and_then(|next| Some(next.keys.first()?.claim.token));
        let turn = finish.completed.first().map(|first| Turn { ending: first.claim.token, next });
        let joined = if self.may_join_finish(finish) {
            let sql = self.sql.finish_and_commit(finish.completed.len());
            self.check_and_commit(tx, sql, turn, finish.next).await
        } else {
            Joined::NotSent(tx)
        };
        let committed = match joined {
            Joined::Sent(Ok(next)) => Ok(next),
            Joined::Sent(Err(Failed::Check(error))) => return Err(Refusal::from_check::<P>(error)),
            Joined::Sent(Err(Failed::Commit(error))) => Err(error),
            Joined::NotSent(tx) => {
                let mut tx = self.hold(tx);
                self.finish(&mut tx, finish).await?;
                self.send_commit(ScopeGuard::into_inner(tx), turn).await.map(|()| None)
            }
        };
        let error = match committed {
            Ok(next) => return Ok(next),
            Err(error) => explain::<P>(&error),
        };
        if let ClientError::Server { .. } = error {
            let keys = i64::try_from(finish.completed.len()).unwrap_or_default();
            single_write::uncount(&self.store.inner, keys).await;
        }
        Err(Refusal::Client(error))
    }

    /// Returns whether the last statement can be sent with the commit, because no record needs a result or a restart of
    /// its retention.
    fn may_join_finish(&self, finish: Finish<'_>) -> bool {
        let has_result =
            |request: &SettleRequest| matches!(request.verb, Transition::Complete { result: Some(_) });
        // The transaction is younger than its lookup.
        let may_be_old = |claim: &Claim| {
            self.server_clock.max_time_since(claim.first_at)
                > claim.rules.retention.mul_f64(MAX_RETENTION_SHARE)
        };
        !finish.completed.iter().any(has_result)
            && finish.completed.first().is_some_and(|first| !may_be_old(&first.claim))
    }

    /// Runs the last statement before the commit.
    async fn finish(&self, tx: &mut P::Tx, finish: Finish<'_>) -> Result<(), Refusal> {
        // Only the server knows the transaction's exact age, so the rare old transaction takes a second statement.
        let retention =
            finish.completed.first().map_or(0.0, |first| first.claim.rules.retention.as_secs_f64());
        for (age, max_age) in
            [(Duration::ZERO, retention * MAX_RETENTION_SHARE), (Duration::MAX, f64::INFINITY)]
        {
            let arguments = FinishArguments::new(&self.store.inner, finish.completed, age);
            let (sql, params) = self.finish_statement(&arguments, max_age);
            if P::execute(tx, sql, &params).await.map_err(Refusal::from_check::<P>)? > 0 {
                break;
            }
        }
        Ok(())
    }

    fn finish_statement(&self, arguments: &FinishArguments, max_age: f64) -> (&str, Vec<String>) {
        if arguments.completed == 1 && arguments.keys.is_empty() {
            return (&self.sql.finish_one, vec![max_age.to_string()]);
        }
        let params = vec![
            arguments.completed.to_string(),
            bytea_array(&arguments.keys),
            nullable_bytea_array(&arguments.results),
            text_array(arguments.flags.iter().map(Some)),
            arguments.retention.to_string(),
            max_age.to_string(),
        ];
        (&self.sql.finish_many, params)
    }
}

pub(super) fn insert_params(arguments: &InsertArguments<'_>) -> Vec<String> {
    let bytes = match (&*arguments.keys, &*arguments.tokens, &*arguments.fingerprints) {
        // A text parameter cannot be NULL, so a missing fingerprint is sent as empty.
        ([key], [token], [fingerprint]) => {
            [bytea(key), bytea(token), bytea(fingerprint.as_deref().unwrap_or_default())]
        }
        (keys, tokens, fingerprints) => {
            [bytea_array(keys), bytea_array(tokens), nullable_bytea_array(fingerprints)]
        }
    };
    let numbers = [arguments.fence, arguments.first_at, arguments.retention];
    bytes.into_iter().chain(numbers.map(|number| number.to_string())).collect()
}

fn nullable_bytea_array(items: &[Option<Vec<u8>>]) -> String {
    bytea_array_literal(items.iter().map(Option::as_ref))
}

/// Formats bytes as a parameter, which has one backslash less than an array element.
pub(super) fn bytea(bytes: &[u8]) -> String {
    let mut text = bytea_literal(bytes);
    text.remove(0);
    text
}

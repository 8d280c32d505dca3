//! The inbox that writes each record once: the [`SingleWriteStore`] implementation on the store's own pool.
//!
//! A message of a busy consumer costs one round trip besides its handler's statements, because its commit carries the
//! `BEGIN` and the insert of the next message. About once a second, a connection commits plainly instead.
//!
//! Invariant: A frozen holder loses its lock when its transaction's idle timeout ends.
//! Tested by `frozen_holder_loses_its_lock`.

pub(crate) mod arguments;
mod begin;
pub(crate) mod claim;
mod commit;
pub(crate) mod lookup;
pub(crate) mod sql;

use async_trait::async_trait;
use einmal::StoreError;
use einmal::claim::{ClaimAnswer, ClaimRequest};
use einmal::store::single_write::{Begin, Finish, Finished, Lookup, LookupResponse, SingleWriteStore};
use tokio_postgres::types::Type;

pub(crate) use self::sql::Statements;
use crate::store::{PostgresStore, StoreInner};
use crate::tx::PostgresTx;

#[async_trait]
impl SingleWriteStore for PostgresStore {
    type Tx = PostgresTx;

    async fn look_up(&self, lookup: Lookup<'_>) -> Result<LookupResponse, StoreError> {
        lookup::look_up(&self.inner, lookup).await
    }

    async fn claim_without_waiting(
        &self,
        requests: Vec<ClaimRequest>,
    ) -> Vec<Result<ClaimAnswer, StoreError>> {
        claim::without_waiting(&self.inner, requests).await
    }

    async fn begin_with_outcomes(&self, begin: Begin<'_>) -> Result<Option<PostgresTx>, StoreError> {
        begin::begin(&self.inner, begin).await.map_err(|failure| failure.error)
    }

    async fn commit_outcomes(
        &self,
        tx: PostgresTx,
        finish: Finish<'_>,
    ) -> Result<Finished<PostgresTx>, StoreError> {
        commit::commit(&self.inner, tx, finish).await
    }
}

/// Corrects the number of keys after the server has refused a `COMMIT` whose keys were already counted.
pub(crate) async fn uncount(store: &StoreInner, keys: i64) {
    if let Err(failure) = store.connections.query(&store.outcomes.uncount, &[(&keys, Type::INT8)]).await {
        tracing::debug!(error = %failure.error, keys, "the keys of a failed commit stay counted");
    }
}

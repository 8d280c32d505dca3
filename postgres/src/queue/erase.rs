//! Erases the content of an outcome with one `UPDATE`.

use einmal::claim::state::{self, Change};
use einmal::claim::{Fence, Phase};
use einmal::{DedupKey, DedupStore, Outcome, StoreError, StoredResult};
use tokio_postgres::types::Type;

use crate::durability::COMMIT_LEVEL;
use crate::pool::Param;
use crate::record::{TOO_LONG, encode_reason, fence_to_sql};
use crate::store::{PostgresStore, unexpected_response};

/// A generation has only one outcome, so this changes the outcome that was read, or nothing.
const ERASE: &str = "UPDATE @@records t SET data = $3, flags = t.flags | $4
WHERE t.key = $1 AND t.generation = $2 AND t.state >= @STATE_COMPLETED";

pub(super) async fn erase_outcome(
    store: &PostgresStore,
    key: &DedupKey,
    generation: Fence,
) -> Result<bool, StoreError> {
    let erased = match state::erase_outcome(store.get(key).await?.as_ref(), generation) {
        (Change::Put(erased), _) => erased,
        (_, response) => return Ok(response),
    };
    let (data, flags) = match erased.phase {
        Phase::Completed(Outcome { result: StoredResult::NotKept { len }, .. }) => {
            (Some(len.to_be_bytes().to_vec()), TOO_LONG)
        }
        Phase::Failed(failed) => (encode_reason(&failed.reason), 0),
        _ => return Err(unexpected_response()),
    };
    let params: [Param<'_>; 4] = [
        (&key.encode(), Type::BYTEA),
        (&fence_to_sql(generation), Type::INT8),
        (&data, Type::BYTEA),
        (&flags, Type::INT2),
    ];
    let sql = format!("{ERASE} RETURNING set_config('synchronous_commit', {COMMIT_LEVEL}, true)");
    Ok(!store.rows(&store.inner.names.render(&sql), &params).await?.is_empty())
}

//! Implements `expire_completed`, by scanning the table's blocks in their physical order.
//!
//! With random IDs, the order of the primary key would read and write a different block for each row, and log that
//! whole block to the WAL. A completed row moves only if the purge reschedules it, or the table is rewritten.

use einmal::store::{ExpireRequest, ExpiredPage};
use einmal::{StoreError, StoreErrorKind};
use tokio_postgres::types::Type;

use crate::pool::Param;
use crate::store::{PostgresStore, unexpected_response};

/// The number of blocks that one call scans, which hold a few thousand rows.
const SCAN_BLOCKS: u32 = 256;

/// Matches the unexpired, completed rows of scope `$3` between the row IDs `$1` and `$2`.
const COMPLETED: &str =
    "t.ctid >= (SELECT $1::tid) AND t.ctid < (SELECT $2::tid) AND t.state = @STATE_COMPLETED
    AND t.expires_at > (SELECT @@now()) AND @@scope(t.key) = $3";
const TABLE_BLOCKS: &str = "pg_relation_size('@@records') / current_setting('block_size')::bigint";

/// A separate statement, so that a dry run needs no privilege to write.
const COUNT: &str =
    "SELECT count(*) FILTER (WHERE t.until <= $4), count(*) FILTER (WHERE t.until > $4), @TABLE_BLOCKS
FROM @@records t WHERE @COMPLETED";

/// Like the purge, this records the highest fencing token last.
const DELETE: &str = "WITH old AS (
    DELETE FROM @@records t WHERE @COMPLETED AND t.until <= $4 RETURNING t.fence
), gone AS (
    SELECT count(*) AS keys, max(old.fence) AS fence FROM old
), noted AS MATERIALIZED (
    SELECT set_config('lock_timeout', '2s', true), @@count(ARRAY[$3], ARRAY[-g.keys]), @@took(g.fence)
    FROM gone g WHERE g.keys > 0
)
SELECT g.keys, (SELECT count(*) FROM @@records t WHERE @COMPLETED AND t.until > $4), @TABLE_BLOCKS,
    (SELECT count(*) FROM noted)
FROM gone g";

impl PostgresStore {
    pub(crate) async fn expire_page(&self, request: &ExpireRequest) -> Result<ExpiredPage, StoreError> {
        let start = request.after.as_deref().map_or(Ok([0; 4]), <[u8; 4]>::try_from).map(u32::from_be_bytes);
        let start = start.map_err(|_| {
            StoreError::new(StoreErrorKind::Misuse, "`after` is not a cursor that this store returned")
        })?;
        let end = start.saturating_add(SCAN_BLOCKS);
        let sql = if request.dry_run { COUNT } else { DELETE };
        let sql = self
            .inner
            .names
            .render(&sql.replace("@COMPLETED", COMPLETED).replace("@TABLE_BLOCKS", TABLE_BLOCKS));
        let params: [Param<'_>; 4] = [
            (&format!("({start},0)"), Type::TEXT),
            (&format!("({end},0)"), Type::TEXT),
            (&request.scope.as_str().as_bytes(), Type::BYTEA),
            (&i64::try_from(request.completed_by.as_micros()).unwrap_or(i64::MAX), Type::INT8),
        ];
        let row = self.row(&sql, &params).await?;
        let column =
            |index: usize| row.try_get(index).map(i64::cast_unsigned).map_err(|_| unexpected_response());
        let next = (u64::from(end) < column(2)?).then(|| end.to_be_bytes().to_vec().into());
        Ok(ExpiredPage { expired: column(0)?, retained: column(1)?, next })
    }
}

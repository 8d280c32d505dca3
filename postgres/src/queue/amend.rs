//! Cancels or reschedules accepted work, through the SQL function `queue_amend`.

use einmal::FailReason;
use einmal::store::queue::{AmendRequest, Amendment, UNTIL_OUTCOME};
use tokio_postgres::types::Type;

use super::{Result, placeholders};
use crate::config::Names;
use crate::durability::preserve_commit_level;
use crate::pool::Param;
use crate::record::{encode_reason, micros};
use crate::store::{PostgresStore, unexpected_response};

#[derive(Debug)]
pub(super) struct Statements {
    /// Returns a row if the additive step is applied and this role can use it.
    is_usable: String,
    amend: String,
}

impl Statements {
    pub(super) fn new(names: &Names, has_in_order: bool) -> Self {
        let function = if has_in_order { "queue_order_amend" } else { "queue_amend" };
        Self {
            is_usable: names
                .render("SELECT WHERE has_function_privilege(to_regproc('@@queue_amend'), 'EXECUTE')"),
            amend: preserve_commit_level(
                &names.render(&format!("SELECT @@{function}({})", placeholders(1, 7))),
            ),
        }
    }
}

pub(super) async fn amend(store: &PostgresStore, request: &AmendRequest) -> Result<Option<bool>> {
    let sql = &store.inner.queue.amend;
    if store.query_queue(&sql.is_usable, &[]).await?.is_empty() {
        return Ok(None);
    }
    let (span, reason) = match request.amendment {
        Amendment::Cancel { retention } => (retention, encode_reason(&FailReason::cancelled())),
        Amendment::Reschedule { delay } => (delay, None),
    };
    let params: [Param<'_>; 7] = [
        (&request.key.encode(), Type::BYTEA),
        (&request.queue.as_str(), Type::TEXT),
        (&request.id.as_bytes().as_slice(), Type::BYTEA),
        (&request.order.cast_signed(), Type::INT8),
        (&micros(span), Type::INT8),
        (&reason, Type::BYTEA),
        (&micros(UNTIL_OUTCOME), Type::INT8),
    ];
    let rows = store.query_queue(&sql.amend, &params).await?;
    rows.first().and_then(|row| row.try_get(0).ok()).map(Some).ok_or_else(unexpected_response)
}

//! Cancels or reschedules accepted work, through the SQL function `queue_order_amend`.

use einmal::FailReason;
use einmal::store::queue::{AmendRequest, Amendment, UNTIL_OUTCOME};
use tokio_postgres::types::Type;

use super::{Result, placeholders};
use crate::config::Names;
use crate::durability::preserve_commit_level;
use crate::pool::Param;
use crate::record::{encode_reason, micros};
use crate::store::{PostgresStore, unexpected_response};

pub(super) fn statement(names: &Names) -> String {
    preserve_commit_level(&names.render(&format!("SELECT @@queue_order_amend({})", placeholders(1, 7))))
}

pub(super) async fn amend(store: &PostgresStore, request: &AmendRequest) -> Result<bool> {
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
    let rows = store.query_queue(&store.inner.queue.amend, &params).await?;
    rows.first().and_then(|row| row.try_get(0).ok()).ok_or_else(unexpected_response)
}

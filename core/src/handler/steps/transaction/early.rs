//! Begins a step's transaction while the store reads the steps and writes the start, which saves two round trips.
//!
//! The step's row is not committed meanwhile, so it needs no start yet. But the transaction occupies a connection of
//! the application. A store that may wait for that connection, as behind a pooler, is therefore always called first.
//!
//! Invariant: The step's function does not run before its start is durable.
//! Tested by `transaction_begins_during_the_read_and_the_start_but_its_function_waits`.
//!
//! Invariant: A slow store keeps no transaction open.
//! Tested by `transaction_is_rolled_back_while_the_store_is_slow`.

use std::time::Duration;

use futures_util::future::{BoxFuture, join};

use super::{Begun, Limits, Session};
use crate::clock::timeout;
use crate::handler::steps::call::Call;
use crate::handler::steps::{StepError, StepRow, Steps};

/// How long an open transaction waits for the store.
const MAX_WAIT: Duration = Duration::from_millis(50);

/// Returns whether the transaction of `call` may begin before the steps are read. Only a first claim qualifies, because
/// a retry often finds its step done.
pub(super) fn is_allowed(steps: &Steps, call: &Call<'_>) -> Result<bool, StepError> {
    let claim = &steps.held.claim;
    let Some(leases) = call.leases()? else { return Ok(false) };
    Ok(claim.fence == claim.generation && leases.client.store.capabilities().__private_has_own_connections)
}

/// Begins the transaction of `row` while `start` calls the store, and returns once both have ended. `start` returns
/// whether it has stored the start. If it has not, the result is `None`, and no transaction is open.
pub(super) async fn begin_during(
    mut start: BoxFuture<'_, Result<bool, StepError>>,
    session: &mut dyn Session,
    limits: &Limits,
    row: &StepRow,
) -> Result<Option<Begun>, StepError> {
    let begun = {
        let mut begin = session.begin(row);
        tokio::select! {
            biased;
            has_started = &mut start => {
                return Ok(if has_started? { Some(limits.apply(begin).await) } else { None });
            }
            begun = &mut begin => begun,
        }
    };
    let in_time = timeout(&*limits.clock, MAX_WAIT, &mut start).await;
    if matches!(in_time, Some(Ok(true))) {
        return Ok(Some(begun));
    }
    // `Limits::apply` would overwrite the outage that the store's write reports.
    let rollback = timeout(&*limits.clock, limits.call, session.rollback());
    let rest_of_start = async move {
        match in_time {
            Some(has_started) => has_started,
            None => start.await,
        }
    };
    let (_, has_started) = join(rollback, rest_of_start).await;
    if !has_started? {
        return Ok(None);
    }
    Ok(Some(limits.apply(session.begin(row)).await))
}

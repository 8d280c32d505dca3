//! Cleanup after a handler that is cancelled in the middle of a statement, and after an unconfirmed commit.
//!
//! Without it, the server would keep running the statement until its timeout, and keep all the locks of its
//! transaction. Redelivered messages would wait for those locks, the next user of the connection would wait for the
//! statement, and both would have the delay counted as a failed attempt. So the statement is cancelled and the
//! connection is closed.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use scopeguard::ScopeGuard;
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::pool::Connections;
use crate::session::PooledSession;

/// How long a statement may take to finish on its own, in which case its connection is reused.
const GRACE_PERIOD: Duration = Duration::from_millis(100);
pub(crate) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection that a handler is using. Dropping it stops any statement that is still running.
pub(crate) type HandlerConnection = ScopeGuard<PooledSession, fn(PooledSession)>;

/// Wraps a connection for use by a handler.
///
/// A cancel request is sent only if `is_direct`, which means that there is no pooler. The client disconnects before a
/// pooler has forwarded the request, and PgBouncer 1.18 then drops either the request or other clients' connections.
pub(crate) fn cancel_on_drop(client: PooledSession, is_direct: bool) -> HandlerConnection {
    scopeguard::guard(client, if is_direct { return_to_pool } else { roll_back_behind_pooler })
}

/// Keeps the connection of an unconfirmed commit from the next handler until it responds. That handler would time out
/// and replace the connection, although its session may still be waiting for a standby.
pub(crate) async fn await_commit(client: Arc<HandlerConnection>, connections: Connections) {
    let responds = connections.responds(pin!(client.batch_execute(""))).await;
    client.is_silent.store(!responds, Ordering::Relaxed);
}

fn return_to_pool(client: PooledSession) {
    if client.is_silent.load(Ordering::Relaxed) {
        drop(PooledSession::take(client));
    } else if client.in_flight.swap(0, Ordering::Relaxed) > 0
        && let Ok(runtime) = Handle::try_current()
    {
        runtime.spawn(cancel_if_busy(client));
    }
}

async fn cancel_if_busy(client: PooledSession) {
    if timeout(GRACE_PERIOD, client.batch_execute("")).await.is_err() {
        // The connection leaves the pool, because a cancel request can arrive late and hit the next statement.
        let session = PooledSession::take(client);
        let _ = timeout(CLEANUP_TIMEOUT, (session.cancel)()).await;
    }
}

/// Returns the connection only after the response to its `ROLLBACK`, and otherwise closes it. Some poolers reassign the
/// server connection as soon as a transaction ends, so a `BEGIN` that was pipelined behind the `ROLLBACK` would open a
/// transaction for another client.
fn roll_back_behind_pooler(client: PooledSession) {
    let limit = if client.in_flight.swap(0, Ordering::Relaxed) > 0 { GRACE_PERIOD } else { CLEANUP_TIMEOUT };
    if !client.needs_rollback.swap(false, Ordering::Relaxed) {
        return;
    }
    let client = scopeguard::guard(client, |client| drop(PooledSession::take(client)));
    if !client.is_silent.load(Ordering::Relaxed)
        && let Ok(runtime) = Handle::try_current()
    {
        runtime.spawn(async move {
            if matches!(timeout(limit, client.batch_execute("ROLLBACK")).await, Ok(Ok(()))) {
                drop(ScopeGuard::into_inner(client));
            }
        });
    }
}

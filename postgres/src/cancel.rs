//! A handler that is cancelled in the middle of a statement.
//!
//! The server would go on with that until its time limit, with all the locks of its transaction. The messages that run again
//! would wait for those, and so would whoever got the connection next, and be charged for it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use scopeguard::ScopeGuard;
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::session::PooledSession;

/// So long a statement has to end by itself, which saves its connection.
const GRACE_PERIOD: Duration = Duration::from_millis(100);
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection while a handler has it.
pub(crate) type HandlerConnection = ScopeGuard<PooledSession, fn(PooledSession)>;

/// Only a server that `is_direct` is asked to cancel. The client hangs up before such a request is passed on: PgBouncer 1.18
/// then drops it, or the connections of others.
pub(crate) fn cancel_on_drop(client: PooledSession, is_direct: bool) -> HandlerConnection {
    scopeguard::guard(client, if is_direct { return_to_pool::<true> } else { return_to_pool::<false> })
}

fn return_to_pool<const CANCELS: bool>(client: PooledSession) {
    if client.in_flight.swap(0, Ordering::Relaxed) > 0
        && let Ok(runtime) = Handle::try_current()
    {
        runtime.spawn(close_if_busy(client, CANCELS));
    }
}

async fn close_if_busy(client: PooledSession, cancels: bool) {
    if timeout(GRACE_PERIOD, client.batch_execute("")).await.is_err() {
        // It is not used again: a request to cancel can come late, and hit the next statement.
        let session = PooledSession::take(client);
        if cancels {
            let _ = timeout(CANCEL_TIMEOUT, (session.cancel)()).await;
        }
    }
}

//! A handler that is cancelled in the middle of a statement.
//!
//! The server would go on with that until its time limit, with all the locks of its transaction. The messages that run again
//! would wait for those, and so would whoever got the connection next, and be charged for it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use scopeguard::ScopeGuard;
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::session::Object;

/// So long a statement has to end by itself, which saves its connection.
const PATIENCE: Duration = Duration::from_millis(100);
const CANCEL_WITHIN: Duration = Duration::from_secs(10);

/// A connection while a handler has it.
pub(crate) type Lent = ScopeGuard<Object, fn(Object)>;

/// Only a server that `is_direct` is asked to cancel. The client hangs up before such a request is passed on: PgBouncer 1.18
/// then drops it, or the connections of others.
pub(crate) fn lend(client: Object, is_direct: bool) -> Lent {
    scopeguard::guard(client, if is_direct { give_back::<true> } else { give_back::<false> })
}

fn give_back<const CANCELS: bool>(client: Object) {
    if client.unanswered.swap(0, Ordering::Relaxed) > 0
        && let Ok(runtime) = Handle::try_current()
    {
        runtime.spawn(close_if_busy(client, CANCELS));
    }
}

async fn close_if_busy(client: Object, cancels: bool) {
    if timeout(PATIENCE, client.batch_execute("")).await.is_err() {
        // It is not used again: a request to cancel can come late, and hit the next statement.
        let session = Object::take(client);
        if cancels {
            let _ = timeout(CANCEL_WITHIN, (session.cancel)()).await;
        }
    }
}

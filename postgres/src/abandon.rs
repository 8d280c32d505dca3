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

pub(crate) fn lend(client: Object) -> Lent {
    scopeguard::guard(client, |client| {
        if client.unanswered.swap(0, Ordering::Relaxed) > 0
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(cancel_if_busy(client));
        }
    })
}

async fn cancel_if_busy(client: Object) {
    if timeout(PATIENCE, client.batch_execute("")).await.is_err() {
        // It is not used again: a request to cancel can come late, and hit the next statement.
        let session = Object::take(client);
        let _ = timeout(CANCEL_WITHIN, (session.cancel)()).await;
    }
}

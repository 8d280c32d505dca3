//! [`LeaseHolder`], through which a relay or worker acquires and releases its leases on queues.
//!
//! Cancelling a call does not stop the server from applying it, and a release on another connection can overtake it.
//! The call would then acquire the leases again for a holder that has stopped, and its successor would have to wait for
//! them to expire. So a cancelled call continues in a task, and the release is repeated once that call has ended.
//!
//! Takes need no such care, because a reservation counts only while its worker is a member of the pool.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join};
use scopeguard::ScopeGuard;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::queue::{Counts, QueueName, ShardAssignment};
use super::timed::TimedStore;
use crate::claim::Token;
use crate::error::StoreError;
use crate::task;

/// The identity under which leases are held.
pub(crate) struct LeaseHolder {
    pub(crate) token: Token,
    store: TimedStore,
    cancelled_calls: TaskTracker,
    /// Ends those calls when the holder is dropped, so that they don't keep the store open.
    dropped: CancellationToken,
}

impl LeaseHolder {
    pub(crate) fn new(store: TimedStore) -> Self {
        let cancelled_calls = TaskTracker::new();
        // A closed tracker still accepts tasks, and `wait` returns whenever it is empty.
        cancelled_calls.close();
        Self { token: Token::random(), store, cancelled_calls, dropped: CancellationToken::new() }
    }

    /// Calls [`hold`](super::queue::QueueStore::hold).
    pub(crate) async fn hold(
        &self,
        queues: Vec<(QueueName, Duration)>,
    ) -> Result<Vec<ShardAssignment>, StoreError> {
        let store = self.store.clone();
        let token = self.token;
        self.acquire(async move { store.call(store.queue_store()?.hold(token, queues)).await }.boxed()).await
    }

    /// Calls [`join_pool`](super::queue::QueueStore::join_pool) to join the pool or to stay in it.
    pub(crate) async fn join_pool(&self, queue: &QueueName, lease: Duration) -> Result<Counts, StoreError> {
        let store = self.store.clone();
        let token = self.token;
        let queue = queue.clone();
        let call = async move { store.call(store.queue_store()?.join_pool(token, &queue, lease)).await };
        self.acquire(call.boxed()).await
    }

    /// Runs `release`, and runs it again after a call that was cancelled. The first run does not wait for that call,
    /// which may hang on a broken connection.
    pub(crate) async fn release_with<F>(&self, release: impl Fn() -> F) -> Result<(), StoreError>
    where
        F: Future<Output = Result<(), StoreError>>,
    {
        if !self.cancelled_calls.is_empty() {
            let _ = join(self.cancelled_calls.wait(), release()).await;
        }
        release().await
    }

    async fn acquire<T: 'static>(&self, call: BoxFuture<'static, T>) -> T {
        let mut call = scopeguard::guard(call, |call| {
            // A call that has panicked must not be polled again.
            if !std::thread::panicking()
                && let Ok(runtime) = Handle::try_current()
            {
                let rest = self.dropped.clone().run_until_cancelled_owned(call.map(drop));
                task::spawn_on(&runtime, self.cancelled_calls.track_future(rest.map(drop)));
            }
        });
        let response = call.as_mut().await;
        drop(ScopeGuard::into_inner(call));
        response
    }
}

impl Drop for LeaseHolder {
    fn drop(&mut self) {
        self.dropped.cancel();
    }
}

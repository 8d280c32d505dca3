//! [`TimedStore`], a store handle with a timeout for its calls. Queue operations and administrative calls use it, but
//! claims and outcomes do not. The timeout applies only to futures that are passed to [`TimedStore::call`].

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use super::DedupStore;
use super::queue::QueueStore;
use crate::clock::{Clock, timeout};
use crate::error::{StoreError, timeout_error};
use crate::process_state::server::ServerId;

/// The timeout for administrative calls, which can read large pages.
pub(crate) const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for enqueuing, taking and finishing queue entries.
pub(crate) const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub(crate) struct TimedStore {
    store: Arc<dyn DedupStore>,
    pub(crate) clock: Arc<dyn Clock>,
    timeout: Duration,
}

impl TimedStore {
    pub(crate) const fn new(store: Arc<dyn DedupStore>, clock: Arc<dyn Clock>, timeout: Duration) -> Self {
        Self { store, clock, timeout }
    }

    pub(crate) fn timeline(&self) -> Option<&super::timeline::Timeline> {
        self.store.local_state()?.timeline()
    }

    /// Returns `None` unless the store identifies its servers.
    pub(crate) fn server(&self) -> Option<ServerId> {
        self.store.local_state()?.server()
    }

    /// Returns the store's queue, or an error if the store has none.
    pub(crate) fn queue_store(&self) -> Result<&dyn QueueStore, StoreError> {
        self.store.queue().ok_or_else(super::no_queue_error)
    }

    /// Awaits `call`, and reports a timeout as an unavailable store.
    pub(crate) async fn call<T>(
        &self,
        call: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        timeout(&*self.clock, self.timeout, call).await.unwrap_or_else(|| Err(timeout_error(self.timeout)))
    }
}

impl Deref for TimedStore {
    type Target = dyn DedupStore;

    fn deref(&self) -> &Self::Target {
        &*self.store
    }
}

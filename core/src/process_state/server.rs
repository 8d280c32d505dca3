//! Identifies the database server that the store's calls lead to, so that what one server has confirmed is not taken
//! for the state of its successor.

use std::sync::atomic::{AtomicU64, Ordering};

use xxhash_rust::xxh3::xxh3_64;

use super::LocalState;

tokio::task_local! {
    /// A trait method would not do, because a store wrapper would not pass it on.
    static REQUIRED: Option<ServerId>;
}

/// One run of one database server. A failover and a restart both change it. Kafka's commits contain it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerId(pub u64);

impl ServerId {
    fn new(identity: &str) -> Self {
        Self(xxh3_64(identity.as_bytes()).max(1))
    }
}

/// An optional [`ServerId`] that every message reads.
#[derive(Debug, Default)]
pub(crate) struct ServerCell(AtomicU64);

impl ServerCell {
    pub(crate) fn get(&self) -> Option<ServerId> {
        let id = self.0.load(Ordering::SeqCst);
        (id != 0).then_some(ServerId(id))
    }

    pub(crate) fn set(&self, server: ServerId) {
        self.0.store(server.0, Ordering::SeqCst);
    }
}

/// Records the server that the store has reached last. Call it before any call to that server.
pub fn report_server(local: &LocalState, identity: &str) {
    local.0.server.set(ServerId::new(identity));
}

/// Returns whether the call that the current task makes may go to the server with `identity`.
#[must_use]
pub fn may_call_server(identity: &str) -> bool {
    REQUIRED.try_get().ok().flatten().is_none_or(|required| required == ServerId::new(identity))
}

/// Awaits `calls` of a store, which fail as unavailable instead of reaching another server than `server`.
pub(crate) async fn on_server<T>(server: Option<ServerId>, calls: impl Future<Output = T>) -> T {
    REQUIRED.scope(server, calls).await
}

impl LocalState {
    /// Returns `None` unless the store identifies its servers.
    pub(crate) fn server(&self) -> Option<ServerId> {
        self.0.server.get()
    }
}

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

/// A cache whose keys are the numbers of queue entries, which another server may have given to other entries.
#[derive(Debug, Default)]
pub(crate) struct PerServer<T> {
    server: Option<ServerId>,
    cache: T,
}

impl<T: Default> PerServer<T> {
    /// Returns the cache, which is empty if it was last used for another server.
    pub(crate) fn on(&mut self, server: Option<ServerId>) -> &mut T {
        if self.server != server {
            *self = Self { server, cache: T::default() };
        }
        &mut self.cache
    }
}

/// Records the server that the store has reached last. Call it before any call to that server.
pub fn report_server(local: &LocalState, identity: &str) {
    local.0.server.set(ServerId::new(identity));
}

/// Returns the server of the last [`report_server`], for a store's own tests.
#[must_use]
pub fn reported_server(local: &LocalState) -> Option<ServerId> {
    local.server()
}

/// Returns the only server to which the current task's calls may go. A store that makes a call in another task must
/// pass it on with [`on_server`].
#[must_use]
pub fn required_server() -> Option<ServerId> {
    REQUIRED.try_get().ok().flatten()
}

/// Returns whether the call that the current task makes may go to the server with `identity`.
#[must_use]
pub fn may_call_server(identity: &str) -> bool {
    required_server().is_none_or(|required| required == ServerId::new(identity))
}

/// Awaits `calls` of a store, which fail as unavailable instead of reaching another server than `server`.
pub async fn on_server<T>(server: Option<ServerId>, calls: impl Future<Output = T>) -> T {
    REQUIRED.scope(server, calls).await
}

impl LocalState {
    /// Returns `None` unless the store identifies its servers.
    pub(crate) fn server(&self) -> Option<ServerId> {
        self.0.server.get()
    }

    /// Awaits `calls` [on](on_server) `server`. Returns `None` if the store has met another server by then, because
    /// their result, even an error, says nothing about that one.
    pub(crate) async fn while_on<T>(
        &self,
        server: Option<ServerId>,
        calls: impl Future<Output = T>,
    ) -> Option<T> {
        let result = on_server(server, calls).await;
        (self.server() == server).then_some(result)
    }
}

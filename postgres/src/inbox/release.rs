//! Frees the pool's connections when nobody waits for them any more, even if they have [gone silent](crate::silence).
//!
//! One wait remains out of reach: sqlx pings each connection that returns to its pool, in a task of its own.
//!
//! Invariant: A silent connection leaves the pool, whichever of Einmal's statements it has swallowed.
//! Tested by `silent_connection_is_closed_at_every_stage`.

use futures_util::future::BoxFuture;
use scopeguard::ScopeGuard;

use super::{Inbox, TxPool};
use crate::silence::spawn_cleanup;

impl<P: TxPool> Inbox<P> {
    /// Finishes `call`, which owns a connection, unless that connection is silent.
    pub(super) fn finish_in_background<T: Send + 'static>(&self, mut call: BoxFuture<'static, T>) {
        let connections = self.store.inner.connections.clone();
        spawn_cleanup(async move {
            if !connections.responds(&mut call).await {
                P::__private_close(call);
            }
        });
    }

    pub(super) fn abandon(&self, tx: P::Tx) {
        let Some(mut rollback) = P::__private_roll_back(tx) else { return };
        let connections = self.store.inner.connections.clone();
        spawn_cleanup(async move {
            // The rollback may only be waiting behind a slow statement of the cancelled handler.
            if !connections.responds_in_time(&mut rollback).await {
                P::__private_close(rollback);
            }
        });
    }

    /// Returns a guard that [abandons](Self::abandon) `tx` after an error or a cancellation.
    pub(super) fn hold(&self, tx: P::Tx) -> ScopeGuard<P::Tx, impl FnOnce(P::Tx) + Send> {
        scopeguard::guard(tx, move |tx| self.abandon(tx))
    }

    /// Commits `tx`. If this is cancelled, the commit continues, and only its record tells its outcome.
    pub(super) async fn send_commit(&self, tx: P::Tx) -> Result<(), P::Error> {
        let commit: BoxFuture<'static, _> = P::commit(tx);
        let mut commit = scopeguard::guard(commit, |commit| self.finish_in_background(commit));
        let committed = (&mut *commit).await;
        drop(ScopeGuard::into_inner(commit));
        committed
    }
}

//! Frees the pool's connections when nobody waits for them any more, even if they have [gone silent](crate::silence).
//!
//! One wait remains out of reach: sqlx pings each connection that returns to its pool, in a task of its own.
//!
//! Invariant: A silent connection leaves the pool, whichever of Einmal's statements it has swallowed.
//! Tested by `silent_connection_is_closed_at_every_stage`.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use scopeguard::ScopeGuard;
use tokio::task::coop::unconstrained;

use super::spares::Turn;
use super::{Inbox, TxPool};
use crate::silence::spawn_cleanup;

impl<P: TxPool> Inbox<P> {
    /// Finishes `call`, which owns a connection, unless that connection is silent.
    fn finish_in_background<T: Send + 'static>(&self, mut call: BoxFuture<'static, T>) {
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

    /// Ends the empty transaction that `COMMIT AND CHAIN` has left, without waiting. Dropping it would save this request,
    /// but would add a rollback for each message to `pg_stat_database`, on which operators alert.
    pub(super) fn end_empty(&self, tx: P::Tx) {
        let mut ending = P::commit(tx);
        // The first poll sends the request, even if the caller does not drive the runtime between messages.
        if unconstrained(&mut ending).now_or_never().is_none() {
            self.finish_in_background(ending);
        }
    }

    /// Commits `tx`. With a `turn`, its connection may [pass to the next message](super::spares). If this is cancelled,
    /// the commit continues, and only its record tells its outcome.
    pub(super) async fn send_commit(&self, mut tx: P::Tx, turn: Option<Turn>) -> Result<(), P::Error> {
        let Some(chain) = self.chain(turn) else { return self.finish_anyway(P::commit(tx)).await };
        let commit = async move { P::execute(&mut tx, "COMMIT AND CHAIN", &[]).await.map(|_| tx) };
        let tx = self.finish_anyway(Box::pin(commit)).await?;
        self.pass_on(tx, Some(chain));
        Ok(())
    }

    /// Awaits `call`, which continues in the background if this is cancelled.
    async fn finish_anyway<T: Send + 'static>(&self, call: BoxFuture<'static, T>) -> T {
        let mut call = scopeguard::guard(call, |call| self.finish_in_background(call));
        let result = (&mut *call).await;
        drop(ScopeGuard::into_inner(call));
        result
    }
}

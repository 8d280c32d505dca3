//! Finds out whether a connection may serve several messages without returning to the user's pool.
//!
//! A hook of the pool may reset the session, for example a tenant's role. sqlx does not reveal its hooks, so the probe
//! uses a copy of the pool several times, and counts the transactions that the session has run in between.
//!
//! Invariant: A pool whose hooks always run SQL gets every connection back.
//! Tested by `pool_whose_hooks_run_sql_gets_every_connection_back`.

use super::errors::explain;
use super::{Inbox, TxPool};

/// A startup option, which a [pooler](crate::pooler) refuses or ignores.
const MARKER: (&str, &str) = ("einmal.probe", "on");
/// Selects the backend, and the number that it has given to this transaction. The text is empty behind a pooler.
const USE: &str = "SELECT CASE current_setting('einmal.probe', true) WHEN 'on'
        THEN concat(pid, ' ', split_part(virtualtransaction, '/', 2)) ELSE '' END
    FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'virtualxid'";
/// An idle session can run a transaction of its own after another has changed a schema, so one gap is not enough.
const USES: usize = 4;

const BEHIND_POOLER: &str = "the address leads to a connection pooler";

impl<P: TxPool> Inbox<P> {
    /// Probes the pool in the background, and logs the result. Until it has passed, every connection is returned.
    pub(super) fn start_probe(&self) {
        if !P::__private_can_chain() {
            return;
        }
        let inbox = self.clone();
        tokio::spawn(async move {
            let obstacle = inbox.probe().await.err();
            if obstacle.is_none() {
                inbox.spares.allow();
            }
            tracing::info!(reuses_connections = obstacle.is_none(), reason = obstacle, "effective settings");
        });
    }

    /// Fails with the reason why every connection must return to the pool.
    async fn probe(&self) -> Result<(), String> {
        if !self.store.inner.has_session_state() {
            return Err(BEHIND_POOLER.to_owned());
        }
        let limit = self.store.inner.connections.timeout;
        let mut probe = self.pool.__private_probe(MARKER, USE, USES);
        match tokio::time::timeout(limit, &mut probe).await {
            Ok(Ok(uses)) => judge(&uses).map_err(str::to_owned),
            Ok(Err(error)) => Err(format!("the pool could not be probed: {}", explain::<P>(&error))),
            Err(_) => {
                P::__private_close(probe);
                Err(format!("the pool could not be probed within {limit:?}"))
            }
        }
    }
}

/// Takes the results of [`USE`].
fn judge(uses: &[String]) -> Result<(), &'static str> {
    let uses: Option<Vec<_>> = uses.iter().map(|selected| backend_and_number(selected)).collect();
    let uses = uses.ok_or(BEHIND_POOLER)?;
    let mut has_quiet_gap = false;
    for &[(backend, number), (next_backend, next_number)] in uses.array_windows() {
        if backend != next_backend {
            return Err("the pool replaces its connections after each use");
        }
        has_quiet_gap |= next_number == number + 1;
    }
    has_quiet_gap.then_some(()).ok_or("the pool's hooks run SQL")
}

fn backend_and_number(selected: &str) -> Option<(&str, u64)> {
    let (backend, number) = selected.split_once(' ')?;
    Some((backend, number.parse().ok()?))
}

//! Finds out whether a connection may serve several messages without returning to the user's pool.
//!
//! A hook of the pool may reset the session, for example a tenant's role. sqlx does not reveal its hooks, so the probe
//! uses a copy of the pool several times, and counts the transactions that the session has run in between.
//!
//! Invariant: A pool whose hooks always run SQL gets every connection back.
//! Tested by `pool_whose_hooks_run_sql_gets_every_connection_back`.

use std::sync::Arc;
use std::time::Duration;

use einmal::Backoff;

use super::errors::explain;
use super::{ClientError, Inbox, TxPool};

/// A startup option, which a [pooler](crate::pooler) refuses or ignores.
const MARKER: (&str, &str) = ("einmal.probe", "on");
/// Selects the backend, and the number that it has given to this transaction. The text is empty behind a pooler.
const USE: &str = "SELECT CASE current_setting('einmal.probe', true) WHEN 'on'
        THEN concat(pid, ' ', split_part(virtualtransaction, '/', 2)) ELSE '' END
    FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'virtualxid'";
/// An idle session can run a transaction of its own after another has changed a schema, so one gap is not enough.
const USES: usize = 4;

const BEHIND_POOLER: &str = "the address leads to a connection pooler";

/// The pauses between the probes of a pool that can't connect.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(60));

/// Why every connection must return to the pool.
enum Obstacle {
    Lasting(String),
    /// The probe got no connection, so it is repeated.
    NoConnection(String),
}

impl<P: TxPool> Inbox<P> {
    /// Probes the pool in the background, and logs the result. Until it has passed, every connection is returned.
    pub(super) fn start_probe(&self) {
        if !P::__private_can_chain() {
            return;
        }
        if !self.store.inner.has_session_state() {
            return log(Some(BEHIND_POOLER));
        }
        // The task must not keep the pool of a dropped inbox open.
        let pool = Arc::downgrade(&self.pool);
        let spares = Arc::clone(&self.spares);
        let capacity = self.capacity.clone();
        let limit = self.store.inner.connections.timeout;
        tokio::spawn(async move {
            for tries in 1.. {
                let Some(pool) = pool.upgrade() else { return };
                match probe(pool, limit).await {
                    Ok(()) => {
                        spares.allow();
                        capacity.allow_successors();
                        return log(None);
                    }
                    Err(Obstacle::Lasting(reason)) => return log(Some(&reason)),
                    Err(Obstacle::NoConnection(reason)) if tries == 1 => log(Some(&reason)),
                    Err(Obstacle::NoConnection(_)) => {}
                }
                tokio::time::sleep(BACKOFF.ceiling(tries)).await;
            }
        });
    }
}

fn log(obstacle: Option<&str>) {
    tracing::info!(reuses_connections = obstacle.is_none(), reason = obstacle, "effective settings");
}

async fn probe<P: TxPool>(pool: Arc<P>, limit: Duration) -> Result<(), Obstacle> {
    let mut probe = pool.__private_probe(MARKER, USE, USES);
    let Ok(response) = tokio::time::timeout(limit, &mut probe).await else {
        P::__private_close(probe);
        return Err(Obstacle::NoConnection(format!("the pool could not be probed within {limit:?}")));
    };
    let error = match response {
        Ok(uses) => return judge(&uses).map_err(|reason| Obstacle::Lasting(reason.to_owned())),
        Err(error) => explain::<P>(&error),
    };
    let reason = format!("the pool could not be probed: {error}");
    Err(if could_not_connect(&error) { Obstacle::NoConnection(reason) } else { Obstacle::Lasting(reason) })
}

/// Recognizes a refused login, a lack of resources and a restart. A pooler's refusal of the [`MARKER`] is none of them.
fn could_not_connect(error: &ClientError) -> bool {
    match error {
        ClientError::Server { state, .. } => ["28", "53", "57"].iter().any(|class| state.starts_with(class)),
        ClientError::Connection(_) => true,
        ClientError::Other(_) => false,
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

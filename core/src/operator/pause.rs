//! Pausing and resuming the workers of a scope.
//!
//! A scope is paused while its own system table has a row. Workers see that in the queue statistics, which they poll
//! anyway.
//!
//! A pause also holds redrives, which lets an operator stop a mistaken redrive before it has any effect.
//!
//! Invariant: No worker of a paused scope starts a handler, including workers that start later.
//! Tested by `pause_holds_running_and_later_workers_until_it_is_resumed`.

use serde::{Deserialize, Serialize};

use super::erase::Redaction;
use super::{Actor, Operator, Result};
use crate::clock::Timestamp;
use crate::message::id::Scope;
use crate::store::queue::{Counts, History, ListKind};
use crate::store::system_tables::{PAUSE_PREFIX, encoding_error, find, is_queue_of, new_row, pause_queue};

/// A scope that an operator has [paused](Operator::pause).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Pause {
    /// The scope.
    pub scope: Scope,
    /// When it was paused.
    pub since: Timestamp,
    /// Who paused it, and why.
    #[serde(flatten)]
    pub actor: Actor,
}

impl Pause {
    /// Returns whether the jobs and redrives of `queue` wait because of this pause.
    #[must_use]
    pub fn holds_queue(&self, queue: &str) -> bool {
        is_queue_of(queue, &self.scope)
    }
}

/// Returns whether the statistics of all queues show a pause of `scope`.
pub(crate) fn is_paused(counts: &[Counts], scope: &Scope) -> bool {
    find(counts, &pause_queue(scope)).is_some_and(|counts| counts.dead_letters() > 0)
}

impl Operator {
    /// Pauses the workers of `scope`, including those that start later. Returns `false` if it was already paused.
    ///
    /// Within about a second, they start no more handlers. Running handlers finish, and redrives wait until the scope
    /// is resumed. Workers in the mode [`Off`](crate::Mode::Off) continue, as do relays, calls of `Idempotent`, and
    /// HTTP routes and webhooks in `wait` mode.
    ///
    /// A worker that can't read the store when it starts obeys about a second after the store is available. The
    /// program's own `PauseSwitch` is independent, and a worker runs only if neither is paused.
    ///
    /// # Examples
    ///
    /// ```
    /// use einmal::operator::{Actor, Operator};
    /// use einmal::{MemoryStore, Scope};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let operator = Operator::new(MemoryStore::default());
    /// let billing = Scope::new("billing")?;
    /// operator.pause(&billing, &Actor::new("ada", "the bank is down")).await?;
    /// assert_eq!(operator.pauses().await?[0].scope, billing);
    /// operator.resume(&billing, &Actor::new("ada", "the bank is back")).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// When the store fails or has no queue.
    pub async fn pause(&self, scope: &Scope, actor: &Actor) -> Result<bool> {
        self.queue()?;
        if is_paused(&self.store.all_counts().await?, scope) {
            return Ok(false);
        }
        self.append_audit(actor, "pause", describe(scope), None).await?;
        self.store_pause(&Pause { scope: scope.clone(), since: self.now(), actor: actor.clone() }).await?;
        Ok(true)
    }

    async fn store_pause(&self, pause: &Pause) -> Result<()> {
        let row = new_row(
            pause_queue(&pause.scope),
            serde_json::to_vec(pause).map_err(|_| encoding_error())?.into(),
        );
        Ok(self.call(self.queue()?.bury(row, "row".to_owned(), History::default())).await?)
    }

    pub(super) async fn redact_pauses(&self, redaction: &mut Redaction<'_>) -> Result<()> {
        for Pause { scope, .. } in self.pauses().await? {
            for row in self.store.rows(pause_queue(&scope), ListKind::Dead).all().await? {
                let Ok(mut pause) = serde_json::from_slice::<Pause>(&row.body) else { continue };
                if redaction.actor(&mut pause.actor) && redaction.count_log_entry() {
                    self.store_pause(&pause).await?;
                    self.store.remove_rows(&pause_queue(&scope), &[row.number]).await?;
                }
            }
        }
        Ok(())
    }

    /// Ends the [pause](Self::pause) of `scope`. Returns `false` if it was not paused. This does not affect a
    /// program's own [`PauseSwitch`](crate::worker::PauseSwitch).
    ///
    /// # Errors
    /// When the store fails.
    pub async fn resume(&self, scope: &Scope, actor: &Actor) -> Result<bool> {
        // Concurrent pauses leave several rows.
        let rows = self.store.rows(pause_queue(scope), ListKind::Dead).all().await?;
        let numbers: Vec<_> = rows.iter().map(|row| row.number).collect();
        if numbers.is_empty() {
            return Ok(false);
        }
        self.append_audit(actor, "resume", describe(scope), None).await?;
        self.store.remove_rows(&pause_queue(scope), &numbers).await?;
        Ok(true)
    }

    /// Returns the [paused](Self::pause) scopes, sorted by name.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn pauses(&self) -> Result<Vec<Pause>> {
        let mut pauses = Vec::new();
        for Counts { queue, .. } in self.store.all_counts().await? {
            if queue.as_str().starts_with(PAUSE_PREFIX) {
                let row = self.store.rows(queue, ListKind::Dead).next().await?;
                pauses.extend(row.and_then(|row| serde_json::from_slice::<Pause>(&row.body).ok()));
            }
        }
        Ok(pauses)
    }
}

fn describe(scope: &Scope) -> String {
    format!("the workers of scope {:?}", scope.as_str())
}

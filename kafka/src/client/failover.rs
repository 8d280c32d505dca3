//! Rereads what a failover of the store may have lost. This applies only if all handlers write in the store's
//! transactions, so that their writes are lost together with their outcomes.
//!
//! The worker holds back all messages once it meets another server. The consumer then drains as in a revocation, begins
//! new epochs, and [compares](super::store_position) each partition with the new server. The worker goes on when the
//! broker has the rewound offsets, so that neither a rebalance nor a following job can get past the lost messages.
//!
//! Invariant: After a failover to a standby that lags, every message is in the surviving database once and in order.
//! Tested by `three_replicas_survive_failovers_to_a_lagging_standby`.

use std::sync::Arc;
use std::time::Duration;

use einmal::__private::ServerId;

use crate::client::state::{ConsumerState, now};
use crate::client::store_position::Start;
use crate::offsets::partition::{Partition, StartCheck};

/// The commits of this long before the last one are read again, whatever position the new server has.
const MARGIN: Duration = Duration::from_mins(1);
/// A commit that is older than this has reached any standby that somebody would promote.
const MAX_LAG: Duration = Duration::from_hours(1);

#[derive(Debug, Default)]
pub(crate) struct Failover {
    /// The server for which the partitions are being rewound. Nothing is dispatched meanwhile.
    pub(crate) rewinds_for: Option<ServerId>,
    /// Whether the worker knows that the broker's offsets have been checked against the store.
    has_confirmed_offsets: bool,
    pub(crate) last_commit_at: Duration,
}

impl ConsumerState {
    /// Drains, and begins new epochs, if the store has met another server.
    pub(crate) fn check_failover(&mut self) {
        let is_enforced = self.deployment.is_enforced();
        if !is_enforced {
            // These messages may have no records, and would run again.
            for partition in self.ledger.iter_mut() {
                partition.history.raise_floor(partition.end());
            }
        }
        let new_server = self.deployment.new_server();
        // The store can also return to its previous server before the rewind is complete.
        let server = new_server.or_else(|| self.failover.rewinds_for.and(self.deployment.accepted_server()));
        let Some(server) = server.filter(|_| server != self.failover.rewinds_for && !self.stopping) else {
            return;
        };
        if is_enforced {
            tracing::info!(
                "the store has restarted, failed over or lost writes, so the consumer drains and rereads"
            );
            self.restart_all();
        }
        self.deployment.begin_rewind(server);
        self.failover.rewinds_for = Some(server);
        self.failover.has_confirmed_offsets = false;
    }

    fn restart_all(&mut self) {
        let max_age = MAX_LAG.min(self.deployment.max_reread_age());
        let since = self.failover.last_commit_at.saturating_sub(MARGIN).max(now().saturating_sub(max_age));
        self.drain(&self.ledger.all());
        let mut restarts = Vec::new();
        for partition in self.ledger.iter_mut() {
            let history = &mut partition.history;
            // A partition that has not passed the check of its assignment must still do so.
            if matches!(partition.start, StartCheck::Checked | StartCheck::Committing) {
                history.doubted_since = Some(since);
            }
            restarts.push((Arc::clone(&partition.tp), partition.first_unsettled()));
        }
        for (tp, offset) in restarts {
            self.ledger.restart_at(&tp, offset, StartCheck::Unchecked { retry_at: Duration::ZERO });
        }
    }

    /// Reads a partition again `from` an earlier offset.
    pub(crate) fn reread(&mut self, Start { tp, committed, .. }: &Start, from: i64, is_certain: bool) {
        let (topic, partition) = (&*tp.topic, tp.partition);
        if is_certain {
            tracing::warn!(
                topic,
                partition,
                from,
                "a failover has lost transactions, so {tp} is read again. The lost messages repeat their calls to \
                 other systems"
            );
        } else {
            tracing::info!(
                topic,
                partition,
                from,
                "{tp} is read again, in case a failover has lost transactions"
            );
        }
        self.ledger.reread(tp, from, *committed);
        self.failover.has_confirmed_offsets = false;
    }

    /// Lets the worker go on, once the broker has all rewound offsets.
    pub(crate) fn finish_rewind(&mut self) {
        // A broker without topic IDs leaves an idle partition unchecked.
        let is_done = |partition: &Partition| match partition.start {
            StartCheck::Found(_) => partition.is_new(),
            ref start => *start == StartCheck::Checked,
        };
        if self.failover.has_confirmed_offsets || !self.ledger.iter().all(is_done) {
            return;
        }
        if let Some(server) = self.failover.rewinds_for.take() {
            self.deployment.end_rewind(server);
        }
        // A consumer that is still joining has checked nothing.
        if self.membership.is_steady() || !self.ledger.is_empty() {
            self.deployment.confirm_offsets();
            self.failover.has_confirmed_offsets = true;
        }
    }
}

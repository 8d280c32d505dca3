//! Warns when the default order defeats the `concurrency` that the user has set. Only the calls can show that, because
//! a loop may have enough partitions.

use einmal::Position;

/// Fewer concurrent calls for one partition may be a coincidence.
const MIN_CALLS: usize = 4;

pub(super) struct ConcurrencyWarning {
    pub(super) scope: String,
    pub(super) limit: usize,
}

impl ConcurrencyWarning {
    /// Returns whether slots are idle although one of the `partitions` that have calls has this many `calls`.
    pub(super) fn applies(&self, calls: usize, partitions: usize) -> bool {
        calls >= self.limit.min(MIN_CALLS) && partitions < self.limit
    }

    pub(super) fn log(self, position: &Position) {
        let (lane, remedy) = match position.partition() {
            Some(_) => ("partition", "call `order_by_key()` if different keys may run concurrently"),
            None => (
                "queue",
                "call `unordered()` if the messages need no order, or `order_by_key()` to order each routing key",
            ),
        };
        tracing::warn!(
            scope = self.scope,
            %position,
            "`concurrency({})` has no effect on concurrent `process` calls for one {lane}, which run in order, one \
             handler at a time: {remedy}",
            self.limit
        );
    }
}

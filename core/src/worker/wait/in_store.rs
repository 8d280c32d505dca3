//! Returns an entry of the store's queue to the store, where it waits.

use std::time::Duration;

use crate::clock::timeout;
use crate::flow::disposition::Later;
use crate::worker::state::Shared;
use crate::worker::state::in_flight::InFlight;

/// How soon a failed call is repeated. An entry also waits at most this long for another claim.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Returns `item` to the store for `delay`. If the store fails, this goes on trying until the delay has passed, because
/// the entry would otherwise be due immediately.
pub(super) async fn wait_in_store(shared: &Shared, mut item: InFlight, why: Later, delay: Duration) {
    let clock = &*shared.flow.clock;
    // The other claim usually ends long before its lease does.
    let delay = if why == Later::InProgress { delay.clamp(RETRY_AFTER / 20, RETRY_AFTER) } else { delay };
    if let Some(entry) = item.message.queued().filter(|entry| !entry.has_other_source) {
        shared.flow.schedule.record_wait(entry.place.order, &item.message, &entry.history(), delay);
    }
    let due_at = clock.monotonic().saturating_add(delay);
    loop {
        let left = due_at.saturating_sub(clock.monotonic());
        if item.return_later(why, left).await
            || timeout(clock, RETRY_AFTER, shared.closing.raised()).await.is_some()
            || left <= RETRY_AFTER
        {
            return;
        }
    }
}

//! Tracks the deliveries in flight that are close to their queue's delivery limit. The prefetch count does not grow
//! while there are any, because that needs a new channel, which requeues them.

use super::PrefetchWindow;

impl PrefetchWindow {
    /// Records a delivery that is close to the delivery limit.
    pub(crate) fn mark_at_risk(&self, tag: u64) {
        self.lock().at_risk.insert(tag);
    }

    /// Returns whether a delivery in flight is close to the delivery limit.
    pub(crate) fn has_at_risk(&self) -> bool {
        !self.lock().at_risk.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn message_near_its_delivery_limit_is_at_risk_until_it_is_settled() {
        let window = PrefetchWindow::new(100, SECOND * 1800);
        window.mark_at_risk(7);
        window.record_settled(1..7);
        assert!(window.has_at_risk());
        window.record_settled(7..8);
        assert!(!window.has_at_risk());
    }
}

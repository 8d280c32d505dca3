//! The lag of one partition: the offsets from its first unsettled message to the end of its log.
//!
//! The committed offset is not a good measure of lag, because it stays before trailing transaction markers, aborted
//! records and compacted gaps. When every received message is settled, the client's own position is used instead.

use std::time::Duration;

use rdkafka::statistics::Partition as Statistics;

use crate::offsets::OffsetTracker;

#[derive(Debug, Default)]
pub(crate) struct Lag {
    /// The end of the log, as the probe thread last read it.
    pub(crate) probed_end: Option<i64>,
    /// The start of the log, as the probe thread last read it.
    pub(crate) probed_start: i64,
    /// Every message before this offset has been received.
    drained_to: Option<i64>,
    /// The consumer's position at the previous measurement.
    position: Option<i64>,
    /// The last stable offset while the high watermark is ahead of it, and when that offset was first seen.
    open_transaction: Option<(i64, Duration)>,
    /// The exported gauge. It is reset when the assignment ends, so that a sum over all consumers counts each
    /// partition once.
    gauge: Option<metrics::Gauge>,
}

/// The result of one measurement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LagSample {
    pub(crate) lag: Option<i64>,
    /// Whether the position has changed since the previous measurement.
    pub(crate) advanced: bool,
    /// The worker has no message of this partition, and the client does not fetch the messages that exist.
    pub(crate) starved: bool,
}

impl Lag {
    pub(crate) fn measure(
        &mut self,
        statistics: &Statistics,
        tracker: &OffsetTracker,
        paused: bool,
    ) -> LagSample {
        // librdkafka uses negative offsets for unknown ones.
        let known = |offset: i64| (offset >= 0).then_some(offset);
        let fetch_position = known(statistics.next_offset).filter(|_| statistics.fetch_state == "active");
        let low_water_mark = tracker.low_water_mark().map(|low_water_mark| low_water_mark.get());
        let idle = tracker.span() == 0;
        if !idle || paused {
            self.drained_to = None;
        } else if statistics.fetchq_cnt == 0 {
            self.drained_to = fetch_position;
        }
        let position =
            low_water_mark.or(known(statistics.committed_offset)).or(fetch_position).map(|position| {
                let passed =
                    statistics.app_offset.max(statistics.lo_offset).max(self.drained_to.unwrap_or(0));
                if idle { position.max(passed) } else { position }
            });
        let end = known(statistics.ls_offset).max(self.probed_end);
        let lag = end.zip(position).map(|(end, position)| end.saturating_sub(position).max(0));
        let advanced = std::mem::replace(&mut self.position, position) != position;
        let starved = idle && !advanced && lag > Some(0) && fetch_position < end;
        LagSample { lag, advanced, starved }
    }

    /// Returns the first offset of the oldest open transaction, and for how long it has been seen. `statistics` is
    /// `None` when they are outdated. With `read_uncommitted` no transaction is found, because the client then
    /// reports the high watermark as the last stable offset.
    pub(crate) fn track_transaction(
        &mut self,
        statistics: Option<&Statistics>,
        now: Duration,
    ) -> Option<(i64, Duration)> {
        let blocked = statistics.filter(|found| (0..found.hi_offset).contains(&found.ls_offset));
        self.open_transaction = blocked.map(|found| {
            let unchanged = self.open_transaction.filter(|(offset, _)| *offset == found.ls_offset);
            unchanged.unwrap_or((found.ls_offset, now))
        });
        self.open_transaction.map(|(offset, since)| (offset, now.saturating_sub(since)))
    }

    #[allow(clippy::cast_precision_loss, reason = "a gauge is a float")]
    pub(crate) fn export(&mut self, gauge: metrics::Gauge, lag: i64) {
        self.gauge.insert(gauge).set(lag as f64);
    }
}

impl Drop for Lag {
    fn drop(&mut self) {
        if let Some(gauge) = &self.gauge {
            gauge.set(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fetched(next_offset: i64, fetchq_cnt: i64) -> Statistics {
        let fetch_state = "active".to_owned();
        Statistics { fetch_state, next_offset, fetchq_cnt, ls_offset: 20, ..Statistics::default() }
    }

    #[test]
    fn compacted_end_of_the_log_is_no_lag_once_the_fetch_queue_was_empty() {
        let mut lag = Lag::default();
        let mut tracker = OffsetTracker::default();
        tracker.received(4);
        assert_eq!(lag.measure(&fetched(20, 0), &tracker, false).lag, Some(16));
        tracker.settle(4);
        // The queue may still hold messages of this partition.
        assert_eq!(lag.measure(&fetched(20, 9), &tracker, false).lag, Some(15));
        assert!(!lag.measure(&fetched(20, 9), &tracker, false).starved);
        assert_eq!(lag.measure(&fetched(20, 0), &tracker, false).lag, Some(0));
        assert_eq!(lag.measure(&fetched(20, 9), &tracker, false).lag, Some(0));
    }

    #[test]
    fn partition_with_lag_is_starved_only_if_the_worker_has_none_of_its_messages() {
        let mut lag = Lag::default();
        let mut tracker = OffsetTracker::default();
        assert!((0..2).all(|_| !lag.measure(&fetched(20, 0), &tracker, false).starved));
        lag.probed_end = Some(30);
        assert!(lag.measure(&fetched(20, 0), &tracker, false).starved);
        tracker.received(20);
        assert!(!lag.measure(&fetched(21, 0), &tracker, false).starved);
    }
}

//! Passes the mark [`settled_before`](crate::message::marks::settled_before) from a message to its jobs, and on to
//! theirs. If a failover has lost the message's transaction, it has also lost those jobs, and the records of their steps.

use std::time::Duration;

use super::Content;
use crate::clock::Timestamp;
use crate::message::marks::{SETTLED_HEADER, SettledBefore};

/// A job that is due this long after the message can't have run, because the loss of that much work stops the consumer.
const MAX_DELAY: Duration = Duration::from_mins(20);

tokio::task_local! {
    /// Job queues get no context, so the task of a handler tells them.
    static MARK: SettledBefore;
}

/// Runs a handler whose message has `mark`.
pub(crate) fn marking_jobs<F: Future + Unpin>(
    mark: Option<SettledBefore>,
    mut handler: F,
) -> impl Future<Output = F::Output> + Unpin {
    std::future::poll_fn(move |context| {
        let mut poll = || std::pin::Pin::new(&mut handler).poll(context);
        match mark {
            Some(mark) => MARK.sync_scope(mark, poll),
            None => poll(),
        }
    })
}

/// Returns the mark of the message whose handler runs in this task.
pub(crate) fn task_mark() -> Option<SettledBefore> {
    MARK.try_get().ok()
}

/// Passes `mark` on to a job, if that may have run before. The job's fingerprint does not cover headers.
pub(crate) fn mark_job(job: &mut Content, delay: Duration, mark: SettledBefore, now: Timestamp) {
    let jobs_until = mark.jobs_until.unwrap_or_else(|| now.after(MAX_DELAY));
    if now.after(delay) <= jobs_until {
        job.headers.push((SETTLED_HEADER.into(), jobs_until.as_micros().to_string().into()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::delivery::{Delivery, Position};
    use crate::message::marks::restore_settled_mark;

    /// Returns the mark of a job that a message with `mark` makes at this minute.
    fn inherit(mark: SettledBefore, minute: u64, delay_minutes: u64) -> Option<SettledBefore> {
        let mut job = Content::default();
        let now = Timestamp::MIN.after(Duration::from_mins(minute));
        mark_job(&mut job, Duration::from_mins(delay_minutes), mark, now);
        let headers = job.headers.into_iter().map(|(name, value)| (name.as_ref().into(), Some(value)));
        let delivery = Delivery::new(Position::in_queue("jobs"), None).with_headers(headers.collect());
        let delivery = restore_settled_mark(delivery);
        assert!(delivery.headers().is_empty());
        delivery.marks().settled_before
    }

    #[test]
    fn chain_of_jobs_has_the_mark_for_twenty_minutes() {
        let message = SettledBefore::default();
        assert!(inherit(message, 100, 21).is_none());
        let first = inherit(message, 100, 15).unwrap();
        assert!(inherit(first, 115, 6).is_none());
        let second = inherit(first, 115, 5).unwrap();
        assert!(inherit(second, 121, 0).is_none());
    }
}

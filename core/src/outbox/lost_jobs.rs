//! Passes the mark [`settled_before`](crate::message::marks::settled_before) from a message to its jobs. If a failover
//! has lost the message's transaction, it has also lost those jobs, and the records of the steps that they have run.

use std::time::Duration;

use super::Content;
use crate::message::marks::SETTLED_HEADER;

/// A job with a longer delay can't have run, because the loss of that much work stops the consumer.
const MAX_DELAY: Duration = Duration::from_mins(20);

tokio::task_local! {
    /// Job queues get no context, so the task of a handler tells them.
    static WAS_SETTLED: ();
}

/// Runs the handler of messages of which one `was_settled` before.
pub(crate) fn marking_jobs_if<F: Future + Unpin>(
    was_settled: bool,
    mut handler: F,
) -> impl Future<Output = F::Output> + Unpin {
    std::future::poll_fn(move |context| {
        let mut poll = || std::pin::Pin::new(&mut handler).poll(context);
        if was_settled { WAS_SETTLED.sync_scope((), poll) } else { poll() }
    })
}

pub(crate) fn is_task_marking_jobs() -> bool {
    WAS_SETTLED.try_get().is_ok()
}

/// Marks a job as one that may have run before. Its fingerprint does not cover headers.
pub(crate) fn mark_job(job: &mut Content, delay: Duration) {
    if delay <= MAX_DELAY {
        job.headers.push((SETTLED_HEADER.into(), bytes::Bytes::new()));
    }
}

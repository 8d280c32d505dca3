//! Marks the task of a handler that is rebuilding, so that producers and job queues, which get no context, can tell.

tokio::task_local! {
    static IS_SUPPRESSED: ();
}

/// Awaits `handler`, and drops its messages and jobs if `is_suppressed`.
pub(crate) fn suppress_if<F: Future + Unpin>(
    is_suppressed: bool,
    mut handler: F,
) -> impl Future<Output = F::Output> + Unpin {
    std::future::poll_fn(move |context| {
        let mut poll = || std::pin::Pin::new(&mut handler).poll(context);
        if is_suppressed { IS_SUPPRESSED.sync_scope((), poll) } else { poll() }
    })
}

pub(crate) fn is_suppressed() -> bool {
    IS_SUPPRESSED.try_get().is_ok()
}

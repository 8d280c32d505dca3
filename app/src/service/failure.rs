//! Converts the error of a worker or a relay into that of its service.

use std::error::Error;

/// Converts `error` so that each cause is printed once, and `downcast_ref` still finds it. The errors of workers
/// include their causes in their own text, and `anyhow` would print those again.
pub(crate) fn without_repeats(error: impl Error + Send + Sync + 'static) -> anyhow::Error {
    let chain = einmal::ErrorChain::new(&error).to_string();
    match chain.strip_prefix(&format!("{}: ", einmal::ErrorChain::from_display(&error))) {
        Some(other_causes) => anyhow::Error::msg(other_causes.to_owned()).context(error),
        None => anyhow::Error::msg(error),
    }
}

#[cfg(test)]
mod tests {
    use einmal::worker::WorkerError;
    use einmal::{StoreError, StoreErrorKind, Unsettled};

    #[test]
    fn each_cause_of_a_stopped_worker_is_printed_once() {
        let lost = StoreError::new(StoreErrorKind::Poisoned, "the data is lost");
        let text = "the worker stopped: the store failed: the data is lost; restart the process";
        for (cause, end) in [(lost.clone(), ""), (lost.with_source("no disk"), ": no disk")] {
            let error = super::without_repeats(WorkerError::Fatal(Unsettled::Store(cause))).context("ledger");
            assert_eq!(format!("{error:#}"), format!("ledger: {text}{end}"));
            assert!(error.downcast_ref::<WorkerError>().is_some());
        }
    }
}

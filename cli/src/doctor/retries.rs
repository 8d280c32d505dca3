//! Says whether the store takes over a broker's failing messages by default.
//!
//! No finding is a warning, because the worker's setting is not visible from here, and `--strict` could never pass.

use einmal::check::{Finding, Severity};
use einmal::operator::Operator;

const CHECK: &str = "retries";
const IN_STORE: &str = "by default, the store holds the only copy of a message that waits for a retry";
const ACCEPT_RISK: &str =
    "to accept that risk, set `durable_retries(DurableRetries::default())` on the consumer";

/// Returns the finding for a store that could be opened, unless it is the one of [`infer`].
pub(super) fn check(operator: &Operator) -> Option<Finding> {
    let store = operator.capabilities();
    if !store.shared {
        None
    } else if !operator.has_ordered_queue() {
        let found = "durable retries are off, because the store has no ordered queue, so a failing message can \
                     delay others, and a long outage can dead-letter good messages";
        Some(Finding::unchecked(CHECK, found, "on a Redis Cluster, use `Placement::OneNode`"))
    } else if store.durable {
        Some(Finding::passed(CHECK, IN_STORE))
    } else {
        let found = "durable retries are off by default, because a restart could lose the only copy of a waiting \
                     message; a failing message can then delay others, and a long outage can dead-letter good messages";
        Some(Finding::unchecked(CHECK, found, ACCEPT_RISK))
    }
}

/// Derives the finding from the other checks. Only an embedded store has a file system.
pub(super) fn infer(findings: &[Finding]) -> Finding {
    match findings.iter().find(|finding| finding.check == "file_system") {
        Some(disk) if disk.severity == Severity::Passed => Finding::passed(CHECK, IN_STORE),
        Some(_) => Finding::unchecked(
            CHECK,
            IN_STORE,
            "put it on a persistent volume, or set `durable_retries(None)`",
        ),
        None => Finding::unchecked(
            CHECK,
            "durable retries are off by default if the store is not durable",
            ACCEPT_RISK,
        ),
    }
}

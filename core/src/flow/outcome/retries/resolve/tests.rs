//! The table of settings and the retries that they resolve to.

use super::Runner::{Caller, Consumer, FifoConsumer, Harness, Jobs, OwnLoop, ReplyingConsumer};
use super::*;
use crate::policy::{Backoff, PolicyBuilder};

const HOUR: Duration = Duration::from_secs(3600);

const SHARED: StoreSupport =
    StoreSupport { name: "test", queue: QueueSupport::Persistent, is_shared: true, is_embedded: false };
const EMBEDDED: StoreSupport = StoreSupport { is_shared: false, is_embedded: true, ..SHARED };
const TMPFS: StoreSupport = StoreSupport { queue: QueueSupport::Volatile, ..EMBEDDED };
const MEMORY: StoreSupport = StoreSupport { is_embedded: false, ..TMPFS };
const UNSYNCED: StoreSupport = StoreSupport { queue: QueueSupport::Volatile, ..SHARED };
const NO_QUEUE: StoreSupport = StoreSupport { queue: QueueSupport::None, ..SHARED };

/// Describes where a failed message waits, and what ends its retries.
fn describe(policy: PolicyBuilder, choices: RetryChoices, runner: Runner, store: StoreSupport) -> String {
    let resolved = match resolve(&policy.build().unwrap(), &choices, runner, &store) {
        Ok(resolved) => resolved,
        Err(error) => return format!("refuses {}", error.field()),
    };
    let limits = resolved.limits();
    let location = match resolved.durable.map(|durable| durable.storing) {
        None => "off",
        Some(Storing::Never) => "at broker",
        Some(Storing::NearLimit) => "at broker until limit",
        Some(Storing::BehindHolders) => "at broker unless held",
        Some(Storing::Always) => "stored",
    };
    let is_durable = resolved.durable.is_some();
    let parts = [
        (true, location.to_owned()),
        (limits.max_attempts != UNLIMITED, format!("{} attempts", limits.max_attempts)),
        (limits.deadline != Duration::MAX, format!("{} h", limits.deadline.as_secs() / 3600)),
        (limits.includes_time_behind, "since stored".to_owned()),
        (limits.outlasts_outages, "outlasts outages".to_owned()),
        (resolved.durable.is_some_and(|durable| durable.dead_letter_holds_key), "holds".to_owned()),
        (resolved.unheld_keys.is_some(), "warns".to_owned()),
        (resolved.breaker.is_some(), "breaker".to_owned()),
        (is_durable && resolved.has_own_backoff, "own backoff".to_owned()),
        (is_durable && resolved.early_retries != EarlyRetries::Always, "no early retries".to_owned()),
        (is_durable && resolved.early_retries == EarlyRetries::Never, "none at a start".to_owned()),
    ];
    let parts: Vec<_> = parts.into_iter().filter_map(|(applies, part)| applies.then_some(part)).collect();
    parts.join(", ")
}

#[test]
fn settings_resolve_as_the_table_says() {
    let policy = Policy::builder();
    let unset = RetryChoices::default();
    let retries = DurableRetries::default();
    let with = |retries| RetryChoices { durable: Some(Some(retries)), ..unset };
    let off = RetryChoices { durable: Some(None), ..unset };
    let strict = |choices| RetryChoices { order: AskedOrder::Strict, ..choices };
    let breaker = |breaker| RetryChoices { breaker: Some(breaker), ..unset };
    let ordered = |choices| RetryChoices { order: AskedOrder::Keys, ..choices };
    let discarding = RetryChoices { may_lose_dead_letters: true, ..unset };
    let no_holds = retries.dead_letter_holds_key(false);
    let no_capacity = Bound { messages: 0, bytes: 1 };
    #[rustfmt::skip]
    let table = [
        // The defaults.
        (policy, unset, Consumer, SHARED, "stored, 18 h, since stored"),
        (policy, unset, Consumer, EMBEDDED, "stored, 18 h, since stored, outlasts outages"),
        (policy, unset, Consumer, TMPFS, "at broker, 18 h, since stored, outlasts outages"),
        (policy, unset, Consumer, MEMORY, "at broker, 18 h, since stored"),
        (policy, unset, Consumer, UNSYNCED, "at broker until limit, 18 h, since stored"),
        (policy, unset, Consumer, NO_QUEUE, "at broker, 18 h, since stored"),
        (policy, unset, Jobs, MEMORY, "stored, 18 h, since stored"),
        (policy, unset, Jobs, NO_QUEUE, "stored, 18 h, since stored"),
        (policy, unset, FifoConsumer, SHARED, "at broker, 18 h, since stored"),
        (policy, unset, FifoConsumer, MEMORY, "at broker, 18 h, since stored"),
        (policy, unset, FifoConsumer, EMBEDDED, "stored, 18 h, since stored, outlasts outages"),
        (policy, unset, ReplyingConsumer, SHARED, "at broker until limit, 18 h, since stored"),
        (policy, unset, OwnLoop, SHARED, "stored, 18 h, since stored"),
        (policy, unset, OwnLoop, MEMORY, "at broker, 18 h, since stored, breaker"),
        (policy, unset, Caller, EMBEDDED, "off, 5 attempts"),
        (policy, unset, Harness, MEMORY, "at broker, 18 h, since stored"),
        // A dead letter holds its key if the program has asked for order, and is never refused for that.
        (policy, ordered(unset), Consumer, SHARED, "stored, 18 h, since stored, holds"),
        (policy, ordered(unset), Jobs, MEMORY, "stored, 18 h, since stored, holds"),
        (policy, ordered(with(retries)), Consumer, MEMORY, "stored, 18 h, since stored, holds"),
        (policy, ordered(with(retries.dead_letter_holds_key(false))), Consumer, SHARED, "stored, 18 h, since stored"),
        (policy, ordered(with(retries.overtake(true))), Consumer, SHARED, "stored, 18 h, since stored"),
        (policy, ordered(with(retries)), ReplyingConsumer, SHARED, "stored, 18 h, since stored"),
        (policy, ordered(with(retries.dead_letter_holds_key(true))), Harness, MEMORY, "stored, 18 h, since stored"),
        (policy, ordered(off), Consumer, SHARED, "off, 5 attempts, breaker"),
        (policy, ordered(unset), Consumer, MEMORY, "at broker, 18 h, since stored"),
        (policy, ordered(unset), FifoConsumer, SHARED, "at broker unless held, 18 h, since stored, holds"),
        (policy, ordered(with(no_holds)), FifoConsumer, SHARED, "at broker, 18 h, since stored"),
        (policy, with(retries.dead_letter_holds_key(true)), FifoConsumer, SHARED, "at broker unless held, 18 h, since stored, holds"),
        (policy, ordered(unset), Jobs, NO_QUEUE, "stored, 18 h, since stored"),
        (policy, ordered(discarding), Jobs, SHARED, "stored, 18 h, since stored"),
        // If only the store prevents that, a consumer warns.
        (policy, ordered(unset), Consumer, TMPFS, "at broker, 18 h, since stored, outlasts outages, warns"),
        (policy, ordered(unset), Consumer, UNSYNCED, "at broker until limit, 18 h, since stored, warns"),
        (policy, ordered(unset), Consumer, NO_QUEUE, "at broker, 18 h, since stored, warns"),
        (policy, ordered(unset), FifoConsumer, UNSYNCED, "at broker, 18 h, since stored, warns"),
        (policy, ordered(with(retries)), Consumer, UNSYNCED, "stored, 18 h, since stored, holds"),
        (policy, ordered(off), Consumer, UNSYNCED, "off, 5 attempts, breaker"),
        (policy, ordered(unset), Harness, UNSYNCED, "at broker until limit, 18 h, since stored"),
        // Turning holding off does not choose where messages wait.
        (policy, ordered(with(no_holds)), Consumer, MEMORY, "at broker, 18 h, since stored"),
        (policy, ordered(with(no_holds.overtake(false))), Consumer, MEMORY, "at broker, 18 h, since stored"),
        (policy, ordered(with(no_holds)), Consumer, UNSYNCED, "at broker until limit, 18 h, since stored"),
        (policy, ordered(with(no_holds)), ReplyingConsumer, SHARED, "at broker until limit, 18 h, since stored"),
        (policy, ordered(with(no_holds)), OwnLoop, MEMORY, "at broker, 18 h, since stored, breaker"),
        (policy, ordered(with(no_holds.overtake(true))), Consumer, MEMORY, "stored, 18 h, since stored"),
        (policy, ordered(with(no_holds.limit(Bound::default()))), Consumer, MEMORY, "stored, 18 h, since stored"),
        // The deadline. A value that equals the default counts as set.
        (policy.max_age(18 * HOUR), unset, Consumer, EMBEDDED, "stored, 18 h"),
        (policy.max_age(24 * HOUR), unset, Consumer, SHARED, "stored, 24 h"),
        (policy.max_age(720 * HOUR), unset, Jobs, SHARED, "stored, 720 h"),
        (policy.max_age(HOUR).max_attempts(100), off, Consumer, SHARED, "off, 100 attempts, 1 h, breaker"),
        (policy.max_attempts(100), off, Consumer, SHARED, "off, 100 attempts, breaker"),
        // Attempts and backoff don't lift the deadline, and turn early retries off.
        (policy.max_attempts(100), unset, Consumer, SHARED, "stored, 100 attempts, 18 h, since stored, no early retries"),
        (policy.max_attempts(10).max_age(HOUR), unset, Consumer, SHARED, "stored, 10 attempts, 1 h, no early retries"),
        (policy.max_attempts(5).max_age(HOUR), unset, Jobs, SHARED, "stored, 5 attempts, 1 h, no early retries, none at a start"),
        (policy.backoff(Backoff::default()), unset, Jobs, SHARED, "stored, 18 h, since stored, own backoff, no early retries"),
        // Durable retries, the order and the breaker.
        (policy, with(retries), Consumer, MEMORY, "stored, 18 h, since stored"),
        (policy, with(retries), OwnLoop, SHARED, "stored, 18 h, since stored"),
        (policy, with(retries.overtake(true)), FifoConsumer, SHARED, "stored, 18 h, since stored"),
        (policy, off, Consumer, SHARED, "off, 5 attempts, breaker"),
        (policy, off, Harness, SHARED, "off, 5 attempts"),
        (policy, strict(unset), Consumer, SHARED, "at broker until limit, 18 h, since stored"),
        (policy, strict(with(retries)), Consumer, SHARED, "at broker until limit, 18 h, since stored"),
        (policy, strict(with(retries)), OwnLoop, SHARED, "at broker until limit, 18 h, since stored, breaker"),
        (policy, RetryChoices { breaker: Some(None), ..off }, Consumer, MEMORY, "off, 5 attempts"),
        (policy, breaker(Some(CircuitBreaker::default())), Consumer, SHARED, "stored, 18 h, since stored, breaker"),
        // Contradictions.
        (policy, with(retries), Consumer, NO_QUEUE, "refuses durable_retries"),
        (policy, with(retries.limit(no_capacity)), Consumer, SHARED, "refuses durable_retries.limit.messages"),
        (policy, strict(with(retries.overtake(true))), Consumer, SHARED, "refuses overtake"),
        (policy, strict(with(retries.dead_letter_holds_key(true))), Consumer, SHARED, "refuses dead_letter_holds_key"),
        (policy, with(retries.dead_letter_holds_key(true)), FifoConsumer, UNSYNCED, "refuses dead_letter_holds_key"),
        (policy, with(retries.dead_letter_holds_key(true).overtake(true)), Consumer, SHARED, "refuses dead_letter_holds_key"),
    ];
    for (row, (policy, choices, runner, store, expected)) in table.into_iter().enumerate() {
        assert_eq!(describe(policy, choices, runner, store), expected, "row {row}");
    }
}

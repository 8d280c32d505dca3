//! Avoids or reports the loss of a webhook whose sender does not retry.
//!
//! While a tenant's secret can't be looked up, its request can't be verified. Storing it anyway would let anyone fill the
//! store, and a cached secret may have been revoked. So the lookup is repeated while the sender waits. A request that
//! is still unverified may be genuine, and counts as lost.
//!
//! Invariant: Only a bounded number of unverified requests repeat their lookup at a time.
//! Tested by `only_a_few_requests_repeat_their_lookup_and_the_drain_waits_for_them`.

use std::sync::Arc;
use std::time::Duration;

use einmal::NotNow;

use super::{Received, ReceiverState, Sender, refusal_problem, refusals};
use crate::names;
use crate::problem::Problem;
use crate::webhook::verify::{Refused, Webhook};

/// The delay before the first repeated lookup. It doubles each time.
const FIRST_DELAY: Duration = Duration::from_millis(100);
/// No lookup starts later than this, which leaves time to store the event within GitHub's timeout of 10 s.
const LAST_LOOKUP: Duration = Duration::from_secs(7);
/// An earlier disconnect is no sender's timeout. If it counted, anyone could raise the alert while nothing fails.
const MIN_SENDER_TIMEOUT: Duration = Duration::from_secs(2);

/// Works like [`Sender::find`], for a request that may be the only delivery of its events.
pub(super) async fn find_sender(endpoint: &ReceiverState, webhook: &Webhook<'_>) -> Result<Sender, Problem> {
    let tenants = endpoint.tenants.as_ref();
    let Some(tenants) = tenants.filter(|tenants| endpoint.accepts() && !tenants.is_known_to_retry(webhook))
    else {
        return Sender::find(endpoint, webhook).await;
    };
    let watch = DisconnectWatch::new(endpoint);
    let mut delay = FIRST_DELAY;
    let mut guards = None;
    let found = loop {
        let found = Sender::try_find(endpoint, webhook).await;
        let Err(error) = &found else { break found };
        if error.is_permanent || watch.elapsed() + delay > LAST_LOOKUP {
            break found;
        }
        guards = guards.or_else(|| Some((tenants.repeating.try_acquire().ok()?, endpoint.tasks.enter()?)));
        if guards.is_none() {
            break found;
        }
        report_repeated_lookup(endpoint, &error.cause);
        endpoint.clock.sleep(delay).await;
        delay *= 2;
    };
    watch.end();
    found.unwrap_or_else(|error| {
        let problem = Sender::lookup_problem(endpoint, &error.cause);
        report_unverified(endpoint);
        Err(problem)
    })
}

/// Logs the error now, because the sender may disconnect before the last lookup. The line shares its limit with that of
/// the refusal, which has the same cause.
fn report_repeated_lookup(endpoint: &ReceiverState, problem: &NotNow) {
    if refusals::is_warning_due(endpoint, refusals::reason(Refused::Unavailable)) {
        tracing::warn!(
            endpoint = %endpoint.position,
            %problem,
            "cannot verify a webhook yet; the lookup is repeated while the sender waits (logged at most once a minute)"
        );
    }
}

/// Counts a loss if it is dropped before its [`end`](Self::end), because the sender has stopped waiting.
pub(super) struct DisconnectWatch<'a> {
    endpoint: &'a ReceiverState,
    began: Duration,
    has_ended: bool,
}

impl<'a> DisconnectWatch<'a> {
    pub(super) fn new(endpoint: &'a ReceiverState) -> Self {
        Self { endpoint, began: endpoint.clock.monotonic(), has_ended: false }
    }

    fn elapsed(&self) -> Duration {
        self.endpoint.clock.monotonic().saturating_sub(self.began)
    }

    pub(super) fn end(mut self) {
        self.has_ended = true;
    }
}

impl Drop for DisconnectWatch<'_> {
    fn drop(&mut self) {
        if !self.has_ended && self.elapsed() >= MIN_SENDER_TIMEOUT {
            report_unverified(self.endpoint);
        }
    }
}

/// Counts a request that could not be verified. Anyone can send one, so the log line is rate-limited.
pub(super) fn report_unverified(endpoint: &ReceiverState) {
    if refusals::is_warning_due(endpoint, "lost") {
        tracing::error!(
            endpoint = %endpoint.position,
            "could not verify a webhook whose sender may not retry; redeliver its failed deliveries manually \
             (logged at most once a minute)"
        );
    }
    increment(endpoint, refusal_problem(Refused::Unavailable).code());
}

/// Logs the refusal of a correctly signed webhook with its IDs, if its sender will not redeliver it. The line is not
/// rate-limited, because it is the only record of those IDs. The metric covers only `accept` mode.
pub(super) fn count<T>(
    endpoint: &ReceiverState,
    received: &Received,
    result: Result<T, Problem>,
) -> Result<T, Problem> {
    if let Err(problem) = &result
        && !received.sender.provider.comes_back
    {
        let code = problem.code();
        // In `wait` mode, a failed handler is logged with its ID, and an event in progress is not lost.
        if endpoint.accepts() || !(problem.is_permanent() || matches!(code, "handler-failed" | "in-progress"))
        {
            let ids = received.logged_ids(endpoint);
            let events = (received.events.len() > 1).then_some(received.events.len());
            tracing::error!(
                endpoint = %endpoint.position,
                code,
                ids = ids.as_deref(),
                events,
                "refused a webhook whose sender does not retry; redeliver it manually"
            );
        }
        if endpoint.accepts() {
            increment(endpoint, code);
        }
    }
    result
}

fn increment(endpoint: &ReceiverState, code: &'static str) {
    let scope = Arc::clone(endpoint.position.source());
    metrics::counter!(names::WEBHOOKS_LOST, "scope" => scope, "answer" => code).increment(1);
}

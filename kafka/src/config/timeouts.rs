//! Fits the consumer's timeouts to each other. A value that the user has not set adapts to those that are set, and only
//! if they conflict. A value that the user has set never changes.
//!
//! ```text
//! drain < session.timeout.ms <= max.poll.interval.ms        time_limit + drain < max.poll.interval.ms
//! ```

use std::time::Duration;

use einmal::{InvalidSetting, Policy};
use rdkafka::ClientConfig;

use super::{KafkaConfig, Limits, check, protocol};

const SESSION: &str = "session.timeout.ms";
const MAX_POLL: &str = "max.poll.interval.ms";
/// This leaves time for a five-minute handler and the drain timeout.
const DEFAULT_MAX_POLL_MILLIS: u64 = 600_000;
/// By how much a raised timeout exceeds the time that it must cover.
const MARGIN: Duration = Duration::from_secs(10);

/// Returns the session timeout and the maximum poll interval.
pub(super) fn fit(
    client: &mut ClientConfig,
    limits: &mut Limits,
) -> Result<(Duration, Duration), InvalidSetting> {
    let (mut session_field, mut session) = protocol::session_timeout(client, limits)?;
    let mut max_poll = check::millis(client, MAX_POLL, DEFAULT_MAX_POLL_MILLIS)?;
    limits.is_max_poll_set = client.get(MAX_POLL).is_some();
    // Under the consumer protocol, the broker decides the session timeout.
    if !protocol::is_consumer(client) {
        if client.get(SESSION).is_none() {
            let default = session;
            if limits.drain >= session {
                session = limits.drain.saturating_add(MARGIN);
            }
            if limits.is_max_poll_set && session > max_poll {
                (session_field, session) = (MAX_POLL, max_poll);
            }
            if session != default {
                set_millis(client, SESSION, session);
            }
        }
        if session > max_poll && limits.is_max_poll_set {
            let problem = format!("must be at most {MAX_POLL} of {max_poll:?}, and is {session:?}");
            return Err(InvalidSetting::new(SESSION, problem));
        }
        max_poll = max_poll.max(session);
    }
    set_millis(client, MAX_POLL, max_poll);
    if limits.drain >= session {
        if limits.is_drain_set {
            let problem = format!("must be below {session_field} of {session:?}, and is {:?}", limits.drain);
            return Err(InvalidSetting::new("drain", problem));
        }
        limits.drain = session / 2;
    }
    Ok((session, max_poll))
}

fn set_millis(client: &mut ClientConfig, field: &str, value: Duration) {
    client.set(field, value.as_millis().to_string());
}

impl KafkaConfig {
    /// Makes a handler's time limit and the drain timeout fit into the poll interval. Returns the policy to use.
    pub(crate) fn fit_time_limit(&mut self, mut policy: Policy) -> Result<Policy, InvalidSetting> {
        if self.check_time_limit(policy.time_limit()).is_ok() {
            return Ok(policy);
        }
        let limits = &mut self.limits;
        let max_poll = self.max_poll_interval;
        let time_limit = policy.time_limit();
        if !limits.is_max_poll_set {
            self.max_poll_interval = time_limit.saturating_add(limits.drain).saturating_add(MARGIN);
            set_millis(&mut self.client, MAX_POLL, self.max_poll_interval);
            return Ok(policy);
        }
        let drain = if limits.is_drain_set { limits.drain } else { limits.drain.min(max_poll / 4) };
        if let Ok(shorter) = Policy::builder().time_limit(max_poll.saturating_sub(drain) / 10 * 9).build() {
            policy = policy.or_defaults(shorter);
        }
        if policy.time_limit() != time_limit {
            limits.drain = drain;
            let time_limit = policy.time_limit();
            tracing::info!(?time_limit, "the default time limit of handlers is lowered to fit {MAX_POLL}");
        } else if !limits.is_drain_set && time_limit < max_poll {
            limits.drain = max_poll.saturating_sub(time_limit) / 2;
        }
        self.check_time_limit(policy.time_limit())?;
        Ok(policy)
    }
}

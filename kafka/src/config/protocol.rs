//! The settings that differ between the classic group protocol and the consumer protocol (KIP-848).

use std::time::Duration;

use einmal::InvalidSetting;
use rdkafka::ClientConfig;

use super::{Limits, check};

/// The default of both `session.timeout.ms` and the broker's `group.consumer.session.timeout.ms`.
const DEFAULT_SESSION_MILLIS: u64 = 45_000;

const STRATEGY: &str = "partition.assignment.strategy";
const ASSIGNOR: &str = "group.remote.assignor";

/// The settings of the classic protocol, each with its replacement.
const CLASSIC_SETTINGS: [(&str, &str); 3] = [
    (
        "session.timeout.ms",
        "set the group's `consumer.session.timeout.ms` on the broker, and the same `broker_session_timeout` here",
    ),
    ("heartbeat.interval.ms", "set the group's `consumer.heartbeat.interval.ms` on the broker"),
    (STRATEGY, "set `group.remote.assignor` to uniform or range"),
];

pub(crate) fn is_consumer(client: &ClientConfig) -> bool {
    client.get("group.protocol").is_some_and(|protocol| protocol.trim().eq_ignore_ascii_case("consumer"))
}

/// Rejects the settings that would have no effect under the chosen protocol.
pub(super) fn check_settings(client: &mut ClientConfig, limits: &Limits) -> Result<(), InvalidSetting> {
    if !is_consumer(client) {
        let problem = "needs group.protocol=consumer: set `session.timeout.ms` instead";
        return match limits.broker_session_timeout {
            Some(_) => Err(InvalidSetting::new("broker_session_timeout", problem)),
            None => Ok(()),
        };
    }
    // The consumer protocol is cooperative and sticky anyway.
    if client.get(STRATEGY).is_some_and(|strategy| strategy.trim() == "cooperative-sticky") {
        client.remove(STRATEGY);
    }
    // Other names are left to the broker, which can have custom assignors.
    if client.get(ASSIGNOR).is_some_and(|name| matches!(name.trim(), "cooperative-sticky" | "roundrobin")) {
        let problem = "names a strategy of the classic protocol: leave it out, or set it to uniform or range";
        return Err(InvalidSetting::new(ASSIGNOR, problem));
    }
    match CLASSIC_SETTINGS.into_iter().find(|(field, _)| client.get(field).is_some()) {
        Some((field, fix)) => {
            Err(InvalidSetting::new(field, format!("must be left out with group.protocol=consumer: {fix}")))
        }
        None => Ok(()),
    }
}

/// Returns the name and the value of the setting for the session timeout.
pub(super) fn session_timeout(
    client: &ClientConfig,
    limits: &Limits,
) -> Result<(&'static str, Duration), InvalidSetting> {
    if is_consumer(client) {
        let default = Duration::from_millis(DEFAULT_SESSION_MILLIS);
        return Ok(("broker_session_timeout", limits.broker_session_timeout.unwrap_or(default)));
    }
    Ok(("session.timeout.ms", check::millis(client, "session.timeout.ms", DEFAULT_SESSION_MILLIS)?))
}

//! Recognizes the names of `EINMAL_` variables, and suggests one for a misspelt name. The lists omit the prefix.

use super::values::{self, Parse};

/// The settings of a part, whose name can come before or after them.
const OF_PART: [(&str, Parse); 4] = [
    ("CONCURRENCY", values::concurrency),
    ("RATE_LIMIT", values::rate_limit),
    ("RATELIMIT", values::rate_limit),
    ("RETENTION", values::retention),
];
pub(super) const ACCEPT: &str = "ACCEPT";
const LOG_FORMAT: [&str; 3] = ["LOG_FORMAT", "LOG_JSON", "JSON_LOGS"];

/// The variables of the brokers' `from_env` and of the `einmal` command. Each may also end with `_FILE`.
const READ_ELSEWHERE: &str = "ADMIN_TOKEN AMQP_PASSWORD AMQP_TLS_KEY AMQP_URL GROUP KAFKA_BROKERS KAFKA_CONFIG \
    KAFKA_PASSWORD KAFKA_PROPERTIES KAFKA_TLS_KEY NATS_PASSWORD NATS_TLS_KEY NATS_URL SENTINEL_PASSWORD STORE \
    STORE_PASSWORD STORE_TLS_KEY";

/// The prefixes of the variables of Einmal's own build and tests.
const OF_TESTS: &str = "ALLOW_SKIP BUILD_DATE LONG_SUITE NATS_SERVER POSTGRES_ RABBITMQ_4 REDIS_ REQUIRE_SERVICES \
    SERVICES_RUN SKIPPED_TESTS SQS_URL TEST_ VALKEY_SERVER";

/// Spells `name` as a variable would: `jobs:send-mail` becomes `JOBS_SEND_MAIL`.
pub(super) fn normalize(name: &str) -> String {
    let words = name.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty());
    Vec::from_iter(words).join("_").to_uppercase()
}

/// Returns the parser of the variable's value, and the part that the variable names, which may be empty.
pub(super) fn find(name: &str) -> Option<(Parse, &str)> {
    if LOG_FORMAT.contains(&name) {
        return Some((values::log_format, ""));
    }
    let before_part = |&(setting, parse): &(&str, Parse)| match name.strip_prefix(setting)? {
        "" => Some((parse, "")),
        rest => Some((parse, rest.strip_prefix('_')?)),
    };
    let after_part =
        |&(setting, parse): &(&str, Parse)| Some((parse, name.strip_suffix(setting)?.strip_suffix('_')?));
    OF_PART.iter().find_map(before_part).or_else(|| OF_PART.iter().find_map(after_part))
}

/// Returns whether Kubernetes or Docker has set the variable, for a service whose name starts with `einmal`.
pub(super) fn is_service_link(name: &str, value: &str) -> bool {
    let words = Vec::from_iter(name.split('_'));
    let is_address = ["tcp://", "udp://", "sctp://"].iter().any(|scheme| value.starts_with(scheme));
    (words.contains(&"PORT") && is_address)
        || words.windows(2).any(|words| matches!(words, ["SERVICE", "HOST" | "PORT"]))
        || words.windows(3).any(|words| matches!(words, ["PORT", _, "TCP" | "UDP" | "SCTP"]))
}

/// Returns the warning for a variable that is no setting of a service, unless it has another purpose.
pub(super) fn warning(variable: &str, name: &str) -> Option<String> {
    let is_known = READ_ELSEWHERE.split(' ').any(|known| known == name.trim_end_matches("_FILE"))
        || OF_TESTS.split(' ').any(|prefix| name.starts_with(prefix));
    if is_known {
        return None;
    }
    let known = OF_PART
        .iter()
        .map(|(known, _)| *known)
        .chain([ACCEPT])
        .chain(LOG_FORMAT)
        .chain(READ_ELSEWHERE.split(' '));
    let advice = match known.map(|known| (strsim::osa_distance(name, known), known)).min() {
        Some((..=2, known)) => format!("did you mean EINMAL_{known}?"),
        _ => "a service reads EINMAL_CONCURRENCY, EINMAL_RATE_LIMIT, EINMAL_RETENTION, EINMAL_ACCEPT and EINMAL_LOG_FORMAT"
            .to_owned(),
    };
    Some(format!("Einmal does not read {variable}: {advice}"))
}

//! Sets up a service's logs, and warns if its errors would not be seen.

#[cfg(feature = "logs")]
mod subscriber;

use std::io::{Write, stderr};
use std::sync::Once;

use einmal::__private::{has_subscriber, take_early_lines};
use tracing::Level;

use super::plan::Owner;

const HIDDEN: &str = "your log filter or RUST_LOG hides Einmal's errors and warnings, such as a dead letter or a \
    misspelt variable: add `einmal=warn` to it";
const NO_SUBSCRIBER: &str = "this program has no `tracing` subscriber, so Einmal's errors and dead letters are not \
    logged: set one before the service starts, for example with `tracing_subscriber::fmt().init()`";
const NOT_FORWARDED: &str = "Einmal's errors and dead letters do not reach this program's logger: add the dependency \
    `tracing = { version = \"0.1\", features = [\"log\"] }`";

pub(super) fn start(is_json: bool, owner: Owner) {
    let is_installed = owner == Owner::Service && install_subscriber(is_json);
    if is_json && !is_installed {
        tracing::warn!("EINMAL_LOG_FORMAT has no effect, because the program sets up its own logs");
    }
    if !has_subscriber() {
        return check_logger(is_json);
    }
    repeat_early_lines();
    if !tracing::event_enabled!(target: "einmal::worker", Level::ERROR) {
        print_warning(HIDDEN, is_json);
    }
}

#[cfg(feature = "logs")]
fn install_subscriber(is_json: bool) -> bool {
    let filter = std::env::var("RUST_LOG").unwrap_or_default();
    subscriber::install_once(einmal::connect::unquoted(&filter), is_json)
}

#[cfg(not(feature = "logs"))]
const fn install_subscriber(_: bool) -> bool {
    false
}

/// Logs what the store and the builders have reported while there was no subscriber.
fn repeat_early_lines() {
    for (level, line) in take_early_lines() {
        match level {
            Level::ERROR => tracing::error!(target: "einmal::startup", "{line}"),
            Level::WARN => tracing::warn!(target: "einmal::startup", "{line}"),
            _ => tracing::info!(target: "einmal::startup", "{line}"),
        }
    }
}

/// Warns a program without a subscriber, unless it receives Einmal's errors through the `log` crate.
fn check_logger(is_json: bool) {
    static WARNING: Once = Once::new();
    // Only with the feature `log` of `tracing` does a disabled span have metadata.
    let is_forwarded = || tracing::trace_span!("einmal.start").metadata().is_some();
    let problem = match log::max_level() {
        log::LevelFilter::Off => NO_SUBSCRIBER,
        _ if !is_forwarded() => NOT_FORWARDED,
        _ if !log::log_enabled!(target: "einmal::worker", log::Level::Error) => HIDDEN,
        _ => return,
    };
    WARNING.call_once(|| print_warning(problem, is_json));
    for (_, line) in take_early_lines().into_iter().filter(|(level, _)| *level <= Level::WARN) {
        print_warning(&line, is_json);
    }
}

/// Bypasses the subscriber, whose filter would hide the warning too.
fn print_warning(message: &str, is_json: bool) {
    let line = if is_json {
        serde_json::json!({ "level": "WARN", "target": module_path!(), "message": message }).to_string()
    } else {
        format!("warning: {message}")
    };
    let _ = writeln!(stderr(), "{line}");
}

//! Sets up a service's logs, and warns if its errors or the application's own logs would not be seen.

#[cfg(feature = "logs")]
mod subscriber;

use std::io::{Write, stderr};

use einmal::connect::unquoted;
use tracing::Level;
use tracing::subscriber::NoSubscriber;

use super::plan::Owner;

const HIDDEN: &str = "your log filter or RUST_LOG hides Einmal's errors and warnings, such as a dead letter or a \
    misspelt variable: add `einmal=warn` to it";
const NO_SUBSCRIBER: &str = "this program has no `tracing` subscriber, so Einmal's errors and dead letters may not be \
    logged: set one before `Service::start`, for example with `tracing_subscriber::fmt().init()`";
#[cfg(feature = "logs")]
const SILENCED: &str = "this program logs only errors, probably because the feature `logs` of einmal-app enables \
    `env-filter`, which changes the default of `tracing_subscriber::fmt::init()` from info to error: set \
    `default-features = false` for einmal-app (and add its feature `sled` if you use that store), or choose a level \
    with RUST_LOG";

pub(super) fn start(is_json: bool, owner: Owner) {
    let filter = std::env::var("RUST_LOG").ok().filter(|_| owner == Owner::Service);
    let filter = filter.as_deref().map(unquoted).filter(|filter| !filter.is_empty());
    #[cfg(feature = "logs")]
    let is_installed = owner == Owner::Service && subscriber::install_once(filter, is_json);
    #[cfg(not(feature = "logs"))]
    let is_installed = false;
    if is_json && !is_installed {
        tracing::warn!("EINMAL_LOG_FORMAT has no effect, because the program sets up its own logs");
    }
    // A program that wants no logs, or forwards them to the `log` crate, can turn off the feature.
    let has_no_subscriber = || tracing::dispatcher::get_default(|current| current.is::<NoSubscriber>());
    if cfg!(feature = "logs") && owner == Owner::Application && has_no_subscriber() {
        let _ = writeln!(stderr(), "warning: {NO_SUBSCRIBER}");
    }
    let is_filtered = filter.is_some() || !has_no_subscriber();
    if is_filtered && !tracing::event_enabled!(target: "einmal::worker", Level::ERROR) {
        print_warning(HIDDEN, is_json);
    }
    #[cfg(feature = "logs")]
    if std::env::var_os("RUST_LOG").is_none() && subscriber::is_default_with_env_filter() {
        print_warning(SILENCED, /* is_json */ false);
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

//! Sets up a service's logs, and warns if its errors would not be seen.

#[cfg(feature = "logs")]
mod subscriber;

use std::io::{Write, stderr};

use einmal::connect::unquoted;
use tracing::Level;
use tracing::subscriber::NoSubscriber;

use super::plan::Owner;

const HIDDEN: &str =
    "RUST_LOG hides Einmal's errors and warnings, such as a misspelt variable: add `einmal=warn` to it";
const NO_SUBSCRIBER: &str = "this program has no `tracing` subscriber, so Einmal's errors and dead letters may not be \
    logged: set one before `Service::start`, for example with `tracing_subscriber::fmt().init()`";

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
    // The filter would hide this warning too, so it bypasses the subscriber.
    if filter.is_some() && !tracing::event_enabled!(target: "einmal::worker", Level::ERROR) {
        let line = if is_json {
            serde_json::json!({ "level": "WARN", "target": module_path!(), "message": HIDDEN }).to_string()
        } else {
            format!("warning: {HIDDEN}")
        };
        let _ = writeln!(stderr(), "{line}");
    }
}

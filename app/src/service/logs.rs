//! Installs a plain `tracing` subscriber in a program that has none, so that Einmal's warnings are seen.

use std::io::{IsTerminal, stderr};

use tracing::Level;
use tracing_subscriber::filter::{FilterExt, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::{EnvFilter, Layer};

/// The adapters report the real errors of these libraries. A directive that names one in `RUST_LOG` takes precedence.
/// RabbitMQ reveals a queue's arguments only in its refusals of other arguments, and lapin logs each as an error.
const QUIET: &str = "lapin=off,async_nats=off";

/// The prefixes of libraries that log payloads or credentials below the level `warn`. `RUST_LOG` can't enable that.
const REVEALING: [&str; 7] =
    ["async_nats", "aws_config", "aws_credential_types", "aws_runtime", "aws_sdk", "aws_sigv4", "aws_smithy"];

pub(super) fn install_default() {
    let chosen = std::env::var("RUST_LOG").ok().filter(|chosen| !chosen.trim().is_empty());
    let filter = EnvFilter::new(format!("{QUIET},{}", chosen.as_deref().unwrap_or("info")));
    let limits =
        Targets::new().with_default(Level::TRACE).with_targets(REVEALING.map(|name| (name, Level::WARN)));
    let output = tracing_subscriber::fmt::layer().with_writer(stderr).with_ansi(stderr().is_terminal());
    let subscriber = tracing_subscriber::registry().with(output.with_filter(filter.and(limits)));
    // This fails if the program has its own subscriber, which then stays.
    let _ = tracing::subscriber::set_global_default(subscriber);
}

//! Installs a plain `tracing` subscriber in a program that has none, so that Einmal's warnings are seen.

use std::io::{IsTerminal, stderr};

use tracing_subscriber::EnvFilter;

/// The adapters report the real errors of these libraries. A directive that names one in `RUST_LOG` takes precedence.
const LIBRARIES: &[&str] = &[
    // RabbitMQ reveals a queue's arguments only in its refusals of other arguments, and lapin logs each as an error.
    "lapin=off",
    // These log payloads and credentials at the level `trace`.
    #[cfg(feature = "nats")]
    "async_nats=off",
    #[cfg(feature = "sqs")]
    "aws_config=warn,aws_runtime=warn,aws_sdk=warn,aws_sigv4=warn,aws_smithy=warn",
];

pub(super) fn install_default() {
    let chosen = std::env::var("RUST_LOG").ok().filter(|chosen| !chosen.trim().is_empty());
    let filter = EnvFilter::new(format!("{},{}", LIBRARIES.join(","), chosen.as_deref().unwrap_or("info")));
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(stderr)
        .with_ansi(stderr().is_terminal());
    // This fails if the program has its own subscriber, which then stays.
    let _ = tracing::subscriber::set_global_default(subscriber.finish());
}

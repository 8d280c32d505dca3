//! Installs a plain `tracing` subscriber in a program that has none, so that Einmal's warnings are seen.

use std::io::{IsTerminal, stderr};

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

pub(super) fn install_default() {
    let filter = EnvFilter::builder().with_default_directive(LevelFilter::INFO.into()).from_env_lossy();
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(stderr)
        .with_ansi(stderr().is_terminal());
    // This fails if the program has its own subscriber, which then stays.
    let _ = tracing::subscriber::set_global_default(subscriber.finish());
}

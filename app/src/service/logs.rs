//! Installs a plain `tracing` subscriber in a program that has none, so that Einmal's warnings are seen.

use std::io::{IsTerminal, stderr};

use tracing_subscriber::EnvFilter;

pub(super) fn install_default() {
    let chosen = std::env::var("RUST_LOG").ok().filter(|chosen| !chosen.trim().is_empty());
    // RabbitMQ reveals a queue's arguments only in its refusals of other arguments, and lapin logs each refusal as an
    // error. The adapter reports real errors itself. A later directive for lapin replaces this one.
    let filter = EnvFilter::new(format!("lapin=off,{}", chosen.as_deref().unwrap_or("info")));
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(stderr)
        .with_ansi(stderr().is_terminal());
    // This fails if the program has its own subscriber, which then stays.
    let _ = tracing::subscriber::set_global_default(subscriber.finish());
}

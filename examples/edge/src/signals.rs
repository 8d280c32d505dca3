//! Handles Ctrl-C and SIGTERM: the first signal starts a graceful shutdown, and a second exits immediately.
//!
//! `worker_common` includes this file for the broker examples. It lives here because the gateway must not depend
//! on that package, which has an HTTP server.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// The exit code that shells report for a program that Ctrl-C has ended.
const INTERRUPTED_EXIT_CODE: i32 = 130;

/// Signals within this time count as one. Tools such as `timeout` signal a process and then its process group.
const DEBOUNCE: Duration = Duration::from_millis(500);

/// Cancels `shutdown` on the first signal, and exits the process on the second.
///
/// Exiting immediately is as safe as `kill -9`: every unsettled message is redelivered.
pub fn watch(shutdown: CancellationToken) -> Result<()> {
    let listen = |kind| signal(kind).context("could not install the signal handlers");
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    tokio::spawn(async move {
        next_signal(&mut interrupt, &mut terminate).await;
        tracing::info!("shutting down: running handlers may finish, and their messages are settled");
        shutdown.cancel();
        let ignore_signals = async {
            loop {
                next_signal(&mut interrupt, &mut terminate).await;
            }
        };
        let _: Result<(), _> = tokio::time::timeout(DEBOUNCE, ignore_signals).await;
        tracing::info!("send another signal to exit immediately");
        next_signal(&mut interrupt, &mut terminate).await;
        tracing::warn!("exiting immediately: the messages in flight will be redelivered");
        std::process::exit(INTERRUPTED_EXIT_CODE)
    });
    Ok(())
}

async fn next_signal(interrupt: &mut Signal, terminate: &mut Signal) {
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}

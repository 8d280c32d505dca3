//! Handles SIGTERM and Ctrl-C: the first signal starts a graceful shutdown, and a second exits immediately.

use std::io;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

/// The exit code that shells report for a program that Ctrl-C has ended.
const INTERRUPTED_EXIT_CODE: i32 = 130;
/// Signals within this time count as one. Tools such as `timeout` signal a process and then its process group.
const DEBOUNCE: Duration = Duration::from_millis(500);

/// Returns a token that the first signal cancels.
///
/// The task outlives the service, because Tokio never restores the default action of a signal. Exiting immediately
/// is as safe as `kill -9`: every unsettled message is redelivered.
pub(super) fn watch() -> io::Result<CancellationToken> {
    let mut signals = Signals::listen()?;
    let signalled = CancellationToken::new();
    let token = signalled.clone();
    tokio::spawn(async move {
        signals.next().await;
        signalled.cancel();
        let ignore_signals = async {
            loop {
                signals.next().await;
            }
        };
        let _: Result<(), _> = tokio::time::timeout(DEBOUNCE, ignore_signals).await;
        tracing::info!("send another signal to exit immediately");
        signals.next().await;
        tracing::warn!("exiting immediately: the messages in flight will be redelivered");
        std::process::exit(INTERRUPTED_EXIT_CODE)
    });
    Ok(token)
}

#[cfg(unix)]
struct Signals(tokio::signal::unix::Signal, tokio::signal::unix::Signal);

#[cfg(windows)]
struct Signals(tokio::signal::windows::CtrlC, tokio::signal::windows::CtrlShutdown);

impl Signals {
    #[cfg(unix)]
    fn listen() -> io::Result<Self> {
        use tokio::signal::unix::{SignalKind, signal};
        Ok(Self(signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?))
    }

    #[cfg(windows)]
    fn listen() -> io::Result<Self> {
        Ok(Self(tokio::signal::windows::ctrl_c()?, tokio::signal::windows::ctrl_shutdown()?))
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.0.recv() => {}
            _ = self.1.recv() => {}
        }
    }
}

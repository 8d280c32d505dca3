//! Catches Ctrl-C in the parent process, so that it can stop the worker and remove the temporary directory.
//!
//! The parent has no async runtime, so it polls a flag.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag;

/// The exit code that shells report for a program that Ctrl-C has ended.
pub(crate) const EXIT_CODE: u8 = 130;

/// A flag that the first signal sets. A second signal exits immediately, without cleaning up.
#[derive(Clone, Debug)]
pub(crate) struct Interrupt(Arc<AtomicBool>);

/// The error that ends a run after a signal.
#[derive(Debug)]
pub(crate) struct Interrupted;

impl std::fmt::Display for Interrupted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("interrupted")
    }
}

impl std::error::Error for Interrupted {}

impl Interrupt {
    /// Installs the signal handlers.
    pub(crate) fn catch() -> Result<Self> {
        let raised = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            // The order matters: the exit handler must run first, so that it finds the flag unset on the first
            // signal.
            flag::register_conditional_shutdown(signal, i32::from(EXIT_CODE), Arc::clone(&raised))
                .and_then(|_| flag::register(signal, Arc::clone(&raised)))
                .context("could not install the signal handlers")?;
        }
        Ok(Self(raised))
    }

    /// Fails with [`Interrupted`] if a signal has arrived.
    pub(crate) fn check(&self) -> Result<()> {
        ensure!(!self.0.load(Ordering::SeqCst), Interrupted);
        Ok(())
    }
}

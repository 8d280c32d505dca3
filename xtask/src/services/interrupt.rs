//! Catches Ctrl-C and termination signals, so that a task can still stop the services that it started.

use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, bail};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag;

fn flag() -> &'static Arc<AtomicBool> {
    static FLAG: OnceLock<Arc<AtomicBool>> = OnceLock::new();
    FLAG.get_or_init(Arc::default)
}

/// Installs signal handlers that only set a flag. A second signal does not force an exit, because the parent process
/// may forward a signal that the terminal has already delivered.
pub(crate) fn catch() -> Result<()> {
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        flag::register(signal, Arc::clone(flag()))?;
    }
    Ok(())
}

pub(crate) fn is_raised() -> bool {
    flag().load(Ordering::SeqCst)
}

pub(crate) fn check() -> Result<()> {
    if is_raised() {
        bail!("interrupted");
    }
    Ok(())
}

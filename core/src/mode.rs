//! The deduplication [`Mode`], which supports a staged rollout, and the [`ModeSwitch`] that changes it at run time.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

/// Controls whether deduplication is enforced, only measured, or off.
///
/// `Observe` and `Off` leave your consumer's behaviour unchanged. Every duplicate runs, even concurrently with
/// another, and **its effect happens again**. In these modes, only the handler's result decides whether a message is
/// settled:
///
/// | The handler | The message |
/// |---|---|
/// | returns `Ok` or `Failure::ignore` | is settled |
/// | returns another [`Failure`](crate::Failure), panics or exceeds `time_limit` | stays unsettled and is retried, without a limit, backoff or dead letter. The worker pauses for up to a second between attempts, or for the `retry_after` that the handler requested |
///
/// A message that the handler rejects, parks or always fails on therefore blocks its lane, as it would without
/// Einmal. The lane stays blocked until the handler ignores the message or the mode is switched to `Enforce`.
///
/// For a run without a claim, the [`Context`](crate::Context) reports attempt 1, no interruption and fencing token 0.
///
/// # Examples
///
/// ```
/// use einmal::{Mode, Scope, Settings};
///
/// // Count duplicates, but still run the handler for them.
/// let settings = Settings::new(Scope::new("billing")?).mode(Mode::Observe);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Mode {
    /// The store is not used for deduplication. A [`TxHandler`](crate::TxHandler) still gets its own transaction.
    Off,
    /// The store is queried, and Einmal counts what `Enforce` would have done ([`Observed`](crate::Observed)). The
    /// first delivery of a key is claimed and its outcome is stored, so that its duplicates are recognized once the
    /// mode is `Enforce`. Later deliveries write nothing. Store errors are counted and do not stop processing.
    Observe,
    /// All of Einmal's guarantees apply. This is the default.
    #[default]
    Enforce,
}

impl Mode {
    /// Returns the mode's name, as shown in logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Observe => "observe",
            Self::Enforce => "enforce",
        }
    }
}

/// Code outside `flow::modes` must use these two methods instead of matching on the mode.
impl Mode {
    /// Returns whether the store's responses decide what runs and what is settled.
    pub(crate) const fn is_enforced(self) -> bool {
        matches!(self, Self::Enforce)
    }

    /// Returns whether the store is called at all.
    pub(crate) const fn uses_store(self) -> bool {
        !matches!(self, Self::Off)
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A [`Mode`] that can be changed while messages are being processed. Clones share the same mode.
///
/// Each attempt reads the mode once, when it starts. An attempt that was claimed under `Enforce` finishes under
/// `Enforce`. A waiting message uses the new mode on its next attempt.
///
/// # Examples
///
/// ```
/// use einmal::{Mode, ModeSwitch, Scope, Settings};
///
/// let switch = ModeSwitch::new(Mode::Observe);
/// let settings = Settings::new(Scope::new("billing")?).mode(switch.clone());
///
/// // Later, start to suppress duplicates without a restart.
/// switch.set(Mode::Enforce);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// After a switch during a store outage, blocked deliveries continue at their next retry. An attempt that started
/// under `Enforce` still needs to store its outcome before its lease expires, or it runs again in the new mode.
#[derive(Clone, Debug)]
pub struct ModeSwitch(Arc<AtomicU8>);

impl ModeSwitch {
    /// Creates a switch that is set to `mode`.
    #[must_use]
    pub fn new(mode: Mode) -> Self {
        Self(Arc::new(AtomicU8::new(mode as u8)))
    }

    /// Returns the current mode.
    #[must_use]
    pub fn get(&self) -> Mode {
        mode_from_u8(self.0.load(Ordering::Acquire))
    }

    /// Sets the mode for all attempts that start from now on.
    pub fn set(&self, mode: Mode) {
        let before = mode_from_u8(self.0.swap(mode as u8, Ordering::AcqRel));
        if before != mode {
            tracing::warn!(%before, now = %mode, "the mode was switched");
        }
    }
}

const fn mode_from_u8(number: u8) -> Mode {
    match number {
        0 => Mode::Off,
        1 => Mode::Observe,
        _ => Mode::Enforce,
    }
}

impl Default for ModeSwitch {
    fn default() -> Self {
        Self::new(Mode::default())
    }
}

impl From<Mode> for ModeSwitch {
    fn from(mode: Mode) -> Self {
        Self::new(mode)
    }
}

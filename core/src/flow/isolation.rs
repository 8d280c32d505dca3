//! A key that was interrupted twice runs alone in its process, so that a death can be laid at its door.
//!
//! Nobody counts as started before having a permit, and who runs alone keeps it until the outcome is stored. Otherwise those
//! that wait would be charged with another's crash. Observed runs need one too.

use std::sync::Arc;

use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

static RUNNING: RwLock<()> = RwLock::const_new(());

/// The right to run a handler in this process. A batch shares one: who asked for a second would wait for a writer that
/// waits for the first.
#[derive(Clone, Debug)]
pub(crate) enum RunPermit {
    Shared { _guard: Arc<RwLockReadGuard<'static, ()>> },
    Exclusive { _guard: Arc<RwLockWriteGuard<'static, ()>> },
}

impl RunPermit {
    pub(crate) async fn shared() -> Self {
        Self::Shared { _guard: Arc::new(RUNNING.read().await) }
    }

    /// `None` where it would have to wait.
    pub(crate) fn try_shared() -> Option<Self> {
        Some(Self::Shared { _guard: Arc::new(RUNNING.try_read().ok()?) })
    }

    pub(super) async fn exclusive() -> Self {
        Self::Exclusive { _guard: Arc::new(RUNNING.write().await) }
    }
}

//! Isolates a message whose handler was interrupted twice: it runs while no other handler does, so that another crash
//! can be attributed to it.
//!
//! Every handler in the process needs an [`IsolationPermit`], also in `Observe`. A claim counts as started only once it
//! has a permit, and an isolated run keeps its permit until its outcome is stored. Otherwise waiting messages would be
//! blamed for another message's crash.

use std::sync::Arc;

use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

static RUNNING: RwLock<()> = RwLock::const_new(());

/// Permission to run a handler in this process, which nobody else gets during an isolated run.
///
/// A batch shares one permit: acquiring a second could deadlock with an isolated run that is waiting for the first.
#[derive(Clone, Debug)]
pub(crate) enum IsolationPermit {
    Shared { _guard: Arc<RwLockReadGuard<'static, ()>> },
    Exclusive { _guard: Arc<RwLockWriteGuard<'static, ()>> },
}

impl IsolationPermit {
    pub(crate) async fn shared() -> Self {
        Self::Shared { _guard: Arc::new(RUNNING.read().await) }
    }

    /// Returns `None` if an isolated run holds the lock or is waiting for it.
    pub(crate) fn try_shared() -> Option<Self> {
        Some(Self::Shared { _guard: Arc::new(RUNNING.try_read().ok()?) })
    }

    pub(in crate::flow) async fn exclusive() -> Self {
        Self::Exclusive { _guard: Arc::new(RUNNING.write().await) }
    }
}

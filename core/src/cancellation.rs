//! Cancellation signals that are cheap to check. They are checked several times per message, and rarely awaited.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio_util::sync::CancellationToken;

/// A cancellation flag that can be read without a lock. It allocates a token only when it is awaited.
#[derive(Debug, Default)]
pub(crate) struct Signal {
    raised: AtomicBool,
    token: OnceLock<CancellationToken>,
}

impl Signal {
    pub(crate) fn raise(&self) {
        self.raised.store(true, Ordering::Release);
        self.token().cancel();
    }

    pub(crate) fn is_raised(&self) -> bool {
        self.raised.load(Ordering::Acquire)
    }

    pub(crate) async fn raised(&self) {
        self.token().cancelled().await;
    }

    pub(crate) fn token(&self) -> &CancellationToken {
        self.token.get_or_init(CancellationToken::new)
    }
}

/// A request to stop. It can come from the token of the message's source or caller, or from the signal of its worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stop<'a>(pub(crate) &'a CancellationToken, pub(crate) Option<&'a Signal>);

impl PartialEq for Stop<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0 && self.1.map(std::ptr::from_ref) == other.1.map(std::ptr::from_ref)
    }
}

impl Stop<'_> {
    pub(crate) fn is_requested(self) -> bool {
        self.1.is_some_and(Signal::is_raised) || self.0.is_cancelled()
    }

    pub(crate) async fn requested(self) {
        let Some(worker) = self.1 else { return self.0.cancelled().await };
        tokio::select! {
            () = self.0.cancelled() => {}
            () = worker.raised() => {}
        }
    }
}

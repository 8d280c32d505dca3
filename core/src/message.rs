//! Messages and their identity. Each delivery is assigned a key and a fingerprint exactly once, before it is claimed.

pub(crate) mod cloud_event;
pub(crate) mod delivery;
pub(crate) mod fingerprint;
pub(crate) mod id;
pub(crate) mod identify;
pub(crate) mod origin;
pub(crate) mod payload;
mod trace_context;

use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::FutureExt;

use delivery::Delivery;
use id::DedupKey;
use identify::{Identified, Identifier, Identity, NoId, NotNow};

/// A delivery together with its cached identity.
pub(crate) struct Message {
    pub(crate) delivery: Delivery,
    /// Set once. `None` until the delivery is identified, for example while an ID lookup is unavailable.
    identified: Option<Identified>,
    observed: AtomicBool,
    /// False for a stored dead letter, whose position does not show which topics or queues feed the scope.
    is_delivered: bool,
}

impl Message {
    pub(crate) const fn new(delivery: Delivery) -> Self {
        Self { delivery, identified: None, observed: AtomicBool::new(false), is_delivered: true }
    }

    pub(crate) const fn from_dead_letter(delivery: Delivery) -> Self {
        Self { delivery, identified: None, observed: AtomicBool::new(false), is_delivered: false }
    }

    /// Determines the message's identity, unless it is already known.
    pub(crate) async fn identify(&mut self, identifier: &Identifier) -> Result<(), NotNow> {
        if self.identified.is_none() {
            self.identified = Some(identifier.ask(&self.delivery, self.is_delivered).await?);
        }
        Ok(())
    }

    /// Identifies the message synchronously if no async lookup is configured. Returns whether identification has
    /// finished.
    pub(crate) fn try_identify(&mut self, identifier: &Identifier) -> bool {
        if self.identified.is_none() && !identifier.looks_up() {
            let _ = self.identify(identifier).now_or_never();
        }
        self.identified.is_some()
    }

    pub(crate) fn identity(&self) -> Option<&Identity> {
        self.identified.as_ref()?.as_ref().ok()
    }

    pub(crate) fn key(&self) -> Option<&DedupKey> {
        self.identity().map(|identity| &identity.key)
    }

    /// Returns why the message has no key, if identification has finished without finding an ID.
    pub(crate) fn no_id(&self) -> Option<&NoId> {
        self.identified.as_ref()?.as_ref().err()
    }

    /// Returns true on the first call only, so that `Observe` mode counts a delivery once even if its handler is
    /// retried.
    pub(crate) fn first_observed(&self) -> bool {
        !self.observed.swap(true, Ordering::Relaxed)
    }
}

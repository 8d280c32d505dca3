//! A delivery gets its key and fingerprint: once, before it is claimed.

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

/// A delivery, and what it was found to be.
pub(crate) struct Message {
    pub(crate) delivery: Delivery,
    /// Set once. `None` while a look-up has no answer.
    identified: Option<Identified>,
    observed: AtomicBool,
    /// False for a stored dead letter, whose position says nothing about what feeds the scope.
    is_delivered: bool,
}

impl Message {
    pub(crate) const fn new(delivery: Delivery) -> Self {
        Self { delivery, identified: None, observed: AtomicBool::new(false), is_delivered: true }
    }

    pub(crate) const fn from_dead_letter(delivery: Delivery) -> Self {
        Self { delivery, identified: None, observed: AtomicBool::new(false), is_delivered: false }
    }

    /// Finds out what it is, unless that is known.
    pub(crate) async fn identify(&mut self, identifier: &Identifier) -> Result<(), NotNow> {
        if self.identified.is_none() {
            self.identified = Some(identifier.ask(&self.delivery, self.is_delivered).await?);
        }
        Ok(())
    }

    /// The same where nothing is looked up. Whether it is known now.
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

    /// Why it has no key, where that is final.
    pub(crate) fn no_id(&self) -> Option<&NoId> {
        self.identified.as_ref()?.as_ref().err()
    }

    /// True once: the mode `Observe` counts a delivery once, however often its handler is tried.
    pub(crate) fn first_observed(&self) -> bool {
        !self.observed.swap(true, Ordering::Relaxed)
    }
}

//! What a delivery is: found once, before it is claimed, and from then on with it.

use crate::delivery::Delivery;
use crate::fingerprint::{Fingerprint, FingerprintPolicy};
use crate::id::{DedupKey, Scope};
use crate::identify::{Identify, NoId, NotNow};

/// Which operation a delivery belongs to, and with what content.
///
/// Whoever comes later is given this, and does not ask the message again: a function that answers differently the
/// second time would settle one message by another's outcome.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) key: DedupKey,
    pub(crate) fingerprint: Option<Fingerprint>,
    /// Of the content alone, where `fingerprint` has more: older records have this one.
    pub(crate) content: Option<Fingerprint>,
}

/// The identity of a delivery, or why it has none. Either is final.
pub(crate) type Identified = Result<Identity, NoId>;

/// Finds identities.
#[derive(Debug)]
pub(crate) struct Identifier {
    scope: Scope,
    pub(crate) identify: Identify,
    fingerprint: FingerprintPolicy,
}

impl Identifier {
    pub(crate) const fn new(scope: Scope, identify: Identify, fingerprint: FingerprintPolicy) -> Self {
        Self { scope, identify, fingerprint }
    }

    /// Asks what `delivery` is. Only [`Engine::identify`](crate::engine::Engine::identify) does.
    pub(crate) async fn ask(&self, delivery: &Delivery) -> Result<Identified, NotNow> {
        let found = self.identify.find(delivery).await?;
        Ok(found.map(|found| {
            let (key, content) = (DedupKey::new(self.scope.clone(), found.id), self.fingerprint.of(delivery));
            match found.is_position.then(|| Fingerprint::of_record(content, delivery)).flatten() {
                None => Identity { key, fingerprint: content, content: None },
                fingerprint => Identity { key, fingerprint, content },
            }
        }))
    }
}

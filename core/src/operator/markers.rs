//! Markers record that a dead letter was imported or redriven, so that this is not repeated after the dead letter is
//! gone. A marker is a completed key in an internal scope.

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_128;

use super::Operator;
use crate::claim::{ClaimAnswer, ClaimRequest, Rules, Token};
use crate::error::{StoreError, StoreErrorKind};
use crate::message::fingerprint::Fingerprint;
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::policy::Policy;
use crate::queue_format::StoredDeadLetter;
use crate::store::DedupStoreExt;
use crate::store::system_tables::encoding_error;

// The scopes of markers. These are stored formats.
pub(super) const COLLECTED: &str = "einmal:collected";
pub(super) const REDRIVEN_WITH_ID: &str = "einmal:redriven";

/// How long a marker is retained, which is longer than a broker is likely to retain a dead letter.
const RETENTION: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// How long a claim that a killed process left behind blocks the marker.
const LEASE: Duration = Duration::from_secs(10);

/// The marker of one dead letter.
#[derive(Clone)]
pub(crate) struct Marker {
    key: DedupKey,
    fingerprint: Fingerprint,
    /// The key to use if `key` marks another payload, which happens when a recreated topic reuses an offset.
    fallback: DedupKey,
}

impl Marker {
    /// Creates a marker in the internal scope `kind`. Its key depends on the dead letter's scope too, because a message
    /// without a usable ID gets the same dead-letter ID in every consumer group that fails on it.
    pub(super) fn new(kind: &str, dead_letter: &StoredDeadLetter) -> Result<Self, StoreError> {
        let name =
            format!("{}\0{}", dead_letter.metadata.scope.as_str(), dead_letter.id().unwrap_or_default());
        let key = |name: &str| {
            let id = MessageId::new(format!("{:032x}", xxh3_128(name.as_bytes())));
            Scope::new(kind).and_then(|scope| Ok(DedupKey::new(scope, id?))).map_err(|_| encoding_error())
        };
        let payload: Option<&[u8]> = dead_letter.delivery.payload().map(AsRef::as_ref);
        let fallback = key(&format!("{name}\0{}", xxh3_128(payload.unwrap_or_default())))?;
        Ok(Self { key: key(&name)?, fingerprint: Fingerprint::raw(payload), fallback })
    }
}

impl Operator {
    pub(super) async fn is_marked(&self, marker: &Marker) -> Result<bool, StoreError> {
        let Some(record) = self.call(self.store.get(&marker.key)).await? else { return Ok(false) };
        Ok(record.fingerprint.is_none_or(|stored| stored == marker.fingerprint)
            || self.call(self.store.get(&marker.fallback)).await?.is_some())
    }

    /// Runs `work` and sets the marker, unless it is already set. Returns whether the work ran.
    pub(crate) async fn run_with_marker(
        &self,
        Marker { key, fingerprint, fallback }: Marker,
        work: impl Future<Output = Result<(), StoreError>>,
    ) -> Result<bool, StoreError> {
        let rules = Rules { lease: LEASE, retention: RETENTION, ..Policy::default().rules() };
        let mut request = ClaimRequest {
            key,
            token: Token::random(),
            fingerprint: Some(fingerprint),
            rules,
            started: false,
            group: None,
        };
        loop {
            match self.call(self.store.claim(request.clone())).await? {
                ClaimAnswer::Acquired(claim) => {
                    work.await?;
                    return self.call(self.store.complete(&claim, None)).await.map(|_| true);
                }
                ClaimAnswer::Completed(_) => return Ok(false),
                ClaimAnswer::Conflict if request.key != fallback => request.key = fallback.clone(),
                ClaimAnswer::InProgress { .. } => self.store.clock.sleep(Duration::from_millis(100)).await,
                _ => {
                    return Err(StoreError::new(
                        StoreErrorKind::Misuse,
                        "another program is using one of Einmal's internal scopes",
                    )
                    .with_key(&request.key));
                }
            }
        }
    }
}

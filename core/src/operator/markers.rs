//! Markers record that a dead letter was imported or redriven, so that this is not repeated after the dead letter is
//! gone. A marker is a completed key in an internal scope.

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_128;

use super::Operator;
use crate::claim::{ClaimAnswer, ClaimRequest, Rules, Token};
use crate::error::{StoreError, StoreErrorKind};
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

/// Returns the key of a marker in the internal scope `kind`. The key depends on the dead letter's scope too, because
/// a message without a usable ID gets the same dead-letter ID in every consumer group that fails on it.
pub(super) fn marker(kind: &str, dead_letter: &StoredDeadLetter) -> Result<DedupKey, StoreError> {
    let name = format!("{}\0{}", dead_letter.metadata.scope.as_str(), dead_letter.id().unwrap_or_default());
    let id = MessageId::new(format!("{:032x}", xxh3_128(name.as_bytes())));
    Scope::new(kind).and_then(|scope| Ok(DedupKey::new(scope, id?))).map_err(|_| encoding_error())
}

impl Operator {
    /// Runs `work` and sets the marker, unless it is already set. Returns whether the work ran.
    pub(super) async fn run_with_marker(
        &self,
        key: DedupKey,
        work: impl Future<Output = Result<(), StoreError>>,
    ) -> Result<bool, StoreError> {
        let rules = Rules { lease: LEASE, retention: RETENTION, ..Policy::default().rules() };
        let request = ClaimRequest {
            key,
            token: Token::random(),
            fingerprint: None,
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

//! What was done with a letter and must not be done again, after the letter itself has gone. A mark is a completed key.

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_128;

use super::Operator;
use crate::store::system_tables::encoding_error;
use crate::claim::{ClaimAnswer, ClaimRequest, Rules, Token};
use crate::error::{StoreError, StoreErrorKind};
use crate::queue_format::StoredDeadLetter;
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::policy::Policy;
use crate::store::DedupStoreExt;

// The scopes of marks. Stored formats.
pub(super) const COLLECTED: &str = "einmal:collected";
pub(super) const REDRIVEN_WITH_ID: &str = "einmal:redriven";

/// Longer than a broker is likely to keep a letter.
const RETENTION: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// A claim that a killed process has left is waited for.
const LEASE: Duration = Duration::from_secs(10);

/// The letter of a message without an operation has the same id in each group that has failed at it.
pub(super) fn marker(kind: &str, dead_letter: &StoredDeadLetter) -> Result<DedupKey, StoreError> {
    let name = format!("{}\0{}", dead_letter.metadata.scope.as_str(), dead_letter.id().unwrap_or_default());
    let id = MessageId::new(format!("{:032x}", xxh3_128(name.as_bytes())));
    Scope::new(kind).and_then(|scope| Ok(DedupKey::new(scope, id?))).map_err(|_| encoding_error())
}

impl Operator {
    /// Has `work` done and sets the mark, unless that is set. Whether it was done now.
    pub(super) async fn once(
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
                        "a scope of Einmal's own is used otherwise",
                    )
                    .with_key(&request.key));
                }
            }
        }
    }
}

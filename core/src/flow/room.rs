//! The look at the outbox before anything is claimed.

use std::sync::Arc;

use super::Flow;
use super::claim::Subject;
use crate::claim::Phase;
use crate::error::StoreError;
use crate::outbox::Open;

/// Why `subjects` are not claimed now. A repeat that comes alone is still answered: its caller may be waiting.
pub(super) async fn no_room(
    flow: &Flow,
    outbox: &Arc<Open>,
    subjects: &[Subject<'_>],
    is_enforced: bool,
) -> Option<StoreError> {
    let error = outbox.check_room().await.err()?;
    if let ([only], true) = (subjects, is_enforced)
        && let Some(key) = only.key()
        && let Ok(Some(record)) = flow.client.get(key).await
        && matches!(record.phase, Phase::Completed(_) | Phase::Failed(_))
    {
        return None;
    }
    Some(error)
}

//! What a handler has sent, on its way into the store; and the look at the outbox before anything begins.

use std::sync::Arc;

use super::Flow;
use super::claim::Subject;
use crate::claim::Phase;
use crate::error::StoreError;
use crate::outbox::Open;
use crate::store::queue::{Attached, Entry};

/// At least one entry.
pub(crate) struct Sent {
    pub(crate) outbox: Arc<Open>,
    pub(crate) entries: Vec<Entry>,
}

impl Sent {
    pub(super) fn attached(sent: Option<&Self>) -> Attached {
        sent.map(|sent| sent.entries.clone()).unwrap_or_default().into()
    }
}

/// Why `subjects` are not claimed now. A repeat that comes alone is still answered: its caller may be waiting.
pub(super) async fn no_room(
    flow: &Flow,
    outbox: &Open,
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

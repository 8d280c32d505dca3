//! Accepts entries that need not be stored atomically, in writes that are small enough for the store.

use super::split::share;
use crate::error::{StoreError, StoreErrorKind};
use crate::health::IssueKind;
use crate::store::missing_response;
use crate::store::queue::{AcceptAnswer, AcceptRequest, Entry};
use crate::store::system_tables::find;
use crate::store::timed::TimedStore;

/// Accepts `requests` in order, and halves a write that the store refuses as full. The response is `None` for an entry
/// that can't be expected to fit later, but for which a dead letter has space. After an error, some may be stored.
pub(crate) async fn accept_divided(
    store: &TimedStore,
    requests: &mut [AcceptRequest],
) -> Result<Vec<Option<AcceptAnswer>>, StoreError> {
    divide(store, requests, true).await
}

/// Works like [`accept_divided`] for a redrive. The dead letter of an entry that is too large must stay.
pub(crate) async fn accept_redriven(
    store: &TimedStore,
    mut requests: Vec<AcceptRequest>,
) -> Result<Vec<Option<AcceptAnswer>>, StoreError> {
    let responses = Box::pin(divide(store, &mut requests, false)).await?;
    for (AcceptRequest { key, .. }, _) in
        requests.iter().zip(&responses).filter(|(_, response)| response.is_none())
    {
        tracing::warn!(%key, "a dead letter is too large for the store's queue: raise `max_bytes` or free disk space");
    }
    Ok(responses)
}

async fn divide(
    store: &TimedStore,
    requests: &mut [AcceptRequest],
    needs_dead_letter: bool,
) -> Result<Vec<Option<AcceptAnswer>>, StoreError> {
    // An embedded store never refuses an original, so those of refused messages would use up its last space.
    if !store.local_state().is_some_and(|local| local.health().issue(IssueKind::Disk).is_reported()) {
        share(store, requests.iter_mut().map(|request| &mut request.entry).collect()).await?;
    }
    let mut responses = Vec::new();
    let mut limit = requests.len();
    while let Some(rest @ [first, ..]) = requests.get(responses.len()..) {
        let write = rest.get(..limit).unwrap_or(rest);
        match store.call(store.queue_store()?.accept(write.to_vec())).await {
            Ok(accepted) if accepted.len() != write.len() => return Err(missing_response()),
            Ok(accepted) => {
                responses.extend(accepted.into_iter().map(Some));
                limit = 2 * write.len();
            }
            Err(error) if error.kind() == StoreErrorKind::Full && write.len() > 1 => limit = write.len() / 2,
            Err(error) => match error.max_write().filter(|(_, has_space)| *has_space || !needs_dead_letter) {
                Some((max_write, _)) if never_fits(store, &first.entry, max_write).await? => {
                    responses.push(None)
                }
                _ => return Err(error),
            },
        }
    }
    Ok(responses)
}

async fn never_fits(store: &TimedStore, entry: &Entry, max_write: u64) -> Result<bool, StoreError> {
    let bytes = entry.body.len() as u64;
    if bytes <= max_write {
        return Ok(false);
    }
    // A write needs space for several copies, so this overestimates what draining the queue would gain.
    let waiting = find(&store.all_counts().await?, &entry.queue).map_or(0, |counts| counts.bytes);
    Ok(bytes > max_write + 2 * waiting)
}

//! The *successors* of a [stand-in ID](crate::message::stand_in) are the IDs under which its message runs after all: one,
//! or one for each event. They are stored in the note of the stand-in's entry, before any of them is claimed, so that
//! the entry holds its ordering key until they have completed.

use super::entry_id;
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::message::stand_in::StandInKey;
use crate::store::queue::{MAX_NOTE, NoteRequest};
use crate::store::system_tables::encoding_error;
use crate::store::timed::TimedStore;

/// Does nothing if `stand_in` has no entry. Of more keys than fit into a note, it stores the last ones, which run last.
pub(crate) async fn write(
    store: &TimedStore,
    stand_in: &StandInKey,
    mut keys: &[DedupKey],
) -> Result<(), StoreError> {
    while let [_, later @ ..] = keys
        && postcard::serialized_size(&keys).is_ok_and(|size| size > MAX_NOTE)
    {
        keys = later;
    }
    let note = postcard::to_vec(&keys).map_err(|_| encoding_error())?;
    let request = NoteRequest::Write(note.into());
    store.call(store.queue_store()?.note(entry_id(stand_in.key()), request)).await.map(drop)
}

pub(crate) async fn read(store: &TimedStore, stand_in: &StandInKey) -> Result<Vec<DedupKey>, StoreError> {
    let progress = store.call(store.queue_store()?.note(entry_id(stand_in.key()), NoteRequest::Read)).await?;
    Ok(postcard::from_bytes(&progress.unwrap_or_default().note).unwrap_or_default())
}

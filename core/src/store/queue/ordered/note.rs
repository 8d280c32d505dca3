//! The note row of an accepted entry. It holds the progress, followed by a hint that locates the entry. Earlier
//! versions ignore the hint and don't maintain it, so it can be missing or out of date.

use super::Result;
use super::layout::{self, Rows};
use crate::store::queue::{EntryId, Progress};

/// The due time of an entry, which matters only while it is delayed, its number, and its order hash.
pub(super) type Hint = [u64; 3];

pub(super) fn read(rows: &dyn Rows, id: EntryId) -> Result<Option<(Progress, Hint)>> {
    let Some(value) = rows.get(&layout::note_key(id))? else { return Ok(None) };
    let (progress, tail) = layout::split(&value)?;
    // A stored hint can lack the order hash.
    let ([due, number], tail) = postcard::take_from_bytes::<[u64; 2]>(tail).unwrap_or_default();
    Ok(Some((progress, [due, number, postcard::from_bytes(tail).unwrap_or_default()])))
}

pub(super) fn write(rows: &mut dyn Rows, id: EntryId, progress: &Progress, hint: Hint) -> Result<()> {
    rows.set(layout::note_key(id), Some(layout::encode(&(progress, hint), &[])?));
    Ok(())
}

pub(super) fn set_hint(rows: &mut dyn Rows, id: EntryId, hint: Hint) -> Result<()> {
    read(rows, id)?.map_or(Ok(()), |(progress, _)| write(rows, id, &progress, hint))
}

//! Computes the [markers](Marker) that tell a partition's next owner which messages this worker may have started.
//!
//! Invariant: A message that a partition's previous owner may have started gets an ordinary claim.
//! Tested by `only_messages_that_the_previous_owner_may_have_started_are_suspects`.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::handler::Series;
use crate::message::delivery::Position;
use crate::store::single_write::Marker;

/// The number of lookups so far, and the series that may still have provisional claims.
#[derive(Debug, Default)]
pub(super) struct OpenSeries(Mutex<(u64, Vec<Weak<Series>>)>);

impl OpenSeries {
    /// Registers `series`, and returns the sequence number and the markers for its lookup. A marker replaces the
    /// previous one of its partition, so it also covers the series that are still open there.
    pub(super) fn register(&self, series: &Arc<Series>) -> (u64, Vec<Marker>) {
        let (sequence, open) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut markers = series.markers.clone();
        open.retain(|other| {
            let Some(other) = other.upgrade() else { return false };
            other.markers.iter().for_each(|marker| _ = widen(&mut markers, marker));
            true
        });
        open.push(Arc::downgrade(series));
        *sequence += 1;
        (*sequence, markers)
    }
}

/// Returns one marker for each partition of `positions`.
pub(super) fn covering<'a>(positions: impl Iterator<Item = &'a Position>) -> Vec<Marker> {
    let mut markers = Vec::new();
    for position in positions {
        let (Some(partition), Some(offset)) = (position.partition(), position.offset()) else { continue };
        let marker = Marker { source: Arc::clone(position.source()), partition, offsets: offset..=offset };
        if !widen(&mut markers, &marker) {
            markers.push(marker);
        }
    }
    markers
}

pub(super) fn cover(markers: &[Marker], position: &Position) -> bool {
    markers.iter().any(|marker| {
        position.offset().is_some_and(|offset| marker.offsets.contains(&offset))
            && position.partition() == Some(marker.partition)
            && *position.source() == marker.source
    })
}

/// Extends the marker of `other`'s partition to include `other`. Returns `false` if there is no such marker.
fn widen(markers: &mut [Marker], other: &Marker) -> bool {
    let is_same = |marker: &&mut Marker| marker.partition == other.partition && marker.source == other.source;
    let Some(Marker { offsets, .. }) = markers.iter_mut().find(is_same) else { return false };
    *offsets = *offsets.start().min(other.offsets.start())..=*offsets.end().max(other.offsets.end());
    true
}

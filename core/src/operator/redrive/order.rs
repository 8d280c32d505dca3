//! Restores the order of each key's dead letters. Their numbers lose it when some are imported, restored from the
//! archive, or fail again in a redrive that then halts.
//!
//! The same pass leaves out the dead letters that were imported without a record. A worker of 0.2.0 would run them if
//! they were in the plan.

use std::cmp::Reverse;

use xxhash_rust::xxh3::xxh3_64;

use super::RedriveOptions;
use crate::dead_letter::event_index;
use crate::error::StoreError;
use crate::operator::{Operator, Task};
use crate::queue_format::{DecodedEntry, redrive_key};
use crate::store::queue::QueueName;

/// The dead letters that [`Operator::arrange`] has removed.
pub(super) struct Arranged {
    /// Those of all keys that are out of order, in the order in which they must run.
    pub(super) reordered: Vec<u64>,
    /// The number of those that are left out.
    pub(super) unrecorded: usize,
}

impl Operator {
    /// Retains in the ascending `numbers` only the dead letters that can run in that order.
    pub(super) async fn arrange(
        &self,
        queue: &QueueName,
        numbers: &mut Vec<u64>,
        options: &RedriveOptions,
    ) -> Result<Arranged, StoreError> {
        let mut rows = self.rows_by_number(queue, numbers.clone());
        let mut ranked = Vec::new();
        let mut left_out = Vec::new();
        for (done, &number) in numbers.iter().enumerate() {
            self.report_step(Task::Checking, done + 1, numbers.len());
            let stored = rows
                .seek(number)
                .await?
                .and_then(|row| DecodedEntry::read(queue, &row.body)?.into_dead_letter());
            let Some(stored) = stored else { continue };
            if stored.is_unrecorded && options.skips_unrecorded() {
                left_out.push(number);
                continue;
            }
            let Some(key) = redrive_key(&stored.metadata.scope, &stored.delivery) else { continue };
            let position = stored.delivery.position();
            let event = event_index(&stored.delivery);
            let in_log = position.offset().map(|offset| (offset, event));
            // A redrive begins with a key's oldest dead letters, so those have been redriven most often.
            let rank = (in_log, Reverse(stored.redrives()), stored.metadata.last_at);
            ranked.push(((xxh3_64(&key), position.partition()), rank, number));
        }
        numbers.retain(|number| left_out.binary_search(number).is_err());
        ranked.sort_unstable();
        // Interleave the keys, so that they run concurrently.
        let mut misordered: Vec<(usize, u64)> = ranked
            .chunk_by(|(first, ..), (second, ..)| first == second)
            .filter(|same_key| !same_key.is_sorted_by_key(|(.., number)| *number))
            .flat_map(|same_key| same_key.iter().map(|(.., number)| *number).enumerate())
            .collect();
        misordered.sort_unstable_by_key(|(_, number)| *number);
        numbers.retain(|number| misordered.binary_search_by_key(number, |(_, number)| *number).is_err());
        misordered.sort_unstable();
        let reordered = misordered.into_iter().map(|(_, number)| number).collect();
        Ok(Arranged { reordered, unrecorded: left_out.len() })
    }
}

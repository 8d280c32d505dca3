//! Estimates what a large redrive would do from a sample, so that its prompt does not wait for every key to be read.

use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use super::{DeadLetterKind, Operator, Preview, RedriveOptions, Result, Selection};

const SAMPLE_SIZE: u64 = 1000;

/// The result of [`Operator::estimate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Estimate {
    /// What the redrive would do. The counts add up to the size of the selection.
    pub preview: Preview,
    /// The number of dead letters that were checked.
    pub checked: usize,
    /// Whether all of them were checked.
    pub is_exact: bool,
}

impl Operator {
    /// Works like [`preview`](Self::preview), but reads at most 1,000 keys. For a larger selection, the counts that
    /// depend on the keys are scaled from a sample. The redrive itself checks every key.
    ///
    /// # Errors
    /// When the store fails, or the options are invalid for this selection.
    pub async fn estimate(&self, selection: &Selection, options: &RedriveOptions) -> Result<Estimate> {
        let all = selection.parts.values().flat_map(|part| &part.dead_letters);
        let total = all.filter(|(_, kind)| *kind == DeadLetterKind::Operation).count() as u64;
        if total <= SAMPLE_SIZE {
            let preview = self.preview(selection, options).await?;
            return Ok(Estimate { preview, checked: selection.len(), is_exact: true });
        }

        let sample = sample(selection, total);
        let mut preview = self.preview(&sample, options).await?;
        let Preview {
            run,
            run_as_new,
            in_doubt,
            answered,
            id_reused,
            refused,
            expired,
            hooked,
            unrecorded,
            gone,
            ..
        } = &mut preview;
        // Scaling the running sum leaves no rounding error in the total.
        let mut sum = 0;
        let mut scaled_sum = 0;
        for count in
            [run, run_as_new, in_doubt, answered, id_reused, refused, expired, hooked, unrecorded, gone]
        {
            sum += *count;
            *count = sum * total / SAMPLE_SIZE - scaled_sum;
            scaled_sum += *count;
        }
        preview.parked_again = (preview.parked_again * total / SAMPLE_SIZE).min(preview.run);
        preview.old_keys = (preview.old_keys * total / SAMPLE_SIZE).min(preview.run + preview.run_as_new);
        Ok(Estimate { preview, checked: sample.len(), is_exact: false })
    }
}

/// Keeps [`SAMPLE_SIZE`] of the `total` operations in `selection`, and all dead letters of other kinds.
fn sample(selection: &Selection, total: u64) -> Selection {
    // One is picked from each of as many equal ranges. A fixed stride could miss a pattern that repeats.
    let pick = |range: u64| {
        let (start, end) = (range * total / SAMPLE_SIZE, (range + 1) * total / SAMPLE_SIZE);
        start + xxh3_64(&range.to_le_bytes()) % (end - start)
    };
    let mut picks = (0..SAMPLE_SIZE).map(pick).peekable();
    let mut indexes = 0..;
    let mut sample = selection.clone();
    for part in sample.parts.values_mut() {
        part.dead_letters.retain(|(_, kind)| {
            *kind != DeadLetterKind::Operation
                || indexes.next().is_some_and(|index| picks.next_if_eq(&index).is_some())
        });
    }
    sample.len = sample.parts.values().map(|part| part.dead_letters.len()).sum();
    sample
}

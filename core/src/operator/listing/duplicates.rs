//! Lets an export skip the dead letters that a crash has stored twice, without remembering every ID.
//!
//! A short export does remember them all. A long one passes the queue's IDs through a Bloom filter of fixed size, and
//! then remembers only those that the filter saw twice. A false positive costs a few bytes, and never a dead letter.

use std::collections::HashSet;

use crate::error::StoreError;
use crate::operator::Operator;
use crate::operator::index::{Walk, hash};

const MAX_REMEMBERED: usize = 4000;
/// The filter has 2^19 words, which is 4 MiB.
const ADDRESS_BITS: u32 = 19;
/// A larger queue takes several passes, so that false positives stay rare.
const IDS_PER_PASS: usize = 2_000_000;

/// The duplicates in one queue.
#[derive(Default)]
pub(super) struct Duplicates {
    seen: HashSet<[u64; 3]>,
    /// The hashes of the IDs that may occur twice, once they are known.
    suspects: Option<HashSet<u64>>,
}

impl Duplicates {
    pub(super) fn is_repeat(&mut self, id: &str, queue: &str, content: &str) -> bool {
        let identity @ [id, ..] = [id, queue, content].map(hash);
        if self.suspects.as_ref().is_none_or(|suspects| suspects.contains(&id)) {
            !self.seen.insert(identity)
        } else {
            self.seen.contains(&identity)
        }
    }

    pub(super) fn needs_suspects(&self) -> bool {
        self.suspects.is_none() && self.seen.len() >= MAX_REMEMBERED
    }

    /// Checks the queue of `export`, which has about `count` dead letters.
    pub(super) async fn find_suspects(
        &mut self,
        operator: &Operator,
        export: &mut Walk,
        count: usize,
    ) -> Result<(), StoreError> {
        let mut suspects = HashSet::new();
        let passes = (count / IDS_PER_PASS + 1) as u64;
        for pass in 0..passes {
            let mut walk = Walk::new(operator, &export.queue);
            let mut filter = BloomFilter::new();
            let mut add = |id: u64| suspects.extend((id % passes == pass && filter.insert(id)).then_some(id));
            while walk
                .next_page(|summary| {
                    add(summary.row.id());
                    false
                })
                .await?
            {
                while let Some(visited) = walk.next_in_page().await? {
                    add(hash(&visited.dead_letter.id));
                }
            }
            if pass == 0 {
                export.end_with(&walk);
            }
        }
        self.suspects = Some(suspects);
        Ok(())
    }
}

struct BloomFilter(Vec<u64>);

impl BloomFilter {
    fn new() -> Self {
        Self(vec![0; 1 << ADDRESS_BITS])
    }

    /// Returns whether `hash` may have been inserted before.
    fn insert(&mut self, hash: u64) -> bool {
        let bits = (1..7).fold(0, |bits, part| bits | (1 << ((hash >> (6 * part)) & 63)));
        let word = usize::try_from(hash >> (64 - ADDRESS_BITS)).ok().and_then(|index| self.0.get_mut(index));
        word.is_none_or(|word| std::mem::replace(word, *word | bits) & bits == bits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembers_few_of_many_ids_and_finds_every_repeat() {
        let ids = || (0..300_000).chain([7, 299_000]).map(|number| number.to_string());
        let mut filter = BloomFilter::new();
        let suspects = Some(ids().map(|id| hash(&id)).filter(|id| filter.insert(*id)).collect());
        let mut duplicates = Duplicates { suspects, ..Duplicates::default() };
        assert_eq!(Vec::from_iter(ids().filter(|id| duplicates.is_repeat(id, "", ""))), ["7", "299000"]);
        assert!(duplicates.seen.len() < 30, "{}", duplicates.seen.len());
    }
}

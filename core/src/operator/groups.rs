//! Counts dead letters by group and variant, in total and over time. The index has the counts, and the texts come from
//! the first or last dead letter of each variant that is shown.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use serde::Serialize;

use super::grouping::Variant;
use super::index::hash;
use super::record_key::MessageKeys;
use super::search::{Matches, Query, Reader};
use super::{DeadLetterInfo, Filter, Operator, Result};
use crate::clock::Timestamp;
use crate::error::StoreError;

/// The number of [`Group`]s that are shown for one scope and reason, and of [`Variant`]s for one group.
const MAX_GROUPS_PER_REASON: usize = 10;
const MAX_VARIANTS: usize = 5;

/// Dead letters of one scope that have the same reason, and errors that differ only in values such as IDs.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Group {
    /// The value for [`Filter::group`]. It is `None` for the catch-all group of a reason that has many different
    /// errors.
    pub id: Option<String>,
    /// The scope of the dead letters.
    pub scope: String,
    /// The code of their reason.
    pub reason: String,
    /// Their error, with placeholders for the parts that vary. It is `None` for a catch-all group.
    pub error: Option<String>,
    /// The number of dead letters.
    pub count: u64,
    /// The time of the oldest dead letter.
    pub first_at: Timestamp,
    /// The time of the newest dead letter.
    pub last_at: Timestamp,
    /// One dead letter of the group.
    pub example: DeadLetterInfo,
    /// The five largest variants of the error, largest first.
    pub variants: Vec<Variant>,
    /// The number of dead letters that are in none of those variants.
    pub other_variants: u64,
}

/// The dead letters of one group over time, from [`Operator::dead_letter_series`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupSeries {
    /// The group, restricted to the dead letters in the buckets.
    pub group: Group,
    /// The number of dead letters in each bucket.
    pub counts: Vec<u64>,
}

/// An index into a list of [`Matches`], and a position in its view.
type Location = (usize, usize);

/// The totals of a variant or a group.
#[derive(Clone, Copy)]
struct Tally {
    count: u64,
    first_at: Timestamp,
    last_at: Timestamp,
    first: Location,
    last: Location,
}

impl Tally {
    fn merge(self, other: Self) -> Self {
        Self {
            count: self.count + other.count,
            first_at: self.first_at.min(other.first_at),
            last_at: self.last_at.max(other.last_at),
            first: self.first.min(other.first),
            last: self.last.max(other.last),
        }
    }

    /// Sorts the largest first, and equal ones by age.
    const fn rank(&self) -> (Reverse<u64>, Location) {
        (Reverse(self.count), self.first)
    }
}

/// A group without its texts.
struct Outline {
    is_catch_all: bool,
    total: Tally,
    variants: Vec<Tally>,
}

impl Outline {
    fn add_variant(&mut self, variant: Tally) {
        self.variants.insert(self.variants.partition_point(|other| other.rank() < variant.rank()), variant);
        self.variants.truncate(MAX_VARIANTS);
    }

    /// Returns the dead letters that can provide the texts. A redrive removes the first ones first.
    fn examples(&self) -> impl Iterator<Item = Location> {
        [&self.total].into_iter().chain(&self.variants).flat_map(|tally| [tally.first, tally.last])
    }

    /// Returns `None` if all of its examples have been removed.
    fn to_group(&self, examples: &BTreeMap<Location, DeadLetterInfo>) -> Option<Group> {
        let example = self.examples().find_map(|location| examples.get(&location))?.clone();
        let scope = example.scope.clone();
        let reason = example.reason.clone();
        let variant = |&Tally { count, first_at, last_at, first, last }: &Tally| {
            let pattern = examples.get(&first).or(examples.get(&last))?.pattern();
            let id = pattern.variant_id(&scope, &reason);
            Some(Variant { id, error: pattern.variant, count, first_at, last_at })
        };
        let variants: Vec<_> = self.variants.iter().filter_map(variant).collect();
        let Tally { count, first_at, last_at, .. } = self.total;
        let other_variants = count - variants.iter().map(|variant| variant.count).sum::<u64>();
        let (id, error) = (!self.is_catch_all).then(|| (example.group(), example.pattern().group)).unzip();
        Some(Group { id, scope, reason, error, count, first_at, last_at, example, variants, other_variants })
    }
}

/// Returns the tally of each variant, sorted by the hashes of its group and itself.
fn tally_variants(all: &[Matches]) -> Vec<((u64, u64), Tally)> {
    // A small table of recent variants and one sort are fast both for a few variants and for a million.
    let mut tallies = Vec::<((u64, u64), Tally)>::new();
    let mut recent = vec![0; 1 << 16];
    for (queue, matches) in all.iter().enumerate() {
        for (position, summary) in matches.summaries() {
            let key = (summary.group, summary.variant);
            let at = summary.row.at();
            let location = (queue, position);
            let one = Tally { count: 1, first_at: at, last_at: at, first: location, last: location };
            let Some(index) = recent.get_mut((summary.variant >> 48) as usize) else { continue };
            match tallies.get_mut::<usize>(*index) {
                Some((known, tally)) if *known == key => *tally = tally.merge(one),
                _ => {
                    *index = tallies.len();
                    tallies.push((key, one));
                }
            }
        }
    }
    tallies.sort_unstable_by_key(|(key, _)| *key);
    tallies.dedup_by(|(key, tally), (previous_key, previous)| {
        if key == previous_key {
            *previous = previous.merge(*tally);
        }
        key == previous_key
    });
    tallies
}

/// Returns the groups to show, largest first.
fn outlines(all: &[Matches], per_reason: usize) -> Vec<Outline> {
    let tallies = tally_variants(all);
    let mut groups: Vec<_> = tallies
        .chunk_by(|((one, _), _), ((other, _), _)| one == other)
        .filter_map(|variants| {
            Some((variants.iter().map(|(_, tally)| *tally).reduce(Tally::merge)?, variants))
        })
        .collect();
    groups.sort_unstable_by_key(|(total, _)| total.rank());

    let mut by_reason = BTreeMap::<_, Vec<Outline>>::new();
    for (total, variants) in groups {
        let (queue, position) = total.first;
        let Some(summary) = all.get(queue).and_then(|matches| matches.view.get(position)) else { continue };
        let shown = by_reason.entry((&summary.label.scope, &summary.label.reason)).or_default();
        if let Some(catch_all) = shown.get_mut(per_reason) {
            catch_all.total = catch_all.total.merge(total);
        } else {
            let is_catch_all = shown.len() == per_reason;
            shown.push(Outline { is_catch_all, total, variants: Vec::new() });
        }
        if let Some(outline) = shown.last_mut() {
            variants.iter().for_each(|(_, variant)| outline.add_variant(*variant));
        }
    }
    let mut shown: Vec<_> = by_reason.into_values().flatten().collect();
    shown.sort_by_key(|outline| Reverse(outline.total.count));
    shown
}

impl Operator {
    /// Groups the dead letters that match `filter` by reason and error, largest group first.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn groups(&self, filter: &Filter) -> Result<Vec<Group>> {
        Ok(self.find_grouped(&Query::new(filter)).await?.1)
    }

    /// Works like [`groups`](Self::groups), but the catch-all group of a scope and reason begins after `per_reason`
    /// groups instead of ten.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn groups_up_to(&self, filter: &Filter, per_reason: usize) -> Result<Vec<Group>> {
        Ok(self.find_grouped_up_to(&Query::new(filter), per_reason).await?.1)
    }

    /// Counts the stored dead letters that match `filter` by group and time, largest group first. There are `buckets`
    /// consecutive periods of the length `step`, and the first begins at `start`.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn dead_letter_series(
        &self,
        filter: &Filter,
        start: Timestamp,
        step: Duration,
        buckets: usize,
    ) -> Result<Vec<GroupSeries>> {
        let step = u64::try_from(step.as_micros()).unwrap_or(u64::MAX);
        let Some(span) = step.saturating_mul(buckets as u64).checked_sub(1) else { return Ok(Vec::new()) };
        let end = Timestamp::from_micros(start.as_micros().saturating_add(span));
        let since = filter.since.max(Some(start));
        let until = Some(end.min(filter.until.unwrap_or(end)));
        let filter = Filter { since, until, ..filter.clone() };
        let (all, groups) = self.find_grouped(&Query::new(&filter)).await?;

        let mut counts = vec![vec![0; buckets]; groups.len()];
        let mut by_id = BTreeMap::new();
        let mut catch_alls = HashMap::new();
        for (group, counts) in groups.iter().zip(&mut counts) {
            match &group.id {
                Some(id) => by_id.insert(hash(id), counts),
                None => catch_alls.insert((&group.scope, &group.reason), counts),
            };
        }
        for (_, summary) in all.iter().flat_map(Matches::summaries) {
            let reason = (&summary.label.scope, &summary.label.reason);
            let bucket = summary.row.at().as_micros().saturating_sub(start.as_micros()) / step;
            if let Some(counts) = by_id.get_mut(&summary.group).or_else(|| catch_alls.get_mut(&reason))
                && let Some(count) = counts.get_mut(usize::try_from(bucket).unwrap_or(usize::MAX))
            {
                *count += 1;
            }
        }
        Ok(groups.into_iter().zip(counts).map(|(group, counts)| GroupSeries { group, counts }).collect())
    }

    /// Returns the matches of `query`, and their groups.
    pub(super) async fn find_grouped(
        &self,
        query: &Query<'_>,
    ) -> Result<(Vec<Matches>, Vec<Group>), StoreError> {
        self.find_grouped_up_to(query, MAX_GROUPS_PER_REASON).await
    }

    async fn find_grouped_up_to(
        &self,
        query: &Query<'_>,
        per_reason: usize,
    ) -> Result<(Vec<Matches>, Vec<Group>), StoreError> {
        // A group has no text if it is being removed just now. The search is then repeated, so that the counts add up.
        let mut retries = 0..2;
        loop {
            let all = self.find_matches(query).await?;
            let outlines = outlines(&all, per_reason);
            let wanted: BTreeSet<_> = outlines.iter().flat_map(Outline::examples).collect();
            let mut examples = BTreeMap::new();
            for (queue, matches) in all.iter().enumerate() {
                let positions: Vec<_> =
                    wanted.range((queue, 0)..(queue + 1, 0)).map(|(_, position)| *position).collect();
                let mut reader = Reader::new(self, &matches.view, &positions).with_payloads(false);
                for position in positions {
                    if let Some(example) = reader.read(position).await? {
                        let keys = MessageKeys::default();
                        examples
                            .insert((queue, position), DeadLetterInfo { delivery: None, keys, ..example });
                    }
                }
            }
            let groups: Vec<_> = outlines.iter().filter_map(|outline| outline.to_group(&examples)).collect();
            if groups.len() == outlines.len() || retries.next().is_none() {
                return Ok((all, groups));
            }
        }
    }
}

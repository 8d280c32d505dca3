//! Finds the dead letters that match a filter. The index decides most conditions. Rows are read only for the others,
//! and to confirm that an ID matches and not just its hash.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use super::index::{NumberedRows, Summary, View, hash, id_start_hash, message_hash};
use super::{DeadLetterInfo, Filter, Operator, Task};
use crate::error::StoreError;

/// A filter, prepared for comparison with the index.
pub(super) struct Query<'a> {
    pub(super) filter: &'a Filter,
    group: Option<u64>,
    id_start: Option<[u8; 2]>,
    messages: BTreeSet<[u8; 4]>,
    /// The complete IDs of the wanted dead letters, and their hashes.
    ids: Option<(&'a [String], BTreeSet<u64>)>,
}

impl<'a> Query<'a> {
    pub(super) fn new(filter: &'a Filter) -> Self {
        Self {
            filter,
            group: filter.group.as_deref().map(hash),
            id_start: filter.letter.as_deref().and_then(id_start_hash),
            messages: filter.ids.iter().map(|id| message_hash(id)).collect(),
            ids: None,
        }
    }

    pub(super) fn with_ids(self, ids: &'a [String]) -> Self {
        Self { ids: Some((ids, ids.iter().map(|id| hash(id)).collect())), ..self }
    }

    pub(super) fn may_match(&self, Summary { row, label, group, variant }: Summary<'_>) -> bool {
        self.group.is_none_or(|wanted| wanted == group || wanted == variant)
            && self.id_start.is_none_or(|start| start == row.id_start)
            && (self.messages.is_empty() || self.messages.contains(&row.message))
            && self.ids.as_ref().is_none_or(|(_, hashes)| hashes.contains(&row.id()))
            && self.filter.since.is_none_or(|since| since <= row.at())
            && self.filter.until.is_none_or(|until| row.at() <= until)
            && self.filter.scope.as_ref().is_none_or(|scope| *scope == label.scope)
            && self.filter.reason.as_ref().is_none_or(|reason| *reason == label.reason)
    }

    /// Returns whether [`may_match`](Self::may_match) has to be confirmed with [`matches`](Self::matches).
    const fn needs_rows(&self) -> bool {
        let Filter { error, ids, letter, headers, .. } = self.filter;
        error.is_some() || letter.is_some() || self.ids.is_some() || !ids.is_empty() || !headers.is_empty()
    }

    fn matches(&self, dead_letter: &DeadLetterInfo) -> bool {
        self.filter.matches(dead_letter)
            && self.ids.as_ref().is_none_or(|(ids, _)| ids.contains(&dead_letter.id))
    }
}

/// The matches in one queue. For archived dead letters, that is the archive.
pub(super) struct Matches {
    pub(super) view: Arc<View>,
    /// Their ascending positions in the view.
    pub(super) positions: Vec<usize>,
    /// The numbers of the rows that repeat an earlier match. A crash can store a dead letter twice.
    pub(super) duplicates: Vec<u64>,
}

impl Matches {
    pub(super) fn summaries(&self) -> impl Iterator<Item = (usize, Summary<'_>)> {
        self.positions.iter().filter_map(|&position| Some((position, self.view.get(position)?)))
    }

    pub(super) fn total(all: &[Self]) -> usize {
        all.iter().map(|matches| matches.positions.len()).sum()
    }
}

/// Reads some dead letters of a view from the store.
pub(super) struct Reader {
    operator: Operator,
    view: Arc<View>,
    rows: NumberedRows,
    needs_payloads: bool,
}

impl Reader {
    /// Prepares to read these ascending `positions`.
    pub(super) fn new(operator: &Operator, view: &Arc<View>, positions: &[usize]) -> Self {
        let numbers = positions.iter().filter_map(|&position| Some(view.get(position)?.row.number));
        let rows = operator.rows_by_number(&view.queue, numbers.collect());
        Self { operator: operator.clone(), view: Arc::clone(view), rows, needs_payloads: true }
    }

    /// See [`NumberedRows::with_payloads`].
    pub(super) fn with_payloads(self, needs_payloads: bool) -> Self {
        Self { rows: self.rows.with_payloads(needs_payloads), needs_payloads, ..self }
    }

    /// Returns `None` if the dead letter has been removed since the view was made.
    pub(super) async fn read(&mut self, position: usize) -> Result<Option<DeadLetterInfo>, StoreError> {
        let Some(summary) = self.view.get(position) else { return Ok(None) };
        let Some(row) = self.rows.seek(summary.row.number).await? else { return Ok(None) };
        let (mut dead_letter, _) = self.operator.decode_row(&self.view.queue, &row);
        if self.needs_payloads {
            self.operator.load_payload(&mut dead_letter).await?;
        }
        // A time that is derived from the row's age differs slightly on each read.
        Ok(Some(DeadLetterInfo { at: summary.row.at(), ..dead_letter }))
    }
}

impl Operator {
    /// Returns the matches of each queue that has any, up to the filter's limit.
    pub(super) async fn find_matches(&self, query: &Query<'_>) -> Result<Vec<Matches>, StoreError> {
        let mut all = Vec::new();
        let mut remaining = query.filter.limit.unwrap_or(usize::MAX);
        for view in self.views(query.filter.archived).await? {
            let matches = self.find_in_view(view, query, remaining).await?;
            remaining -= matches.positions.len();
            all.extend((!matches.positions.is_empty()).then_some(matches));
        }
        Ok(all)
    }

    async fn find_in_view(
        &self,
        view: Arc<View>,
        query: &Query<'_>,
        limit: usize,
    ) -> Result<Matches, StoreError> {
        let candidates: Vec<usize> = view
            .summaries()
            .filter_map(|(position, summary)| query.may_match(summary).then_some(position))
            .collect();
        let mut reader = (query.needs_rows() || self.content.is_some())
            .then(|| Reader::new(self, &view, &candidates).with_payloads(self.searches_payloads()));
        let is_repeated = |position: &usize| {
            view.get(*position)
                .is_some_and(|Summary { row, label, .. }| label.has_unique_id && view.is_repeated(row.id()))
        };
        let mut repeated =
            Reader::new(self, &view, &Vec::from_iter(candidates.iter().copied().filter(is_repeated)));
        let total = candidates.len();
        let mut positions = Vec::with_capacity(total.min(limit));
        let mut duplicates = Vec::new();
        let mut seen = HashSet::new();
        for (done, position) in candidates.into_iter().enumerate() {
            if positions.len() == limit {
                break;
            }
            if let Some(reader) = &mut reader {
                self.report_step(Task::Searching, done, total);
                if !reader.read(position).await?.is_some_and(|dead_letter| {
                    query.matches(&dead_letter) && self.matches_content(&dead_letter)
                }) {
                    continue;
                }
            }
            let Some(Summary { row, label, .. }) = view.get(position) else { continue };
            if is_repeated(&position) {
                let Some(dead_letter) = repeated.read(position).await? else { continue };
                // Duplicates get deleted, so all 112 bits of the hashes are compared, and the payloads too.
                let identity = (hash(&label.queue), row.id(), row.id_start, row.message);
                if !seen.insert((identity, dead_letter.payload_hash())) {
                    duplicates.push(row.number);
                    continue;
                }
            }
            positions.push(position);
        }
        if reader.is_some() {
            self.report_step(Task::Searching, total, total);
        }
        Ok(Matches { view, positions, duplicates })
    }
}

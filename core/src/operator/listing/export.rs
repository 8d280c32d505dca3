//! Streams dead letters in constant memory.

use std::collections::VecDeque;
use std::fmt;

use super::duplicates::Duplicates;
use crate::operator::index::{Visited, Walk, is_searched};
use crate::operator::search::Query;
use crate::operator::{DeadLetterInfo, Filter, Operator, Result, Task};

/// A stream of dead letters, created by [`Operator::export`].
pub struct Export {
    operator: Operator,
    filter: Filter,
    /// The unfinished queues, each with its number of dead letters.
    queues: VecDeque<(Walk, Duplicates, usize)>,
    exported: usize,
    /// The dead letter whose payload is being read.
    pending: Option<Visited>,
    /// The number of dead letters in the finished queues, and in all.
    done: usize,
    total: usize,
}

impl fmt::Debug for Export {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Export").field("exported", &self.exported).finish_non_exhaustive()
    }
}

impl Export {
    pub(super) async fn start(operator: &Operator, filter: &Filter) -> Result<Self> {
        let mut queues = VecDeque::new();
        for counts in operator.store.all_counts().await? {
            let count = usize::try_from(counts.dead_letters()).unwrap_or(usize::MAX);
            if count > 0 && is_searched(&counts.queue, filter.archived) {
                queues.push_back((Walk::new(operator, &counts.queue), Duplicates::default(), count));
            }
        }
        let total = queues.iter().map(|(.., count)| count).sum();
        let mut export = Self {
            operator: operator.clone(),
            filter: filter.clone(),
            queues,
            exported: 0,
            pending: None,
            done: 0,
            total,
        };
        export.next_page().await?;
        Ok(export)
    }

    /// Returns the next dead letter, or `None` at the end.
    ///
    /// # Errors
    /// When the store fails. The next call continues with the same dead letter.
    pub async fn next(&mut self) -> Result<Option<DeadLetterInfo>> {
        while self.filter.limit != Some(self.exported)
            && let Some((walk, duplicates, count)) = self.queues.front_mut()
        {
            if duplicates.needs_suspects() {
                Box::pin(duplicates.find_suspects(&self.operator, walk, *count)).await?;
            }
            if self.pending.is_none() {
                self.pending = walk.next_in_page().await?;
            }
            if let Some(visited) = &mut self.pending
                && self.operator.lists_payloads()
            {
                self.operator.load_payload(&mut visited.dead_letter).await?;
            }
            let Some(Visited { dead_letter, has_unique_id }) = self.pending.take() else {
                Box::pin(self.next_page()).await?;
                continue;
            };
            if walk.done < *count {
                self.operator.report_step(Task::Exporting, self.done + walk.done, self.total);
            }
            let content = || format!("{:?} {}", dead_letter.payload_hash(), dead_letter.message_id());
            if self.filter.matches(&dead_letter)
                && self.operator.matches_content(&dead_letter)
                && !(has_unique_id && duplicates.is_repeat(&dead_letter.id, &dead_letter.queue, &content()))
            {
                self.exported += 1;
                return Ok(Some(dead_letter));
            }
        }
        self.operator.report_step(Task::Exporting, self.total, self.total);
        Ok(None)
    }

    async fn next_page(&mut self) -> Result<()> {
        let query = Query::new(&self.filter);
        if let Some((walk, _, count)) = self.queues.front_mut()
            && !walk.next_page(|summary| query.may_match(summary)).await?
        {
            self.done += *count;
            self.queues.pop_front();
        }
        Ok(())
    }
}

//! Lists dead letters with their messages: the first few, any page, or all of them as a stream.

use std::collections::VecDeque;
use std::fmt;

use super::search::{Matches, Query, Reader};
use super::{DeadLetterInfo, Filter, Group, Operator, Result, Task};
use crate::message::delivery::Delivery;

/// A list ends with the message that takes it past this size.
const MAX_LIST_BYTES: usize = 64 << 20;

/// One page of the dead letters that match a filter.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DeadLetterPage {
    /// The dead letters on this page.
    pub dead_letters: Vec<DeadLetterInfo>,
    /// The number of matches on all pages.
    pub total: usize,
    /// The groups of the matches on all pages, largest first.
    pub groups: Vec<Group>,
}

/// A stream of dead letters, created by [`Operator::export`].
pub struct Export {
    operator: Operator,
    /// A reader for each queue, and the positions that it has yet to read.
    queues: VecDeque<(Reader, VecDeque<usize>)>,
    done: usize,
    total: usize,
}

impl fmt::Debug for Export {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Export").field("done", &self.done).field("total", &self.total).finish_non_exhaustive()
    }
}

impl Export {
    fn new(operator: Operator, all: Vec<Matches>) -> Self {
        let total = Matches::total(&all);
        let open =
            |Matches { view, positions, .. }| (Reader::new(&operator, &view, &positions), positions.into());
        let queues = all.into_iter().map(open).collect();
        Self { operator, queues, done: 0, total }
    }

    /// Returns the next dead letter, or `None` at the end.
    ///
    /// # Errors
    /// When the store fails. The next call continues with the same dead letter.
    pub async fn next(&mut self) -> Result<Option<DeadLetterInfo>> {
        while let Some((reader, positions)) = self.queues.front_mut() {
            let Some(&position) = positions.front() else {
                self.queues.pop_front();
                continue;
            };
            let dead_letter = reader.read(position).await?;
            positions.pop_front();
            self.done += 1;
            self.operator.report_step(Task::Exporting, self.done, self.total);
            if dead_letter.is_some() {
                return Ok(dead_letter);
            }
        }
        Ok(None)
    }
}

impl Operator {
    /// Returns the first dead letters that match `filter`, with their messages. It returns at most `limit` of them,
    /// and about 64 MiB.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn dead_letters(&self, filter: &Filter, limit: usize) -> Result<Vec<DeadLetterInfo>> {
        let filter = Filter { limit: Some(limit.min(filter.limit.unwrap_or(limit))), ..filter.clone() };
        self.read_list(self.find_matches(&Query::new(&filter)).await?).await
    }

    /// Works like [`dead_letters`](Self::dead_letters), but skips the first `offset` matches without reading them.
    /// Dead letters are sorted by queue, and then oldest first.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn dead_letter_page(
        &self,
        filter: &Filter,
        mut offset: usize,
        mut limit: usize,
    ) -> Result<DeadLetterPage> {
        let (mut all, groups) = self.find_grouped(&Query::new(filter)).await?;
        let total = Matches::total(&all);
        for Matches { positions, .. } in &mut all {
            offset -= positions.drain(..offset.min(positions.len())).len();
            positions.truncate(limit);
            limit -= positions.len();
        }
        Ok(DeadLetterPage { dead_letters: self.read_list(all).await?, total, groups })
    }

    /// Streams the dead letters that match `filter` now. Besides the index, only one batch of messages is in memory.
    ///
    /// ```
    /// # use einmal::operator::{Filter, Operator, OperatorError};
    /// # async fn example(operator: Operator) -> Result<(), OperatorError> {
    /// let mut export = operator.export(&Filter::default()).await?;
    /// while let Some(dead_letter) = export.next().await? {
    ///     println!("{}", dead_letter.id);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// When the store fails.
    pub async fn export(&self, filter: &Filter) -> Result<Export> {
        Ok(Export::new(self.clone(), self.find_matches(&Query::new(filter)).await?))
    }

    async fn read_list(&self, all: Vec<Matches>) -> Result<Vec<DeadLetterInfo>> {
        let mut export = Export::new(Self { reporter: None, ..self.clone() }, all);
        let (mut list, mut bytes) = (Vec::new(), 0);
        while bytes <= MAX_LIST_BYTES
            && let Some(dead_letter) = export.next().await?
        {
            bytes += dead_letter.delivery.as_ref().map_or(0, Delivery::size);
            list.push(dead_letter);
        }
        Ok(list)
    }
}

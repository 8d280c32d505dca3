//! Lists dead letters with their messages: the first few, any page, or all of them as a stream.

mod duplicates;
mod export;

pub use self::export::Export;
use super::search::{Matches, Query, Reader};
use super::{DeadLetterInfo, Filter, Group, Operator, Result};
use crate::error::StoreError;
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

/// Returns an operator for lists that show no payloads. The payloads of its dead letters are meaningless, because an
/// embedded store then reads only the start of each message.
#[must_use]
pub fn without_payloads(operator: &Operator) -> Operator {
    Operator { omits_payloads: true, ..operator.clone() }
}

impl Operator {
    /// Returns whether its lists and exports must read whole payloads.
    pub(super) fn lists_payloads(&self) -> bool {
        !self.omits_payloads || self.searches_payloads()
    }

    /// Returns the first dead letters that match `filter`, with their messages. It returns at most `limit` of them,
    /// and about 64 MiB.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn dead_letters(&self, filter: &Filter, limit: usize) -> Result<Vec<DeadLetterInfo>> {
        let filter = Filter { limit: Some(limit.min(filter.limit.unwrap_or(limit))), ..filter.clone() };
        Ok(self.read_list(self.find_matches(&Query::new(&filter)).await?).await?)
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

    /// Streams the dead letters that match `filter` in constant memory. Those that are added or removed meanwhile may
    /// or may not be included.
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
        Box::pin(Export::start(self, filter)).await
    }

    pub(super) async fn read_list(&self, all: Vec<Matches>) -> Result<Vec<DeadLetterInfo>, StoreError> {
        let mut list = Vec::new();
        let mut bytes = 0;
        for Matches { view, positions, .. } in all {
            let mut reader = Reader::new(self, &view, &positions).with_payloads(self.lists_payloads());
            for position in positions {
                let Some(dead_letter) = reader.read(position).await? else { continue };
                bytes += dead_letter.delivery.as_ref().map_or(0, Delivery::size);
                list.push(dead_letter);
                if bytes > MAX_LIST_BYTES {
                    return Ok(list);
                }
            }
        }
        Ok(list)
    }
}

//! Counts the held messages that an action releases, for its confirmation.
//!
//! A store's own count can stop at 100, and misses the jobs that no worker has reached, so the queue is read.

use std::collections::HashMap;

use super::blocked::BlockedScan;
use super::{MAX_PAGE_SIZE, StoredEntry, user_queue};
use crate::error::StoreError;
use crate::operator::redrive::in_flight::OpenPlans;
use crate::operator::{DeadLetterInfo, DeadLetterKind, Operator, Result, Selection};
use crate::store::queue::QueueName;

/// How much of a queue is read to find the followers.
const MAX_ENTRIES: usize = 10_000;
const MAX_BYTES: usize = 64 << 20;

/// A number of held messages.
#[derive(Clone, Copy, Default)]
pub(super) struct Followers {
    pub(super) count: u64,
    /// Whether the queue was too long to count all of them.
    pub(super) is_minimum: bool,
}

impl Followers {
    fn describe_release(self) -> String {
        let Self { count, is_minimum } = self;
        let at_least = if is_minimum { "At least " } else { "" };
        match count {
            0 if is_minimum => {
                "Any held messages will run now. The queue is too long to count them.".to_owned()
            }
            0 => "This releases no held messages.".to_owned(),
            1 => format!("{at_least}1 held message will run now, out of order. This can't be undone."),
            _ => format!("{at_least}{count} held messages will run now, out of order. This can't be undone."),
        }
    }
}

/// Says how many held messages run when an operator dead-letters or cancels an [entry](Operator::entry).
///
/// # Errors
/// See [`Operator::entry`].
pub async fn describe_release_by_entry(operator: &Operator, queue: &str, entry: &str) -> Result<String> {
    let queue = user_queue(queue)?;
    let stored = operator.find_entry(&queue, entry).await?.map(|inspected| inspected.stored);
    let heads = Vec::from_iter(stored.filter(|stored| stored.block.is_some() && !stored.is_placeholder()));
    let followers = operator.read_followers(&queue, &heads, drop).await?;
    Ok(followers.describe_release())
}

/// Says how many held messages run when an operator dead-letters a group, or else all retrying messages.
///
/// # Errors
/// When the store fails, or the queue's name is invalid.
pub async fn describe_release_by_group(
    operator: &Operator,
    queue: &str,
    group: Option<&str>,
) -> Result<String> {
    let queue = user_queue(queue)?;
    let mut heads = Vec::new();
    let mut scan = BlockedScan::for_query(operator, &queue, None);
    while let Some(mut page) = scan.next().await? {
        page.retain(|first| first.is_in_group(&queue, group));
        heads.append(&mut page);
    }
    let mut followers = operator.read_followers(&queue, &heads, drop).await?;
    followers.is_minimum |= !scan.is_complete();
    Ok(followers.describe_release())
}

/// Says how many held messages run when an operator archives `selection`.
///
/// # Errors
/// When the store fails.
pub async fn describe_release_by_archive(operator: &Operator, selection: &Selection) -> Result<String> {
    let mut total = Followers::default();
    for (queue, part) in &selection.parts {
        let followers = operator.followers_of_dead_letters(queue, part.numbers()).await?;
        total.count += followers.count;
        total.is_minimum |= followers.is_minimum;
    }
    Ok(total.describe_release())
}

impl Operator {
    async fn followers_of_dead_letters(
        &self,
        queue: &QueueName,
        mut numbers: Vec<u64>,
    ) -> Result<Followers, StoreError> {
        let mut placeholders = HashMap::new();
        let mut scan = BlockedScan::for_query(self, queue, None);
        while let Some(page) = scan.next().await? {
            for first in page {
                if let Some(key) = first.holder_key(queue) {
                    placeholders
                        .insert((key.scope().as_str().to_owned(), key.id().as_str().to_owned()), first);
                }
            }
        }
        let is_minimum = !scan.is_complete();
        if placeholders.is_empty() {
            return Ok(Followers { count: 0, is_minimum });
        }

        // A dead letter that a redrive is running is not archived.
        let in_flight = OpenPlans::read(self, queue).await?.in_flight(self).await?;
        let is_truncated = numbers.len() > MAX_ENTRIES;
        numbers.truncate(MAX_ENTRIES);
        let mut rows = self.rows_by_number(queue, numbers.clone()).with_payloads(false);
        let mut heads = Vec::new();
        for number in numbers {
            if placeholders.is_empty() {
                break;
            }
            let Some(row) = rows.seek(number).await? else { continue };
            let (dead_letter, _) = DeadLetterInfo::read(queue, &row, self.now());
            // A conflict has the same ID.
            let may_hold = dead_letter.kind == DeadLetterKind::Operation || dead_letter.key.is_none();
            if may_hold && !in_flight.contains(&number) {
                let key = (dead_letter.scope.clone(), dead_letter.message_id().to_owned());
                heads.extend(placeholders.remove(&key));
            }
        }
        let followers = self.read_followers(queue, &heads, drop).await?;
        let may_miss_holders = is_minimum || (is_truncated && !placeholders.is_empty());
        Ok(Followers { is_minimum: may_miss_holders || followers.is_minimum, ..followers })
    }

    /// Counts the entries behind `heads`, which are first entries of blocked keys, and passes those it reads to `visit`.
    pub(super) async fn read_followers(
        &self,
        queue: &QueueName,
        heads: &[StoredEntry],
        mut visit: impl FnMut(StoredEntry) + Send,
    ) -> Result<Followers, StoreError> {
        if heads.is_empty() {
            return Ok(Followers::default());
        }
        let head_numbers: HashMap<_, _> =
            heads.iter().map(|head| (head.order(), head.listed.number)).collect();
        let mut count = 0;
        let mut entries = 0;
        let mut bytes = 0;
        let mut cursor = None;
        while entries < MAX_ENTRIES && bytes < MAX_BYTES {
            let page = self.read_entries(queue, &mut cursor, MAX_PAGE_SIZE).await?;
            entries += page.len().max(1);
            for stored in page {
                bytes += stored.listed.body.len();
                let head_number = head_numbers.get(&stored.order());
                if stored.delay.is_zero() && head_number.is_some_and(|number| *number != stored.listed.number)
                {
                    count += 1;
                    visit(stored);
                }
            }
            if cursor.is_none() {
                return Ok(Followers { count, is_minimum: false });
            }
        }
        let by_store: u64 = heads.iter().filter_map(|head| head.block).map(|block| block.followers).sum();
        Ok(Followers { count: by_store.max(count), is_minimum: true })
    }
}

//! Counts the held messages that an action affects, for its confirmation.
//!
//! A store's own count can stop at 100, and misses the jobs that no worker has reached, so the queue is read.

use std::collections::{HashMap, HashSet};
use std::ops::AddAssign;

use super::blocked::BlockedScan;
use super::holders::holder_key;
use super::{MAX_PAGE_SIZE, StoredEntry, user_queue};
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::operator::index::message_hash;
use crate::operator::redrive::in_flight::OpenPlans;
use crate::operator::search::{Query, Reader};
use crate::operator::{DeadLetterInfo, Filter, Operator, Result, Selection};
use crate::store::queue::QueueName;
use crate::store::system_tables::is_internal;

/// How much of a queue is read to find the followers.
const MAX_ENTRIES: usize = 10_000;
const MAX_BYTES: usize = 64 << 20;

/// A number of held messages.
#[derive(Clone, Copy, Debug, Default)]
pub struct Followers {
    /// The number.
    pub count: u64,
    /// Whether the queue was too long to count all of them.
    pub is_minimum: bool,
}

impl AddAssign for Followers {
    fn add_assign(&mut self, other: Self) {
        self.count += other.count;
        self.is_minimum |= other.is_minimum;
    }
}

impl Followers {
    /// Begins a sentence, unless there are none.
    fn subject(self) -> Option<String> {
        let at_least = if self.is_minimum { "At least " } else { "" };
        match self.count {
            0 => {
                self.is_minimum.then(|| "Any held messages, which the queue is too long to count,".to_owned())
            }
            1 => Some(format!("{at_least}1 held message")),
            count => Some(format!("{at_least}{count} held messages")),
        }
    }
}

/// The held messages that an action releases.
#[derive(Default)]
struct Release {
    now: Followers,
    after_pause: Followers,
}

impl Release {
    /// Adds the `followers` of `heads`, which are first entries in `queue`.
    async fn add(
        &mut self,
        operator: &Operator,
        (queue, heads): (&QueueName, &[StoredEntry]),
        followers: Followers,
    ) -> Result<()> {
        // A relay ignores a pause.
        let is_paused = heads.iter().any(|head| !head.is_for_destination())
            && operator.pauses().await?.iter().any(|pause| pause.holds_queue(queue.as_str()));
        *(if is_paused { &mut self.after_pause } else { &mut self.now }) += followers;
        Ok(())
    }

    fn describe(&self) -> String {
        let parts = [(self.now, "now"), (self.after_pause, "when the paused scope is resumed")];
        let sentence = |(followers, when): (Followers, &str)| {
            Some(format!("{} will run {when}, out of order. ", followers.subject()?))
        };
        match parts.into_iter().filter_map(sentence).collect::<String>() {
            sentences if sentences.is_empty() => "This releases no held messages.".to_owned(),
            sentences => sentences + "This can't be undone.",
        }
    }
}

/// Says what happens to the later messages of its key when an operator dead-letters or cancels an
/// [entry](Operator::entry).
///
/// # Errors
/// See [`Operator::entry`].
pub async fn describe_release_by_entry(operator: &Operator, queue: &str, entry: &str) -> Result<String> {
    let queue = user_queue(queue)?;
    let inspected = operator.find_entry(&queue, entry).await?;
    if let Some(holder) = inspected.as_ref().and_then(|inspected| inspected.entry.held_by.as_ref()) {
        return Ok(format!(
            "This leaves a gap in its key: when {holder:?} no longer holds the key, any later messages run without this \
             one."
        ));
    }
    let stored = inspected.map(|inspected| inspected.stored);
    let heads = Vec::from_iter(stored.filter(|stored| stored.block.is_some() && !stored.is_placeholder()));
    let followers = operator.read_followers(&queue, &heads, drop).await?;
    let mut release = Release::default();
    release.add(operator, (&queue, &heads), followers).await?;
    Ok(release.describe())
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
    let mut release = Release::default();
    release.add(operator, (&queue, &heads), followers).await?;
    Ok(release.describe())
}

/// Says how many held messages run when an operator archives `selection`.
///
/// # Errors
/// When the store fails.
pub async fn describe_release_by_archive(operator: &Operator, selection: &Selection) -> Result<String> {
    let mut release = Release::default();
    for (queue, part) in &selection.parts {
        let (heads, followers) = operator.followers_of_dead_letters(queue, part.numbers(), drop).await?;
        release.add(operator, (queue, &heads), followers).await?;
    }
    Ok(release.describe())
}

/// Says how many messages the dead letters of `selection` hold, if they hold any.
///
/// # Errors
/// When the store fails.
pub async fn describe_held_by_redrive(operator: &Operator, selection: &Selection) -> Result<Option<String>> {
    let mut total = Followers::default();
    for (queue, part) in &selection.parts {
        total += operator.followers_of_dead_letters(queue, part.numbers(), drop).await?.1;
    }
    Ok(total.subject().map(|subject| {
        format!(
            "{subject} will run too, each when the dead letter that holds its key has succeeded. The redrive's counts \
             leave them out, even if they fail."
        )
    }))
}

/// Counts the messages that the dead letters which match `filter` hold, by the [ID](crate::operator::Group::id) of their
/// group.
///
/// # Errors
/// When the store fails.
pub async fn count_held_by_group(operator: &Operator, filter: &Filter) -> Result<HashMap<String, Followers>> {
    let mut groups = HashMap::<_, Followers>::new();
    let mut by_queue = HashMap::new();
    for counts in operator.store.all_counts().await? {
        if !filter.archived && counts.waiting > 0 && counts.dead_letters() > 0 && !is_internal(&counts.queue)
        {
            let placeholders = Placeholders::read(operator, &counts.queue).await?;
            by_queue.extend((!placeholders.by_key.is_empty()).then_some((counts.queue, placeholders)));
        }
    }
    if by_queue.is_empty() {
        return Ok(groups);
    }
    let mut filter = filter.clone();
    // The IDs spare a search from reading the other dead letters again, but would change what a limit selects.
    if filter.limit.is_none() && filter.ids.is_empty() {
        let keys = by_queue.values().flat_map(|placeholders| placeholders.by_key.keys());
        filter.ids = keys.map(|key| key.id().as_str().to_owned()).collect();
    }
    for matches in operator.find_matches(&Query::new(&filter)).await? {
        let queue = &matches.view.queue;
        let Some(mut placeholders) = by_queue.remove(queue) else { continue };
        let hashes: HashSet<_> =
            placeholders.by_key.keys().map(|key| message_hash(key.id().as_str())).collect();
        let candidates = matches.summaries().filter(|(_, summary)| hashes.contains(&summary.row.message));
        let positions: Vec<_> = candidates.map(|(position, _)| position).collect();
        let mut reader = Reader::new(operator, &matches.view, &positions).with_payloads(false);
        let mut heads = Vec::new();
        let mut group_of_order = HashMap::new();
        for position in positions {
            let Some(dead_letter) = reader.read(position).await? else { continue };
            let Some(head) = placeholders.take(&dead_letter) else { continue };
            group_of_order.insert(head.order(), dead_letter.group());
            heads.push(head);
        }
        let count = |follower: StoredEntry| {
            if let Some(group) = group_of_order.get(&follower.order()) {
                groups.entry(group.clone()).or_default().count += 1;
            }
        };
        let is_minimum =
            operator.read_followers(queue, &heads, count).await?.is_minimum || placeholders.is_partial;
        for group in group_of_order.into_values() {
            groups.entry(group).or_default().is_minimum |= is_minimum;
        }
    }
    Ok(groups)
}

/// The placeholders of a queue, by the keys of their dead letters.
struct Placeholders {
    by_key: HashMap<DedupKey, StoredEntry>,
    /// Whether the queue has too many blocked keys to read all of them.
    is_partial: bool,
}

impl Placeholders {
    async fn read(operator: &Operator, queue: &QueueName) -> Result<Self, StoreError> {
        let mut by_key = HashMap::new();
        let mut scan = BlockedScan::for_query(operator, queue, None);
        while let Some(page) = scan.next().await? {
            by_key.extend(page.into_iter().filter_map(|first| Some((first.holder_key(queue)?, first))));
        }
        Ok(Self { by_key, is_partial: !scan.is_complete() })
    }

    fn take(&mut self, dead_letter: &DeadLetterInfo) -> Option<StoredEntry> {
        self.by_key.remove(&holder_key(dead_letter)?)
    }
}

impl Operator {
    /// Returns the placeholders of the dead letters with these `numbers`, and
    /// [reads the entries behind them](Self::read_followers).
    pub(super) async fn followers_of_dead_letters(
        &self,
        queue: &QueueName,
        mut numbers: Vec<u64>,
        visit: impl FnMut(StoredEntry) + Send,
    ) -> Result<(Vec<StoredEntry>, Followers), StoreError> {
        let mut placeholders = Placeholders::read(self, queue).await?;
        let mut heads = Vec::new();
        if placeholders.by_key.is_empty() {
            return Ok((heads, Followers { count: 0, is_minimum: placeholders.is_partial }));
        }

        // No action changes a dead letter that a redrive is running.
        let in_flight = OpenPlans::read(self, queue).await?.in_flight(self).await?;
        let is_truncated = numbers.len() > MAX_ENTRIES;
        numbers.truncate(MAX_ENTRIES);
        numbers.retain(|number| !in_flight.contains(number));
        let mut rows = self.rows_by_number(queue, numbers.clone()).with_payloads(false);
        for number in numbers {
            if placeholders.by_key.is_empty() {
                break;
            }
            let Some(row) = rows.seek(number).await? else { continue };
            heads.extend(placeholders.take(&DeadLetterInfo::read(queue, &row, self.now()).0));
        }
        let mut followers = self.read_followers(queue, &heads, visit).await?;
        followers.is_minimum |= placeholders.is_partial || is_truncated && !placeholders.by_key.is_empty();
        Ok((heads, followers))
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

//! Decides from an endpoint's recent failures whether its handler needs a person. A failure is forgotten once its
//! request has succeeded.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::health::IssueText;
use crate::message::id::{DedupKey, Scope};

const MAX_FAILURES: usize = 128;
/// Senders wait for hours between their retries, and the failures of one event must still add up.
const MAX_AGE: Duration = Duration::from_secs(6 * 3600);
/// This many failures in a row, or of one request, are an issue.
const STREAK: usize = 3;
/// So are this many within [`PERIOD`], if at least one run in [`SHARE`] fails.
const BURST: usize = 5;
const SHARE: u64 = 20;
const PERIOD: Duration = Duration::from_secs(60);
/// How long the issue lasts after such a failure if a run has succeeded since, and if none has.
const LASTS_AFTER_SUCCESS: Duration = Duration::from_secs(30);
const LASTS_WHILE_IDLE: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) key: DedupKey,
    pub(super) error: String,
    pub(super) group: String,
    pub(super) at: Duration,
    /// The number of the endpoint's successful runs so far.
    pub(super) successes: u64,
}

#[derive(Debug)]
struct Incident {
    /// The time of its first failure.
    since: Duration,
    count: u64,
    /// The `at` and `successes` of the last failure that was an issue.
    renewed: (Duration, u64),
}

#[derive(Debug, Default)]
pub(super) struct Failures {
    /// The oldest comes first.
    recent: VecDeque<Failure>,
    incident: Option<Incident>,
    pub(super) total: u64,
}

impl Failures {
    pub(super) fn is_empty(&self) -> bool {
        self.recent.is_empty()
    }

    pub(super) fn add(&mut self, new: Failure) {
        self.total += 1;
        self.incident.iter_mut().for_each(|incident| incident.count += 1);
        if let Some(since) = self.start_of_issue(&new) {
            let count = self.recent.iter().filter(|old| old.at >= since).count() as u64 + 1;
            let renewed = (new.at, new.successes);
            self.incident.get_or_insert(Incident { since, count, renewed }).renewed = renewed;
        }
        if self.recent.len() >= MAX_FAILURES {
            self.recent.pop_front();
        }
        self.recent.push_back(new);
    }

    /// If `new` and earlier failures are an issue together, returns the time of the first.
    fn start_of_issue(&self, new: &Failure) -> Option<Duration> {
        let first_of = |min: usize, belongs: &dyn Fn(&Failure) -> bool| {
            let mut earlier = self.recent.iter().filter(|old| belongs(old));
            let count = earlier.clone().count() + 1;
            (count >= min).then_some((earlier.next()?, count as u64))
        };
        let burst = first_of(BURST, &|old| old.at + PERIOD >= new.at)
            .filter(|(first, count)| count * SHARE >= count + new.successes.saturating_sub(first.successes));
        let (first, _) = burst
            .or_else(|| first_of(STREAK, &|old| old.successes == new.successes))
            .or_else(|| first_of(STREAK, &|old| old.key == new.key))?;
        Some(first.at)
    }

    /// Forgets the failures of `key`, and returns whether it had any.
    pub(super) fn resolve(&mut self, key: &DedupKey) -> bool {
        let before = self.recent.len();
        self.recent.retain(|failure| failure.key != *key);
        self.recent.len() < before
    }

    pub(super) fn expire(&mut self, now: Duration, successes: u64) {
        self.recent.retain(|failure| now < failure.at + MAX_AGE);
        self.incident.take_if(|Incident { since, renewed: (at, then), .. }| {
            let lasts = if successes > *then { LASTS_AFTER_SUCCESS } else { LASTS_WHILE_IDLE };
            now >= *at + lasts || self.recent.back().is_none_or(|last| last.at < *since)
        });
    }

    pub(super) fn reason(&self, scope: &Scope) -> Option<IssueText> {
        let Incident { since, count, .. } = self.incident.as_ref()?;
        // The size of each group, and the index and the error of its latest failure.
        let mut groups = BTreeMap::<&str, (usize, usize, &str)>::new();
        for (index, failure) in self.recent.iter().filter(|failure| failure.at >= *since).enumerate() {
            let group = groups.entry(&failure.group).or_default();
            *group = (group.0 + 1, index, &failure.error);
        }
        let (.., error) = groups.into_values().max()?;
        let reason = IssueText::from(format!("handlers of the scope \"{scope}\" have failed {count} times"));
        Some(reason.then_detail(format_args!(". The most common error is: {error}")))
    }
}

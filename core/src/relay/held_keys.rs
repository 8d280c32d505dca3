//! Watches the keys that a destination's dead letters [hold](crate::operator::queues::outbox_holds): reports them,
//! releases them, and leaves their wait out of the ages by which a relay judges its messages.
//!
//! Relays poll for this, so a key is released whichever program or version removes its dead letter.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;

use super::{LeaseUpdate, RelayContext, Target, holding};
use crate::error::StoreError;
use crate::flow::outcome::retries::placeholder::CHECK_INTERVAL;
use crate::health::QueueIssueKind;
use crate::operator::Operator;
use crate::operator::queues::holders::{HolderLog, holder_advice};
use crate::operator::queues::outbox_holds::{BlockedKeys, HolderIds};
use crate::process_state::server::{PerServer, ServerId};
use crate::store::queue::Counts;

/// The pause after a check is this many times as long as the check, so that a long queue does not burden the store.
const PAUSE_FACTOR: u32 = 20;
const MAX_INTERVAL: Duration = Duration::from_secs(600);

/// What a relay knows about the held keys of one destination.
#[derive(Default)]
pub(super) struct HeldKeys(Mutex<State>);

#[derive(Default)]
struct State {
    is_checked: bool,
    /// The order hashes of the held keys, and of the released ones with the time of their release.
    keys: HashMap<u64, Option<Duration>>,
    /// The highest age among the first messages of the other blocked keys.
    oldest_blocked: Duration,
    /// The highest age among the messages that the dispatcher is about to deliver.
    oldest_read: Duration,
}

impl State {
    fn age(&self, order: u64, age: Duration, now: Duration) -> Duration {
        self.keys
            .get(&order)
            .map_or(age, |released_at| age.min(now.saturating_sub(released_at.unwrap_or(now))))
    }
}

impl HeldKeys {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the age of a message, which starts again when its key is released.
    pub(super) fn age(&self, order: u64, stored_age: Duration, now: Duration) -> Duration {
        self.lock().age(order, stored_age, now)
    }

    /// Returns the age of the oldest message that no dead letter holds back, or zero before the first check.
    pub(super) fn oldest(&self, counts: &Counts) -> Duration {
        let state = self.lock();
        let oldest = counts.oldest.filter(|_| state.is_checked).unwrap_or_default();
        if state.keys.is_empty() { oldest } else { oldest.min(state.oldest_blocked.max(state.oldest_read)) }
    }

    pub(super) fn record_oldest_read(&self, age: Duration) {
        self.lock().oldest_read = age;
    }

    fn record_blocked(&self, blocked: &BlockedKeys, counts: &Counts, now: Duration) {
        let mut state = self.lock();
        // A release makes no difference any more once all messages are younger than it.
        state.keys.retain(|_, released_at| {
            let since_release = now.saturating_sub(*released_at.get_or_insert(now));
            counts.oldest.is_some_and(|oldest| oldest > since_release)
        });
        state.keys.extend(blocked.placeholders.iter().map(|placeholder| (placeholder.location.order, None)));
        let ages = blocked.others.iter().map(|(order, age)| state.age(*order, *age, now));
        state.oldest_blocked = ages.max().unwrap_or_default();
        state.is_checked = true;
    }
}

struct Watcher<'a> {
    context: &'a RelayContext,
    target: &'a Target,
    operator: Operator,
    holder_ids: PerServer<HolderIds>,
    log: HolderLog,
}

/// Checks the held keys after lease renewals, which provide the queue's statistics.
pub(super) async fn watch(
    context: &RelayContext,
    target: &Target,
    mut updates: watch::Receiver<LeaseUpdate>,
) {
    let clock = &*context.clock;
    let issue = context.health.queue_issue(QueueIssueKind::HeldKeys, &target.queue);
    let _clear = scopeguard::guard((), |()| issue.clear());
    let operator = Operator::from_parts(context.store.clone(), context.clock.clone());
    let mut watcher =
        Watcher { context, target, operator, holder_ids: PerServer::default(), log: HolderLog::default() };
    let mut check_at = Duration::ZERO;
    while updates.changed().await.is_ok() {
        let counts = updates.borrow_and_update().as_ref().map(|renewal| renewal.assignment.counts.clone());
        let Some(counts) = counts else { continue };
        let started_at = clock.monotonic();
        // A placeholder ages, so a relay that is idle or keeps up makes no store call for this.
        if counts.oldest < Some(CHECK_INTERVAL) {
            target.held_keys.record_blocked(&BlockedKeys::default(), &counts, started_at);
            issue.clear();
            continue;
        }
        if started_at < check_at {
            continue;
        }
        let server = context.local.server();
        let Some(result) = context.local.while_on(server, watcher.check(&counts, server)).await else {
            continue;
        };
        let destination = target.queue.as_str();
        let advice = || holder_advice(target.policy.dead_letter_holds_key);
        match &result {
            Ok(0) => issue.clear(),
            Ok(1) => {
                issue.degrade_quietly(format!("1 dead letter of {destination:?} holds its key; {}", advice()))
            }
            Ok(count) => issue.degrade_quietly(format!(
                "{count} dead letters of {destination:?} hold their keys; {}",
                advice()
            )),
            Err(error) => {
                // A check that keeps failing must not hide a stall.
                target.held_keys.lock().is_checked = true;
                tracing::debug!(destination, %error, "the held keys can't be checked");
            }
        }
        let now = clock.monotonic();
        // Only a relay with another policy can hold keys that this one does not expect.
        let pause = match matches!(result, Ok(0)) && !holding::is_enabled(context, target) {
            true => MAX_INTERVAL,
            false => (now.saturating_sub(started_at) * PAUSE_FACTOR).clamp(CHECK_INTERVAL, MAX_INTERVAL),
        };
        check_at = now + pause;
    }
}

impl Watcher<'_> {
    /// Returns the number of keys that remain held.
    async fn check(&mut self, counts: &Counts, server: Option<ServerId>) -> Result<usize, StoreError> {
        let Self { context, target, operator, holder_ids, log } = self;
        let holder_ids = holder_ids.on(server);
        let blocked = operator.read_blocked_keys(&target.queue).await?;
        // This comes first, because the dispatcher reads the later messages as soon as their key is released.
        target.held_keys.record_blocked(&blocked, counts, context.clock.monotonic());
        let held = operator.release_resolved_keys(&target.queue, blocked.placeholders, holder_ids).await?;
        if held > 0 {
            let retries = operator.sample_retries(std::slice::from_ref(counts), &target.queue).await?;
            log.update(&retries, /* has_hook */ false, context.clock.monotonic());
        }
        Ok(held)
    }
}

//! Decides which messages of a rebuild a previous consumer has handled, so that their sends and jobs are suppressed.
//!
//! The recorded position decides, except where the previous scope's record knows better. A message that still waits
//! for a durable retry was settled without sending anything. A message after the position may have completed, because
//! its offset was not committed or it is a duplicate.
//!
//! Invariant: A rebuild sends only for messages that the previous consumer has not handled.
//! Tested by `rebuild_runs_every_message_and_sends_only_what_the_old_consumer_did_not`.

mod settings;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::claim::Phase;
use crate::clock::Timestamp;
use crate::error::{InvalidSetting, StoreError, StoreErrorKind};
use crate::flow::claim::Subject;
use crate::flow::{Flow, LoadedMessage};
use crate::message::delivery::{Delivery, Position};
use crate::message::id::{DedupKey, Scope};
use crate::mode::Mode;

pub use settings::{Log, LogBounds, LogProgress, Rebuild};

/// How far a producer's clock may be ahead.
const CLOCK_SKEW: Duration = Duration::from_secs(60);
/// The maximum number of concurrent reads for one batch.
const CONCURRENCY: usize = 16;

/// The first offset that was not settled, by topic and partition.
pub(crate) type Offsets = BTreeMap<String, BTreeMap<i32, i64>>;

/// Where `scope` took over from `previous`. This is a stored format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Cutover {
    pub(crate) scope: Scope,
    pub(crate) previous: Scope,
    pub(crate) offsets: Offsets,
    pub(crate) at: Timestamp,
}

impl Cutover {
    fn covers(&self, position: &Position, sent_at: Option<Timestamp>, now: Timestamp) -> bool {
        let end = || self.offsets.get(&**position.source())?.get(&position.partition()?);
        // A recreated topic uses the same offsets for new messages.
        let is_newer = sent_at.is_some_and(|at| at > self.at.after(CLOCK_SKEW) && at < now.after(CLOCK_SKEW));
        !is_newer && position.offset().zip(end()).is_some_and(|(offset, end)| offset < *end)
    }
}

/// A scope that this worker replaces, directly or through earlier rebuilds.
#[derive(Debug)]
pub(crate) struct Predecessor {
    pub(crate) cutover: Cutover,
    /// Whether messages wait in its queue. If not, the messages before the position need no read.
    pub(crate) has_waiting: bool,
    /// Whether it may still have outcomes. If not, the messages after the position need no read.
    pub(crate) has_outcomes: bool,
}

#[derive(Debug)]
pub(crate) struct Rebuilding {
    pub(crate) settings: Rebuild,
    pub(crate) previous: Scope,
    /// The worker sets this before it takes its first message.
    pub(crate) predecessors: OnceLock<Vec<Predecessor>>,
}

impl Rebuilding {
    pub(crate) fn new(
        settings: Rebuild,
        scope: &Scope,
        log: Option<&dyn Log>,
    ) -> Result<Arc<Self>, InvalidSetting> {
        Ok(Arc::new(Self { previous: settings.check(scope, log)?, settings, predecessors: OnceLock::new() }))
    }

    /// Returns for each subject whether a predecessor has handled it.
    pub(in crate::flow) async fn find_handled(
        &self,
        flow: &Flow,
        mode: Mode,
        subjects: &[Subject<'_>],
    ) -> Result<Vec<bool>, StoreError> {
        let mut handled = Vec::with_capacity(subjects.len());
        for chunk in subjects.chunks(CONCURRENCY) {
            let reads: Vec<_> =
                chunk.iter().map(|subject| self.was_handled(flow, mode, subject.message())).collect();
            for result in join_all(reads).await {
                handled.push(result?);
            }
        }
        Ok(handled)
    }

    async fn was_handled(
        &self,
        flow: &Flow,
        mode: Mode,
        message: Option<LoadedMessage<'_>>,
    ) -> Result<bool, StoreError> {
        let Some(message) = message else { return Ok(false) };
        self.has_handled(flow, mode, message.delivery, message.dedup_key()).await
    }

    /// Returns whether a predecessor has handled `delivery`, whose key in this scope is `key`.
    pub(in crate::flow) async fn has_handled(
        &self,
        flow: &Flow,
        mode: Mode,
        delivery: &Delivery,
        key: Option<&DedupKey>,
    ) -> Result<bool, StoreError> {
        let Some(predecessors) = self.predecessors.get() else { return Ok(false) };
        let position = log_position(flow, delivery);
        let sent_at = delivery.sent_at();
        for Predecessor { cutover, has_waiting, has_outcomes } in predecessors {
            let is_covered =
                position.as_ref().is_some_and(|at| cutover.covers(at, sent_at, flow.clock.wall()));
            let needs_record = mode.is_enforced() && if is_covered { *has_waiting } else { *has_outcomes };
            let record = match key.filter(|_| needs_record) {
                Some(key) => {
                    flow.client.get(&DedupKey::new(cutover.previous.clone(), key.id().clone())).await
                }
                None => Ok(None),
            };
            let was_handled = match record {
                Ok(Some(record)) if matches!(record.phase, Phase::Completed(_)) => true,
                Ok(Some(record)) if record.is_accepted() => false,
                Err(error) if error.kind() != StoreErrorKind::Undecodable => return Err(error),
                _ => is_covered,
            };
            if was_handled {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Returns the position of `delivery`, if its source is a log.
pub(in crate::flow) fn log_position(flow: &Flow, delivery: &Delivery) -> Option<Position> {
    match delivery.position().offset() {
        Some(_) => Some(delivery.position().clone()),
        None => flow.log.as_ref()?.position_of(delivery),
    }
}

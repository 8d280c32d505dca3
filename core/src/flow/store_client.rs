//! The flow's calls to the store. Each call has a timeout, and its errors are counted in the metrics.

use std::sync::Arc;
use std::time::Duration;

use super::disposition::Unsettled;
use crate::activity::{Activity, STALL_AFTER, Wait, Waiting};
use crate::claim::{ClaimAnswer, ClaimRequest, Record, Refusal, SettleAnswer, SettleRequest};
use crate::clock::{Clock, timeout};
use crate::error::{StoreError, timeout_error};
use crate::logs::repeats::Repeats;
use crate::message::id::DedupKey;
use crate::names;
use crate::process_state::TrackedStore;
use crate::store::missing_response;
use crate::store::queue::QueueChanges;
use crate::store::timed::TimedStore;

pub(super) type Responses<T> = Vec<Result<T, StoreError>>;

#[derive(Clone, Debug)]
pub(crate) struct StoreClient {
    pub(crate) store: Arc<TrackedStore>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) activity: Arc<Activity>,
    pub(crate) repeats: Arc<Repeats>,
    /// The length of a lease, from which the timeouts are derived.
    pub(crate) lease: Duration,
    /// The `scope` label of the metrics. A claim's own scope is not used, because there can be one for each HTTP
    /// caller.
    pub(crate) scope_label: Arc<str>,
}

impl StoreClient {
    /// Returns the usual timeout of a call, which is a third of the lease. After a longer call, too little of the
    /// lease would be left.
    pub(crate) fn call_timeout(&self) -> Duration {
        self.lease / 3
    }

    pub(crate) fn timed(&self) -> TimedStore {
        TimedStore::new(self.store.inner(), Arc::clone(&self.clock), self.call_timeout())
    }

    pub(super) async fn claim(
        &self,
        requests: Vec<ClaimRequest>,
        is_paused: impl Fn() -> bool,
        limit: Duration,
    ) -> Responses<ClaimAnswer> {
        let count = requests.len();
        self.call_many(
            self.store.claim_through(requests, is_paused, |requests| self.store.claim_many(requests)),
            count,
            limit,
        )
        .await
    }

    /// Awaits the `count` responses of `call` for at most `limit`.
    pub(super) async fn call_many<T>(
        &self,
        call: impl Future<Output = Responses<T>>,
        count: usize,
        limit: Duration,
    ) -> Responses<T> {
        let _waiting = self.track_wait(limit);
        self.pad_responses(timeout(&*self.clock, limit, call).await, count, limit)
    }

    pub(super) async fn write(
        &self,
        requests: Vec<SettleRequest>,
        limit: Duration,
    ) -> Responses<SettleAnswer> {
        let count = requests.len();
        let _waiting = self.track_wait(limit);
        self.pad_responses(timeout(&*self.clock, limit, self.store.settle_many(requests)).await, count, limit)
    }

    /// Like [`write`](Self::write), with the queue changes of each request. `queue_changes` is empty if no request has
    /// any.
    pub(super) async fn write_with(
        &self,
        requests: Vec<SettleRequest>,
        queue_changes: Vec<Option<QueueChanges>>,
        limit: Duration,
    ) -> Responses<SettleAnswer> {
        if queue_changes.is_empty() {
            return self.write(requests, limit).await;
        }
        let count = requests.len();
        let _waiting = self.track_wait(limit);
        let Some(queue) = self.store.queue() else { return vec![Err(crate::store::no_queue_error()); count] };
        let responses = timeout(
            &*self.clock,
            limit,
            queue.settle_with(
                requests.into_iter().zip(queue_changes.into_iter().map(Option::unwrap_or_default)).collect(),
            ),
        )
        .await;
        self.pad_responses(responses, count, limit)
    }

    pub(crate) async fn get(&self, key: &DedupKey) -> Result<Option<Record>, StoreError> {
        self.call(self.store.get(key), self.call_timeout()).await
    }

    /// Awaits `call` for at most `limit`, and counts its error.
    pub(crate) async fn call<T>(
        &self,
        call: impl Future<Output = Result<T, StoreError>>,
        limit: Duration,
    ) -> Result<T, StoreError> {
        let _waiting = self.track_wait(limit);
        let response = timeout(&*self.clock, limit, call).await;
        response.unwrap_or_else(|| Err(timeout_error(limit))).inspect_err(|error| self.count_error(error))
    }

    /// Registers a call for stall detection. That is unnecessary if its timeout is shorter than [`STALL_AFTER`],
    /// because the call then fails first.
    fn track_wait(&self, limit: Duration) -> Option<Waiting<'_>> {
        (limit >= STALL_AFTER).then(|| self.activity.waiting(Wait::Store))
    }

    /// Returns exactly `count` responses, with an error in place of each missing one. `responses` is `None` after a
    /// timeout.
    fn pad_responses<T>(
        &self,
        responses: Option<Responses<T>>,
        count: usize,
        limit: Duration,
    ) -> Responses<T> {
        let in_time = responses.is_some();
        let mut responses = responses.unwrap_or_default();
        responses.resize_with(count, || Err(if in_time { missing_response() } else { timeout_error(limit) }));
        if let Some(error) = responses.iter().find_map(|response| response.as_ref().err()) {
            self.count_error(error);
        }
        responses
    }

    pub(super) fn count_error(&self, error: &StoreError) {
        let kind = format!("{:?}", error.kind());
        metrics::counter!(names::STORE_ERRORS, "scope" => self.scope_label.clone(), "kind" => kind)
            .increment(1);
    }

    /// Counts `refusal` in the metrics, and returns it as an error.
    pub(crate) fn count_refusal(&self, refusal: Refusal) -> Unsettled {
        metrics::counter!(names::REFUSED, "scope" => self.scope_label.clone(), "refusal" => refusal.to_string()).increment(1);
        Unsettled::Refused(refusal)
    }
}

//! One attempt at a request: claim the key, run the handler, store the response.
//!
//! The handler runs inside `Idempotent::run_claimed_with_steps`. A response that must not be stored is reported to
//! that method as an error, which releases the claim. Retries are left to the client, so the layer has no attempt
//! limit, backoff or dead letters.
//!
//! By default the handler runs on its own task, because a server drops the request future when the client
//! disconnects, possibly in the middle of an effect. The task is spawned before the handler starts. If the handler
//! were moved to a task only on disconnect, its task-locals would vanish halfway through, which tests would rarely
//! show.
//!
//! The handler permit (`max_running`) is acquired after the claim, so that stored responses are replayed even when
//! all permits are in use.
//!
//! Invariant: An HTTP client that disconnects does not cancel its handler.
//! Tested by `http2_stream_reset_does_not_cancel_the_handler`.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use einmal::__private::{log_repeated, record_interrupted_calls};
use einmal::claim::Claim;
use einmal::{Answer, DedupKey, Fingerprint, Mode, RunError, Steps, StoreError, StoreErrorKind};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::{Request, Response, request};
use tokio::task::JoinHandle;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tower_service::Service;
use tracing::Instrument;

use crate::body::Body;
use crate::failures::FailureCause;
use crate::fingerprint::has_missed_conflict;
use crate::operation::Operation;
use crate::options::{Execution, OnAbandon, OnStoreError};
use crate::problem::{self, Problem};
use crate::recording::RecordedResponse;
use crate::replay;
use crate::request::run_unclaimed;
use crate::route::Route;
use crate::steps::report_fault;
use crate::writes::{NotStored, Responded};

/// The inner service and the request for it. Callers box this, because it moves between several futures.
pub(crate) struct Call<S, B> {
    pub(crate) inner: S,
    pub(crate) parts: request::Parts,
    /// The fully read request body.
    pub(crate) body: Body<B>,
}

/// The result of one attempt.
pub(crate) enum AttemptResult<S, B, R, E> {
    Responded(Result<Response<Body<R>>, E>),
    Refused(Problem),
    /// Another request holds the claim. The handler was not called. The duration says when to try again.
    InProgress(Box<Call<S, B>>, Duration),
    /// The transaction conflicted with another one and was rolled back. The call can be made again.
    TxConflict(Box<Call<S, B>>),
}

/// Runs one attempt. A client disconnect cannot cancel it, unless the execution mode is inline.
pub(crate) async fn run_attempt<S, B, R>(
    route: &Arc<Route>,
    key: &DedupKey,
    fingerprint: Fingerprint,
    call: Box<Call<S, B>>,
) -> AttemptResult<S, B, R, S::Error>
where
    S: Service<Request<Body<B>>, Response = Response<R>> + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    R: http_body::Body<Data = Bytes> + Send + 'static,
{
    // This wait is still part of the connection's future, so a disconnect here frees the request.
    let claim_permit = ClaimPermit::acquire(route).await;
    let tasks = &route.config.tasks;
    let task_token = match route.config.mode.get() {
        Mode::Enforce => tasks.enter(),
        Mode::Observe | Mode::Off => Some(tasks.enter_even_if_draining()),
    };
    let Some(task_token) = task_token else {
        return AttemptResult::Refused(problem::draining());
    };
    let result_or_is_panic =
        match start(Arc::clone(route), key.clone(), fingerprint, call, (claim_permit, task_token)) {
            Started::Detached(task) => task.await.map_err(|error| error.is_panic()),
            Started::Inline(attempt) => AssertUnwindSafe(attempt).catch_unwind().await.map_err(|_| true),
        };
    match result_or_is_panic {
        Ok(result) => result,
        Err(true) => {
            // Only the panic of a handler without a claim reaches this point. With a claim, `attempt` catches the
            // panic so that the 500 can be stored.
            tracing::error!(%key, "the handler panicked");
            AttemptResult::Refused(problem::panicked())
        }
        // The task was cancelled, which means that the runtime is shutting down.
        Err(false) => AttemptResult::Refused(problem::draining()),
    }
}

/// A permit for one claim in flight to the store.
///
/// Claims are limited because each one holds its request in memory, even after the client has disconnected, and a
/// store can hang for a long time.
struct ClaimPermit(Arc<Route>);

impl ClaimPermit {
    async fn acquire(route: &Arc<Route>) -> Self {
        if let Ok(permit) = route.claim_permits.acquire().await {
            permit.forget();
        }
        Self(Arc::clone(route))
    }
}

impl Drop for ClaimPermit {
    fn drop(&mut self) {
        self.0.claim_permits.add_permits(1);
    }
}

enum Started<T> {
    Detached(JoinHandle<T>),
    Inline(BoxFuture<'static, T>),
}

/// Starts the attempt. This function is not `async`, because its future would hold a second copy of the call.
fn start<S, B, R>(
    route: Arc<Route>,
    key: DedupKey,
    fingerprint: Fingerprint,
    call: Box<Call<S, B>>,
    (claim_permit, task_token): (ClaimPermit, TaskTrackerToken),
) -> Started<AttemptResult<S, B, R, S::Error>>
where
    S: Service<Request<Body<B>>, Response = Response<R>> + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    R: http_body::Body<Data = Bytes> + Send + 'static,
{
    let is_detached = route.config.execution == Execution::Detached;
    let attempt = async move {
        // Boxed because the future is large, and would otherwise be copied whenever the enclosing future moves.
        let result = Box::pin(attempt(&route, &key, fingerprint, call, claim_permit)).await;
        drop(task_token);
        result
    };
    if is_detached {
        // The key is also claimed on the spawned task. If a disconnect could cancel the call to the store, the key
        // might end up claimed with no handler running.
        Started::Detached(tokio::spawn(attempt.instrument(tracing::Span::current())))
    } else {
        Started::Inline(Box::pin(attempt))
    }
}

/// The reason why a claim is released without a stored response.
enum ReleaseReason {
    /// A step could not be run or replayed.
    StepFault(StoreError),
    /// The response policy does not select the response, or the inner service failed.
    NotStored,
    /// An earlier attempt with this key had a different request.
    Conflict,
    /// `max_running` handlers are already running.
    Busy,
    /// The handler's transaction can't be finished, so its response is withheld.
    NotCommitted(NotStored),
}

/// Claims the key and runs the handler, or returns the stored response or the reason for a refusal.
async fn attempt<S, B, R>(
    route: &Route,
    key: &DedupKey,
    fingerprint: Fingerprint,
    call: Box<Call<S, B>>,
    claim_permit: ClaimPermit,
) -> AttemptResult<S, B, R, S::Error>
where
    S: Service<Request<Body<B>>, Response = Response<R>> + Send,
    B: http_body::Body<Data = Bytes> + Send,
    R: http_body::Body<Data = Bytes> + Send,
{
    // With no free permit, a new claim would be released immediately and leave a record for a request that never ran.
    let has_no_free_permit =
        route.handler_permits.available_permits() == 0 && route.config.mode.get() == Mode::Enforce;
    if has_no_free_permit && matches!(route.idempotent.has_answer(key).await, Ok(false)) {
        return AttemptResult::Refused(busy());
    }
    let mut call = Some(call);
    let mut recorded = None;
    let mut permit = None;
    let call_slot = &mut call;
    let response_slot = &mut recorded;
    let permit = &mut permit;
    let work = move |claim: Claim, steps: Steps| async move {
        drop(claim_permit);
        // The permit is held until the response is stored, which can last as long as a store outage.
        *permit = route.handler_permits.try_acquire().ok();
        if permit.is_none() && route.config.mode.get() == Mode::Enforce {
            return Err(ReleaseReason::Busy);
        }
        let Some(call) = call_slot.take() else { return Err(ReleaseReason::Busy) };
        let Call { mut inner, parts, body } = *call;
        let mut release_on_drop = ReleaseOnDrop::new(route, &claim, &steps);
        if has_missed_conflict(&route.config, &claim, &parts, fingerprint).await {
            release_on_drop.0 = None;
            return Err(ReleaseReason::Conflict);
        }
        // With an inbox, a transaction conflict runs the handler again, which needs a copy of the request.
        let retry_copy =
            route.config.inboxes.as_ref().map(|_| Box::new((parts.clone(), body.clone_buffered())));
        let mut request = Request::from_parts(parts, body);
        request.extensions_mut().insert(Operation::from_claim(&claim));
        request.extensions_mut().insert(steps.clone());
        let writes = route.attach_writes(&claim, &steps, &mut request);
        let call_result = {
            let handler =
                std::pin::pin!(AssertUnwindSafe(async { inner.call(request).await }).catch_unwind());
            route.endpoint.watch(handler).await
        };
        // The handler may have mistaken the fault for a declined payment. Storing any response would also complete the
        // request without its remaining steps.
        if let Some(fault) = steps.fault() {
            release_on_drop.0 = None;
            return Err(ReleaseReason::StepFault(fault));
        }
        let mut finished_writes = None;
        let RecordedResponse { response, record, code } = match call_result {
            Ok(Ok(response)) => {
                let (parts, body) = response.into_parts();
                finished_writes = writes.zip(Some(Responded::new(&parts)));
                let recorded = route.record_by_policy(parts, body).await;
                route.warn_if_not_replayable(&claim.key, &recorded);
                recorded
            }
            Ok(Err(error)) => RecordedResponse { response: Err(error), record: None, code: None },
            Err(panic) => {
                let mut recorded = route.record_panic();
                if let Ok(response) = &mut recorded.response {
                    response.extensions_mut().insert(FailureCause::from_panic(&*panic));
                }
                tracing::error!(key = %claim.key, kept = recorded.record.is_some(), "the handler panicked");
                recorded
            }
        };
        let effect = match (record, finished_writes) {
            (Some(record), Some((writes, responded))) => {
                route.finish_writes(writes, responded, record).await.map_err(|reason| match reason {
                    NotStored::MayBeTemporary => ReleaseReason::NotStored,
                    reason => ReleaseReason::NotCommitted(reason),
                })
            }
            (Some(record), None) => Ok(record.into()),
            (None, _) => Err(ReleaseReason::NotStored),
        };
        // The handler has finished, so disarm the guard.
        release_on_drop.0 = None;
        if matches!(effect, Err(ReleaseReason::NotCommitted(_))) {
            return effect;
        }
        *response_slot = Some((response, code));
        *call_slot =
            retry_copy.map(|retry_copy| Box::new(Call { inner, parts: retry_copy.0, body: retry_copy.1 }));
        effect
    };
    let run_result = route.idempotent.run_claimed_with_steps(key, Some(fingerprint), work).await;
    if let Some((response, code)) = recorded {
        if !matches!(run_result, Err(RunError::Outrun | RunError::NotCommitted(_))) {
            match &response {
                Ok(response) => route.record_response(key, response.status(), response.extensions()),
                Err(_) => route.endpoint.record_failure(key, "the inner service returned an error"),
            }
        }
        match run_result {
            Ok(_) => route.count_request(code.unwrap_or("ran")),
            Err(RunError::Outrun) => {
                return call.map_or_else(
                    || AttemptResult::Refused(problem::not_committed()),
                    AttemptResult::TxConflict,
                );
            }
            Err(RunError::NotCommitted(error)) => {
                let problem = problem::describe_commit_error(&error);
                log_repeated!(error, problem; %key, %problem, "failed to commit the handler's transaction or outbox messages");
                route.endpoint.record_failure(key, &problem);
                return AttemptResult::Refused(problem::from_commit_error(&error));
            }
            Err(RunError::Unsettled(problem)) => {
                // The effect has happened, so the client must get the response.
                tracing::error!(%key, %problem, "sending the response, but it could not be stored for duplicates");
                route.count_request("not_kept");
            }
            Err(_) => route.count_request(code.unwrap_or("not_kept")),
        }
        return AttemptResult::Responded(response);
    }
    AttemptResult::Refused(match run_result {
        Ok(Answer::Replayed(record)) => match replay::read(&record) {
            Ok(response) => {
                route.count_request("replayed");
                return AttemptResult::Responded(Ok(response));
            }
            Err(status) => problem::not_stored(status),
        },
        Ok(Answer::ReplayedWithoutResult | Answer::Ran(_)) => problem::not_stored(None),
        Ok(Answer::InProgress { retry_after } | Answer::NotYet { retry_after }) => match call {
            Some(call) => return AttemptResult::InProgress(call, retry_after),
            None => problem::in_progress(retry_after),
        },
        Ok(Answer::Conflict) | Err(RunError::Work(ReleaseReason::Conflict)) => {
            tracing::warn!(%key, "idempotency key reused with a different request");
            problem::key_reused()
        }
        Ok(Answer::GivenUp(_)) => problem::failed_permanently(),
        Err(RunError::Work(ReleaseReason::StepFault(error))) => {
            route.endpoint.record_failure(key, &error.to_string());
            report_fault(key, &error)
        }
        Err(RunError::Work(ReleaseReason::Busy)) => busy(),
        Err(RunError::Work(ReleaseReason::NotCommitted(reason))) => {
            tracing::error!(%key, "{reason}; rolling back");
            route.endpoint.record_failure(key, &reason.to_string());
            problem::not_committed()
        }
        Err(RunError::Store(error)) => match (route.config.on_store_error, call) {
            // A full outbox applies backpressure. Running without a claim would bypass that.
            (OnStoreError::Run, Some(call))
                if route.config.outbox.is_none() || error.kind() != StoreErrorKind::Full =>
            {
                let Ok(_permit) = route.handler_permits.try_acquire() else {
                    return AttemptResult::Refused(busy());
                };
                log_repeated!(error, error; %key, %error, "store error; running the handler without a claim");
                let Call { inner, parts, body } = *call;
                let mut request = Request::from_parts(parts, body);
                request.extensions_mut().insert(Operation::unclaimed(key.clone()));
                return AttemptResult::Responded(
                    Box::pin(run_unclaimed(route, inner, request, Some(key))).await,
                );
            }
            _ => {
                log_repeated!(error, error;
                    %key, %error, "store error; refusing the request");
                problem::from_store_error(&error)
            }
        },
        Err(_) => {
            tracing::error!(%key, "the claim was lost while the handler was running; the handler was cancelled");
            problem::unavailable("claim-lost", "the request was interrupted; retry with the same key")
        }
    })
}

fn busy() -> Problem {
    problem::unavailable("busy", "the server has reached its limit of concurrent requests; retry later")
}

/// Releases the claim if an inline handler is dropped and [`OnAbandon::Release`] is set.
struct ReleaseOnDrop<'a>(Option<(&'a Route, &'a Claim, &'a Steps)>);

impl<'a> ReleaseOnDrop<'a> {
    fn new(route: &'a Route, claim: &'a Claim, steps: &'a Steps) -> Self {
        let releases = route.config.execution == Execution::Inline(OnAbandon::Release);
        Self(releases.then_some((route, claim, steps)))
    }
}

impl Drop for ReleaseOnDrop<'_> {
    fn drop(&mut self) {
        let Some((route, claim, steps)) = self.0.take() else { return };
        // Without a runtime the store cannot be called. The claim then ends when its lease expires.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let store = Arc::clone(&route.config.store);
        let claim = claim.clone();
        let steps = steps.clone();
        runtime.spawn(async move {
            let release = async {
                record_interrupted_calls(&steps).await?;
                einmal::DedupStoreExt::release(&*store, &claim, Duration::ZERO).await
            };
            if let Err(error) = release.await {
                log_repeated!(warn, error;
                    key = %claim.key, %error, "failed to release the claim of an abandoned request; the key stays claimed until its lease expires");
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use einmal::{MemoryStore, MessageId, Scope};
    use http_body_util::Full;

    use super::*;
    use crate::IdempotencyLayer;

    /// These futures are moved several times per request, and copying a large one can cost more than the work it
    /// does.
    #[test]
    fn request_futures_stay_small() {
        let route = IdempotencyLayer::builder(MemoryStore::default()).unscoped().build().unwrap().0;
        let handler = tower::service_fn(|_: Request<Body<Full<Bytes>>>| {
            std::future::ready(Ok::<_, Infallible>(Response::new(Full::new(Bytes::new()))))
        });
        let request = || Request::new(Full::new(Bytes::new()));
        let whole_request = crate::request::handle(Arc::clone(&route), handler, request(), None);
        let key = DedupKey::new(Scope::new("s").unwrap(), MessageId::new("k").unwrap());
        let (parts, _) = request().into_parts();
        let call = Box::new(Call { inner: handler, parts, body: Body::<Full<Bytes>>::whole(Bytes::new()) });
        let fingerprint = Fingerprint::custom(Fingerprint::FIRST_CUSTOM_VERSION, b"");
        let single_attempt = attempt(&route, &key, fingerprint, call, ClaimPermit(Arc::clone(&route)));
        let sizes = (size_of_val(&whole_request), size_of_val(&single_attempt));
        assert!(sizes.0 <= 2048 && sizes.1 <= 4096, "{sizes:?} bytes");
    }
}

//! One attempt at a request: claim, handler, response stored.
//!
//! This is core's `run_claimed` around a handler. A response that is not kept is an error of the work there, so the
//! layer has no attempts, back-off or dead letters.
//!
//! The handler runs on a task of its own, for a server drops it in the middle of an effect when its client leaves. It
//! has that task from the start: else task-locals would vanish half-way, and never in a test.
//!
//! Room for a handler is asked for after the claim, so that what is stored is answered however much runs.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use einmal::claim::Claim;
use einmal::{Answer, DedupKey, Fingerprint, Mode, RunError, StoreErrorKind};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::{Request, Response, request};
use tokio::task::JoinHandle;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tower_service::Service;
use tracing::Instrument;

use crate::body::Body;
use crate::operation::Operation;
use crate::options::{Execution, OnAbandon, OnStoreError};
use crate::problem::{self, Problem};
use crate::replay;
use crate::request::unclaimed;
use crate::recording::RecordedResponse;
use crate::route::Route;

/// The handler, and what it is called with. Boxed, for it is moved from future to future.
pub(crate) struct Call<S, B> {
    pub(crate) inner: S,
    pub(crate) parts: request::Parts,
    /// Whole.
    pub(crate) body: Body<B>,
}

/// What an attempt came to.
pub(crate) enum AttemptResult<S, B, R, E> {
    Responded(Result<Response<Body<R>>, E>),
    Refused(Problem),
    /// Another is working on it. The call has not been made.
    InProgress(Box<Call<S, B>>, Duration),
    /// What its handler had read was changed before it could commit; nothing of it stays.
    Outrun(Box<Call<S, B>>),
}

/// An attempt that its client can't cut off, unless it is to run inline.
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
    // Here the client still waits with it: one that leaves now takes its request along.
    let claim_permits = ClaimPermit::begin(route).await;
    let tasks = &route.config.tasks;
    let entered = match route.config.mode.get() {
        Mode::Enforce => tasks.enter(),
        Mode::Observe | Mode::Off => Some(tasks.enter_even_if_draining()),
    };
    let Some(entered) = entered else {
        return AttemptResult::Refused(problem::draining());
    };
    let ended = match start(Arc::clone(route), key.clone(), fingerprint, call, (claim_permits, entered)) {
        Started::Detached(task) => task.await.map_err(|error| error.is_panic()),
        Started::Inline(attempt) => AssertUnwindSafe(attempt).catch_unwind().await.map_err(|_| true),
    };
    match ended {
        Ok(result) => result,
        Err(true) => {
            // One that ran without a claim: any other's answer may have to be kept.
            tracing::error!(%key, "the handler panicked");
            AttemptResult::Refused(problem::panicked())
        }
        Err(false) => AttemptResult::Refused(problem::draining()),
    }
}

/// One of the places for claims that are on their way. There are so many because each keeps its request, also when the
/// client has left, and a store can be silent for long.
struct ClaimPermit(Arc<Route>);

impl ClaimPermit {
    async fn begin(route: &Arc<Route>) -> Self {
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

/// Not asynchronous itself: it would hold the call a second time.
fn start<S, B, R>(
    route: Arc<Route>,
    key: DedupKey,
    fingerprint: Fingerprint,
    call: Box<Call<S, B>>,
    (claim_permits, entered): (ClaimPermit, TaskTrackerToken),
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
        // Made where it stays: it is large, and would be copied with each move of this one.
        let result = Box::pin(attempt(&route, &key, fingerprint, call, claim_permits)).await;
        drop(entered);
        result
    };
    if is_detached {
        // The claim too is made on the task: cut off between its sending and its answer, it would be nobody's.
        Started::Detached(tokio::spawn(attempt.instrument(tracing::Span::current())))
    } else {
        Started::Inline(Box::pin(attempt))
    }
}

/// Why an operation's key is free again.
enum ReleaseReason {
    /// Its response is not to be kept, or the handler failed.
    NotStored,
    /// There was no room for its handler.
    Busy,
    /// The handler has answered, and still writes in its transaction.
    StillWriting,
}

async fn attempt<S, B, R>(
    route: &Route,
    key: &DedupKey,
    fingerprint: Fingerprint,
    call: Box<Call<S, B>>,
    claim_permits: ClaimPermit,
) -> AttemptResult<S, B, R, S::Error>
where
    S: Service<Request<Body<B>>, Response = Response<R>> + Send,
    B: http_body::Body<Data = Bytes> + Send,
    R: http_body::Body<Data = Bytes> + Send,
{
    // Where there is no room, a claim would be given back at once, and leave a record of a request that did nothing.
    let is_full = route.running.available_permits() == 0 && route.config.mode.get() == Mode::Enforce;
    if is_full && matches!(route.idempotent.has_answer(key).await, Ok(false)) {
        return AttemptResult::Refused(busy());
    }
    let (mut call, mut recorded, mut permit) = (Some(call), None, None);
    let (call_slot, response_slot, permit) = (&mut call, &mut recorded, &mut permit);
    let work = move |claim: Claim| async move {
        drop(claim_permits);
        // Kept until the response is stored, which can take as long as the store is away.
        *permit = route.running.try_acquire().ok();
        if permit.is_none() && route.config.mode.get() == Mode::Enforce {
            return Err(ReleaseReason::Busy);
        }
        let Some(call) = call_slot.take() else { return Err(ReleaseReason::Busy) };
        let Call { mut inner, parts, body } = *call;
        let mut release_on_drop = ReleaseOnDrop::new(route, &claim);
        let retry_copy = route.config.inboxes.as_ref().map(|_| Box::new((parts.clone(), body.retry_copy())));
        let mut request = Request::from_parts(parts, body);
        request.extensions_mut().insert(Operation::from_claim(&claim));
        let mut writes = route.attach_writes(&claim, &mut request);
        let called = AssertUnwindSafe(async { inner.call(request).await }).catch_unwind().await;
        let RecordedResponse { response, record, code } = match called {
            Ok(Ok(response)) => route.record_by_policy(response).await,
            Ok(Err(error)) => RecordedResponse { response: Err(error), record: None, code: None },
            Err(_) => {
                // Rolled back: it was not done with it.
                writes = None;
                let recorded = route.panicked();
                tracing::error!(key = %claim.key, kept = recorded.record.is_some(), "the handler panicked");
                recorded
            }
        };
        release_on_drop.0 = None;
        let effect = match (record, writes) {
            (Some(record), Some(writes)) => Ok(writes.end(record).ok_or(ReleaseReason::StillWriting)?),
            (Some(record), None) => Ok(record.into()),
            (None, _) => Err(ReleaseReason::NotStored),
        };
        *response_slot = Some((response, code));
        *call_slot = retry_copy.map(|retry_copy| Box::new(Call { inner, parts: retry_copy.0, body: retry_copy.1 }));
        effect
    };
    let ran = route.idempotent.run_claimed(key, Some(fingerprint), work).await;
    if let Some((response, code)) = recorded {
        match ran {
            Ok(_) => route.count(code.unwrap_or("ran")),
            Err(RunError::Outrun) => {
                return call.map_or_else(|| AttemptResult::Refused(problem::not_committed()), AttemptResult::Outrun);
            }
            Err(RunError::NotCommitted(problem)) => {
                tracing::error!(%key, %problem, "the handler's transaction or its messages were not committed");
                return AttemptResult::Refused(problem::not_committed());
            }
            Err(RunError::Unsettled(problem)) => {
                // The effect is there, and its client must know.
                tracing::error!(%key, %problem, "the response is given, and is not stored for repeats");
                route.count("not_kept");
            }
            Err(_) => route.count(code.unwrap_or("not_kept")),
        }
        return AttemptResult::Responded(response);
    }
    AttemptResult::Refused(match ran {
        Ok(Answer::Replayed(record)) => match replay::read(&record) {
            Ok(response) => {
                route.count("replayed");
                return AttemptResult::Responded(Ok(response));
            }
            Err(status) => problem::not_stored(status),
        },
        Ok(Answer::ReplayedWithoutResult | Answer::Ran(_)) => problem::not_stored(None),
        Ok(Answer::InProgress { retry_after } | Answer::NotYet { retry_after }) => match call {
            Some(call) => return AttemptResult::InProgress(call, retry_after),
            None => problem::in_progress(retry_after),
        },
        Ok(Answer::Conflict) => {
            tracing::warn!(%key, "the idempotency key came back with another request");
            problem::key_reused()
        }
        Ok(Answer::GivenUp(_)) => problem::given_up(),
        Err(RunError::Work(ReleaseReason::Busy)) => busy(),
        Err(RunError::Work(ReleaseReason::StillWriting)) => {
            tracing::error!(%key, "the handler has answered and still holds its transaction, which is rolled back");
            problem::not_committed()
        }
        Err(RunError::Store(error)) => match (route.config.on_store_error, call) {
            // An outbox is full so that nothing more is sent.
            (OnStoreError::Run, Some(call))
                if route.config.outbox.is_none() || error.kind() != StoreErrorKind::Full =>
            {
                let Ok(_permit) = route.running.try_acquire() else { return AttemptResult::Refused(busy()) };
                tracing::error!(%key, %error, "the store failed; the handler runs without a claim");
                let Call { inner, parts, body } = *call;
                let mut request = Request::from_parts(parts, body);
                request.extensions_mut().insert(Operation::unclaimed(key.clone()));
                return AttemptResult::Responded(Box::pin(unclaimed(route, inner, request, Some(key))).await);
            }
            _ => {
                tracing::error!(%key, %error, "the store failed; the request is refused");
                problem::from_store_error(&error)
            }
        },
        Err(_) => {
            tracing::error!(%key, "the claim was lost while the handler ran; it was cancelled");
            problem::unavailable("claim-lost", "the request was cut off; it may be sent again")
        }
    })
}

fn busy() -> Problem {
    problem::unavailable("busy", "as many requests are being worked on as this server takes")
}

/// Frees the key of a handler that is dropped, where it was asked for.
struct ReleaseOnDrop<'a>(Option<(&'a Route, &'a Claim)>);

impl<'a> ReleaseOnDrop<'a> {
    fn new(route: &'a Route, claim: &'a Claim) -> Self {
        let releases = route.config.execution == Execution::Inline(OnAbandon::Release);
        Self(releases.then_some((route, claim)))
    }
}

impl Drop for ReleaseOnDrop<'_> {
    fn drop(&mut self) {
        let Some((route, claim)) = self.0.take() else { return };
        // Without a runtime nobody can wait for the store; then the lease ends by itself.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let (store, claim) = (Arc::clone(&route.config.store), claim.clone());
        runtime.spawn(async move {
            if let Err(error) = einmal::DedupStoreExt::release(&*store, &claim, Duration::ZERO).await {
                tracing::warn!(key = %claim.key, %error, "the key of an abandoned request stays claimed until its lease ends");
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

    /// They are moved a few times for each request, and that can cost more than all that they do.
    #[test]
    fn request_futures_stay_small() {
        let route = IdempotencyLayer::builder(MemoryStore::default()).unscoped().build().unwrap().0;
        let handler = tower::service_fn(|_: Request<Body<Full<Bytes>>>| {
            std::future::ready(Ok::<_, Infallible>(Response::new(Full::new(Bytes::new()))))
        });
        let request = || Request::new(Full::new(Bytes::new()));
        let whole_request = crate::request::response_slot(Arc::clone(&route), handler, request());
        let key = DedupKey::new(Scope::new("s").unwrap(), MessageId::new("k").unwrap());
        let (parts, _) = request().into_parts();
        let call = Box::new(Call { inner: handler, parts, body: Body::<Full<Bytes>>::whole_request(Bytes::new()) });
        let fingerprint = Fingerprint::custom(Fingerprint::FIRST_CUSTOM_VERSION, b"");
        let single_attempt = attempt(&route, &key, fingerprint, call, ClaimPermit(Arc::clone(&route)));
        let sizes = (size_of_val(&whole_request), size_of_val(&single_attempt));
        assert!(sizes.0 <= 2048 && sizes.1 <= 4096, "{sizes:?} bytes");
    }
}

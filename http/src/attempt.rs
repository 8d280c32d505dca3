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
use crate::response::Answered;
use crate::route::Route;

/// The handler, and what it is called with. Boxed, for it is moved from future to future.
pub(crate) struct Call<S, B> {
    pub(crate) inner: S,
    pub(crate) parts: request::Parts,
    /// Whole.
    pub(crate) body: Body<B>,
}

/// What an attempt came to.
pub(crate) enum Tried<S, B, R, E> {
    Answered(Result<Response<Body<R>>, E>),
    Refused(Problem),
    /// Another is working on it. The call has not been made.
    InProgress(Box<Call<S, B>>, Duration),
    /// What its handler had read was changed before it could commit; nothing of it stays.
    Outrun(Box<Call<S, B>>),
}

/// An attempt that its client can't cut off, unless it is to run inline.
pub(crate) async fn attempt_apart<S, B, R>(
    route: &Arc<Route>,
    key: &DedupKey,
    fingerprint: Fingerprint,
    call: Box<Call<S, B>>,
) -> Tried<S, B, R, S::Error>
where
    S: Service<Request<Body<B>>, Response = Response<R>> + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    R: http_body::Body<Data = Bytes> + Send + 'static,
{
    // Here the client still waits with it: one that leaves now takes its request along.
    let asking = Asking::begin(route).await;
    let tasks = &route.config.tasks;
    let entered = match route.config.mode.get() {
        Mode::Enforce => tasks.enter(),
        Mode::Observe | Mode::Off => Some(tasks.enter_anyway()),
    };
    let Some(entered) = entered else {
        return Tried::Refused(problem::draining());
    };
    let ended = match start(Arc::clone(route), key.clone(), fingerprint, call, (asking, entered)) {
        Started::Detached(task) => task.await.map_err(|error| error.is_panic()),
        Started::Inline(attempt) => AssertUnwindSafe(attempt).catch_unwind().await.map_err(|_| true),
    };
    match ended {
        Ok(tried) => tried,
        Err(true) => {
            // One that ran without a claim: any other's answer may have to be kept.
            tracing::error!(%key, "the handler panicked");
            Tried::Refused(problem::panicked())
        }
        Err(false) => Tried::Refused(problem::draining()),
    }
}

/// One of the places for claims that are on their way. There are so many because each keeps its request, also when the
/// client has left, and a store can be silent for long.
struct Asking(Arc<Route>);

impl Asking {
    async fn begin(route: &Arc<Route>) -> Self {
        if let Ok(place) = route.asking.acquire().await {
            place.forget();
        }
        Self(Arc::clone(route))
    }
}

impl Drop for Asking {
    fn drop(&mut self) {
        self.0.asking.add_permits(1);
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
    (asking, entered): (Asking, TaskTrackerToken),
) -> Started<Tried<S, B, R, S::Error>>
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
        let tried = Box::pin(attempt(&route, &key, fingerprint, call, asking)).await;
        drop(entered);
        tried
    };
    if is_detached {
        // The claim too is made on the task: cut off between its sending and its answer, it would be nobody's.
        Started::Detached(tokio::spawn(attempt.instrument(tracing::Span::current())))
    } else {
        Started::Inline(Box::pin(attempt))
    }
}

/// Why an operation's key is free again.
enum NotDone {
    /// Its response is not to be kept, or the handler failed.
    NotKept,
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
    asking: Asking,
) -> Tried<S, B, R, S::Error>
where
    S: Service<Request<Body<B>>, Response = Response<R>> + Send,
    B: http_body::Body<Data = Bytes> + Send,
    R: http_body::Body<Data = Bytes> + Send,
{
    // Where there is no room, a claim would be given back at once, and leave a record of a request that did nothing.
    let is_full = route.running.available_permits() == 0 && route.config.mode.get() == Mode::Enforce;
    if is_full && matches!(route.once.has_answer(key).await, Ok(false)) {
        return Tried::Refused(busy());
    }
    let (mut call, mut answered, mut room) = (Some(call), None, None);
    let (to_call, answer, room) = (&mut call, &mut answered, &mut room);
    let work = move |claim: Claim| async move {
        drop(asking);
        // Kept until the response is stored, which can take as long as the store is away.
        *room = route.running.try_acquire().ok();
        if room.is_none() && route.config.mode.get() == Mode::Enforce {
            return Err(NotDone::Busy);
        }
        let Some(call) = to_call.take() else { return Err(NotDone::Busy) };
        let Call { mut inner, parts, body } = *call;
        let mut abandoned = Abandoned::of(route, &claim);
        let again = route.config.inboxes.as_ref().map(|_| Box::new((parts.clone(), body.again())));
        let mut request = Request::from_parts(parts, body);
        request.extensions_mut().insert(Operation::of(&claim));
        let mut written = route.open(&claim, &mut request);
        let called = AssertUnwindSafe(async { inner.call(request).await }).catch_unwind().await;
        let Answered { response, record, code } = match called {
            Ok(Ok(response)) => route.keep(response).await,
            Ok(Err(error)) => Answered { response: Err(error), record: None, code: None },
            Err(_) => {
                // Rolled back: it was not done with it.
                written = None;
                let answered = route.panicked();
                tracing::error!(key = %claim.key, kept = answered.record.is_some(), "the handler panicked");
                answered
            }
        };
        abandoned.0 = None;
        let effect = match (record, written) {
            (Some(record), Some(written)) => Ok(written.end(record).ok_or(NotDone::StillWriting)?),
            (Some(record), None) => Ok(record.into()),
            (None, _) => Err(NotDone::NotKept),
        };
        *answer = Some((response, code));
        *to_call = again.map(|again| Box::new(Call { inner, parts: again.0, body: again.1 }));
        effect
    };
    let ran = route.once.run_claimed(key, Some(fingerprint), work).await;
    if let Some((response, code)) = answered {
        match ran {
            Ok(_) => route.count(code.unwrap_or("ran")),
            Err(RunError::Outrun) => {
                return call.map_or_else(|| Tried::Refused(problem::not_committed()), Tried::Outrun);
            }
            Err(RunError::NotCommitted(problem)) => {
                tracing::error!(%key, %problem, "the handler's transaction or its messages were not committed");
                return Tried::Refused(problem::not_committed());
            }
            Err(RunError::Unsettled(problem)) => {
                // The effect is there, and its client must know.
                tracing::error!(%key, %problem, "the response is given, and is not stored for repeats");
                route.count("not_kept");
            }
            Err(_) => route.count(code.unwrap_or("not_kept")),
        }
        return Tried::Answered(response);
    }
    Tried::Refused(match ran {
        Ok(Answer::Replayed(record)) => match replay::read(&record) {
            Ok(response) => {
                route.count("replayed");
                return Tried::Answered(Ok(response));
            }
            Err(status) => problem::not_kept(status),
        },
        Ok(Answer::ReplayedWithoutResult | Answer::Ran(_)) => problem::not_kept(None),
        Ok(Answer::InProgress { retry_after } | Answer::NotYet { retry_after }) => match call {
            Some(call) => return Tried::InProgress(call, retry_after),
            None => problem::in_progress(retry_after),
        },
        Ok(Answer::Conflict) => {
            tracing::warn!(%key, "the idempotency key came back with another request");
            problem::key_reused()
        }
        Ok(Answer::GivenUp(_)) => problem::given_up(),
        Err(RunError::Work(NotDone::Busy)) => busy(),
        Err(RunError::Work(NotDone::StillWriting)) => {
            tracing::error!(%key, "the handler has answered and still holds its transaction, which is rolled back");
            problem::not_committed()
        }
        Err(RunError::Store(error)) => match (route.config.on_store_error, call) {
            // An outbox is full so that nothing more is sent.
            (OnStoreError::Run, Some(call))
                if route.config.outbox.is_none() || error.kind() != StoreErrorKind::Full =>
            {
                let Ok(_room) = route.running.try_acquire() else { return Tried::Refused(busy()) };
                tracing::error!(%key, %error, "the store failed; the handler runs without a claim");
                let Call { inner, parts, body } = *call;
                let mut request = Request::from_parts(parts, body);
                request.extensions_mut().insert(Operation::unclaimed(key.clone()));
                return Tried::Answered(Box::pin(unclaimed(route, inner, request, Some(key))).await);
            }
            _ => {
                tracing::error!(%key, %error, "the store failed; the request is refused");
                problem::of_store(&error)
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
struct Abandoned<'a>(Option<(&'a Route, &'a Claim)>);

impl<'a> Abandoned<'a> {
    fn of(route: &'a Route, claim: &'a Claim) -> Self {
        let frees = route.config.execution == Execution::Inline(OnAbandon::Release);
        Self(frees.then_some((route, claim)))
    }
}

impl Drop for Abandoned<'_> {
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
    fn the_futures_of_a_request_are_small() {
        let route = IdempotencyLayer::builder(MemoryStore::default()).unscoped().build().unwrap().0;
        let handler = tower::service_fn(|_: Request<Body<Full<Bytes>>>| {
            std::future::ready(Ok::<_, Infallible>(Response::new(Full::new(Bytes::new()))))
        });
        let request = || Request::new(Full::new(Bytes::new()));
        let whole = crate::request::answer(Arc::clone(&route), handler, request());
        let key = DedupKey::new(Scope::new("s").unwrap(), MessageId::new("k").unwrap());
        let (parts, _) = request().into_parts();
        let call = Box::new(Call { inner: handler, parts, body: Body::<Full<Bytes>>::whole(Bytes::new()) });
        let fingerprint = Fingerprint::custom(Fingerprint::FIRST_CUSTOM_VERSION, b"");
        let one = attempt(&route, &key, fingerprint, call, Asking(Arc::clone(&route)));
        let sizes = (size_of_val(&whole), size_of_val(&one));
        assert!(sizes.0 <= 2048 && sizes.1 <= 4096, "{sizes:?} bytes");
    }
}

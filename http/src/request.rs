//! The life cycle of a request in the layer: identify it, buffer its body, then claim and run it or store it for a
//! worker.
//!
//! A duplicate that waits for the first request does so on its connection's task and holds no handler permit. A
//! disconnect ends the wait.
//!
//! A layer that is nested inside another defers to the outer layer. With the same store and prefix, it would
//! otherwise wait forever for the outer layer's claim.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use einmal::__private::log_repeated;
use einmal::{DedupKey, Mode};
use http::{Request, Response, request};
use tower_service::Service;

use crate::accept::accept;
use crate::attempt::{AttemptResult, Call, run_attempt};
use crate::body::{self, Body, ReadResult, Timeout};
use crate::fingerprint;
use crate::identify::{Caller, identify};
use crate::names;
use crate::operation::Operation;
use crate::options::{InFlight, MissingKey};
use crate::problem::{self, Problem};
use crate::route::Route;
use crate::writes::{NotStored, Responded};

/// Returns the handler's response, the stored response, or a problem that explains why the request is refused.
pub(crate) async fn handle<S, B, R>(
    route: Arc<Route>,
    inner: S,
    request: Request<B>,
    caller: Option<Caller>,
) -> Result<Response<Body<R>>, S::Error>
where
    S: Service<Request<Body<B>>, Response = Response<R>> + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    R: http_body::Body<Data = Bytes> + Send + 'static,
{
    let (mut parts, body) = request.into_parts();
    let acceptor_and_arrival =
        route.acceptor.as_ref().map(|acceptor| (acceptor, route.config.clock.monotonic()));
    let mode = route.config.mode.get();
    let is_observing = match mode {
        Mode::Enforce => false,
        Mode::Observe => true,
        Mode::Off => {
            return Box::pin(run_without_deduplication(&route, inner, parts, Body::unread(body))).await;
        }
    };
    // 1. Identify the operation.
    let key = match identify(&route, &parts, caller).await {
        Ok(key) => key,
        Err(no_key) => {
            route.idempotent.saw_no_key();
            if is_observing || (no_key.is_key_missing() && route.config.missing == MissingKey::Pass) {
                return Box::pin(run_without_deduplication(&route, inner, parts, Body::unread(body))).await;
            }
            return Ok(route.refuse(&no_key));
        }
    };
    if parts.extensions.get::<Operation>().is_some_and(|outer| *outer.key() == key) {
        // An outer layer already holds this claim, so waiting for it would deadlock.
        let mut inner = inner;
        let response = inner.call(Request::from_parts(parts, Body::unread(body))).await?;
        return Ok(response.map(Body::unread));
    }
    // 2. Buffer the whole body before claiming, so that a truncated upload leaves no record.
    let max = route.config.max_request;
    // An upload that would run without a key must not be refused for having one.
    let is_key_optional = route.config.optional_methods.contains(&parts.method);
    let (bytes, trailers) =
        match body::read(body, max, &*route.config.clock, Timeout::for_request(mode)).await {
            ReadResult::Whole { bytes, trailers } => (bytes, trailers),
            ReadResult::TooLong(body) if is_observing || is_key_optional => {
                return Box::pin(run_without_deduplication(&route, inner, parts, body)).await;
            }
            ReadResult::TooLong(_) => return Ok(route.refuse(&problem::body_too_long(max))),
            ReadResult::TimedOut(_) => return Ok(route.refuse(&problem::body_stalled())),
            ReadResult::Broken => return Ok(route.refuse(&problem::body_broken())),
        };
    let fingerprint = fingerprint::for_claim(&route.config, &key, &parts, &bytes).await;
    match acceptor_and_arrival {
        Some((acceptor, _)) if is_observing => acceptor.add_extensions_for_unstored(&mut parts),
        // 3a. Store the request for a worker.
        Some((acceptor, arrived)) => {
            // The ready service may hold a permit of a concurrency limit, which the worker needs.
            drop(inner);
            let accepted =
                Box::pin(accept(&route, acceptor, (key, fingerprint), (parts, bytes), arrived)).await;
            return Ok(accepted.unwrap_or_else(|problem| route.refuse(&problem)));
        }
        None => {}
    }
    let mut call = Box::new(Call { inner, parts, body: Body::whole(bytes).with_trailers(trailers) });
    // 3b. Claim the key, run the handler and store its response, or get the result of an earlier request.
    let mut waiter = DuplicateWaiter::new(&route);
    let mut conflicts = 0;
    loop {
        match run_attempt(&route, &key, fingerprint, call).await {
            AttemptResult::Responded(result) => return result,
            AttemptResult::Refused(problem) => return Ok(route.refuse(&problem)),
            AttemptResult::InProgress(unused_call, retry_after) => {
                if !waiter.wait(&route, &key, retry_after).await {
                    let wait = retry_after.clamp(Duration::from_secs(1), Duration::from_secs(2));
                    return Ok(route.refuse(&problem::in_progress(wait)));
                }
                call = unused_call;
            }
            AttemptResult::TxConflict(unused_call) => {
                conflicts += 1;
                route.idempotent.after_conflict(conflicts).await;
                call = unused_call;
                poll_fn(|context| call.inner.poll_ready(context)).await?;
            }
        }
    }
}

/// Runs the handler without deduplication.
fn run_without_deduplication<S, B, R>(
    route: &Route,
    inner: S,
    mut parts: request::Parts,
    body: Body<B>,
) -> impl Future<Output = Result<Response<Body<R>>, S::Error>>
where
    S: Service<Request<Body<B>>, Response = Response<R>>,
{
    route.acceptor.iter().for_each(|acceptor| acceptor.add_extensions_for_unstored(&mut parts));
    run_unclaimed(route, inner, Request::from_parts(parts, body), None)
}

/// Runs the handler without a claim, and commits its writes and messages before returning the response.
///
/// `key` is set if the request has a key that could not be claimed because of a store error.
pub(crate) async fn run_unclaimed<S, B, R>(
    route: &Route,
    mut inner: S,
    mut request: Request<Body<B>>,
    key: Option<&DedupKey>,
) -> Result<Response<Body<R>>, S::Error>
where
    S: Service<Request<Body<B>>, Response = Response<R>>,
{
    let has_outbox = route.config.outbox.is_some();
    if has_outbox && let Err(error) = Box::pin(route.idempotent.check_outbox()).await {
        log_repeated!(error, error;
            %error, "the outbox cannot accept messages; refusing the request");
        return Ok(route.refuse(&problem::from_store_error(&error)));
    }
    route.count_request(if key.is_some() { "store_ignored" } else { "passed" });
    let steps = route.attach_unclaimed_steps(key, request.extensions_mut());
    let writes = if has_outbox || route.config.inboxes.is_some() {
        let mut claim = route.idempotent.unclaimed();
        // With the request's own key, every unclaimed run of that request sends messages with the same IDs.
        claim.key = key.cloned().unwrap_or(claim.key);
        route.attach_writes(&claim, &steps, &mut request)
    } else {
        None
    };
    let (parts, body) = inner.call(request).await?.into_parts();
    if let Some(writes) = writes.filter(|_| route.config.responses.stores(&parts)) {
        let committed = match route.finish_writes(writes, Responded::new(&parts), Bytes::new()).await {
            Ok(effect) => route.idempotent.commit_alone(effect).await,
            Err(NotStored::MayBeTemporary) => Ok(true),
            Err(reason) => {
                tracing::error!("{reason}; rolling back");
                return Ok(route.refuse(&problem::not_committed()));
            }
        };
        if !matches!(committed, Ok(true)) {
            let problem = committed.as_ref().err().map(problem::describe_commit_error);
            log_repeated!(error, problem.as_deref().unwrap_or_default(); problem, "failed to commit the handler's transaction or outbox messages");
            let problem =
                committed.as_ref().err().map_or_else(problem::not_committed, problem::from_commit_error);
            return Ok(route.refuse(&problem));
        }
    }
    Ok(Response::from_parts(parts, Body::unread(body)))
}

/// Tracks how long a duplicate may still wait for the first request, and holds its `max_waiting` permit.
struct DuplicateWaiter<'a> {
    until: Option<Duration>,
    permit: Option<tokio::sync::SemaphorePermit<'a>>,
}

impl<'a> DuplicateWaiter<'a> {
    fn new(route: &Route) -> Self {
        let until = match route.config.in_flight {
            InFlight::Refuse => None,
            InFlight::Wait(timeout) => Some(route.config.clock.monotonic().saturating_add(timeout)),
        };
        Self { until, permit: None }
    }

    /// Waits until another attempt is worthwhile. Returns `false` if the request may not wait any longer.
    async fn wait(&mut self, route: &'a Route, key: &DedupKey, retry_after: Duration) -> bool {
        let Some(until) = self.until else { return false };
        let remaining = until.saturating_sub(route.config.clock.monotonic());
        if self.permit.is_none() {
            self.permit = route.waiter_permits.try_acquire().ok();
        }
        if remaining.is_zero() || self.permit.is_none() {
            return false;
        }
        route.idempotent.wait_for(key, remaining.min(retry_after.max(Duration::from_millis(50)))).await;
        true
    }
}

impl Route {
    /// Counts a refused request and returns its problem response.
    pub(crate) fn refuse<R>(&self, problem: &Problem) -> Response<Body<R>> {
        self.count_request(problem.code());
        problem.response(self.config.type_base.as_deref())
    }

    /// Increments the request counter with `result` as its `answer` label.
    pub(crate) fn count_request(&self, result: &'static str) {
        metrics::counter!(names::REQUESTS, "scope" => Arc::clone(&self.label), "answer" => result)
            .increment(1);
    }
}

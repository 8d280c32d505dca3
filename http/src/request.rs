//! The path of one request, in reading order.
//!
//! A request that waits for its first copy waits with its connection, and holds no slot; a client that leaves ends it.
//!
//! A layer inside another leaves the request to it. With one store and prefix the inner one would wait for the outer
//! one's claim, for ever.

use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use einmal::{DedupKey, Mode};
use http::{Request, Response, request};
use tower_service::Service;

use crate::accept::accept;
use crate::attempt::{Call, Tried, attempt_apart};
use crate::body::{self, Body, Read};
use crate::identify::identify;
use crate::names;
use crate::operation::Operation;
use crate::options::{InFlight, MissingKey};
use crate::problem::{self, Problem};
use crate::route::Route;

/// Answers a request: by its handler, by the stored response, or with the reason why not.
pub(crate) async fn answer<S, B, R>(
    route: Arc<Route>,
    inner: S,
    request: Request<B>,
) -> Result<Response<Body<R>>, S::Error>
where
    S: Service<Request<Body<B>>, Response = Response<R>> + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    R: http_body::Body<Data = Bytes> + Send + 'static,
{
    let (mut parts, body) = request.into_parts();
    let accepts = route.acceptor.as_ref().map(|acceptor| (acceptor, route.config.clock.monotonic()));
    let observes = match route.config.mode.get() {
        Mode::Enforce => false,
        Mode::Observe => true,
        Mode::Off => return Box::pin(pass(&route, inner, parts, Body::untouched(body))).await,
    };
    // 1. Which operation is it?
    let key = match identify(&route, &parts).await {
        Ok(key) => key,
        Err(no_key) => {
            route.once.saw_no_key();
            if observes || (no_key.is_missing() && route.config.missing == MissingKey::Pass) {
                return Box::pin(pass(&route, inner, parts, Body::untouched(body))).await;
            }
            return Ok(route.refuse(&no_key));
        }
    };
    if parts.extensions.get::<Operation>().is_some_and(|outer| *outer.key() == key) {
        // A layer around this one has claimed it, and would be waited for in vain.
        let mut inner = inner;
        let response = inner.call(Request::from_parts(parts, Body::untouched(body))).await?;
        return Ok(response.map(Body::untouched));
    }
    // 2. Read all of it, before anything is claimed: an upload that breaks off leaves nothing behind.
    let max = route.config.max_request;
    let (bytes, trailers) = match body::read(body, max, pending()).await {
        Read::Whole { bytes, trailers } => (bytes, trailers),
        Read::TooLong(body) if observes => return Box::pin(pass(&route, inner, parts, body)).await,
        Read::TooLong(_) => return Ok(route.refuse(&problem::body_too_long(max))),
        Read::Broken => return Ok(route.refuse(&problem::body_broken())),
    };
    let fingerprint = route.config.fingerprint.of(&parts, &bytes);
    match accepts {
        Some((acceptor, _)) if observes => acceptor.bypass(&mut parts),
        // 3. Store it, for a worker.
        Some((acceptor, arrived)) => {
            // It may hold a place in a limit of the handlers.
            drop(inner);
            let accepted =
                Box::pin(accept(&route, acceptor, (key, fingerprint), (parts, bytes), arrived)).await;
            return Ok(accepted.unwrap_or_else(|problem| route.refuse(&problem)));
        }
        None => {}
    }
    let mut call = Box::new(Call { inner, parts, body: Body::whole(bytes).with_trailers(trailers) });
    // 3. Or claim it, run the handler and store its response, or learn what became of it.
    let (mut patience, mut conflicts) = (Patience::of(&route), 0);
    loop {
        match attempt_apart(&route, &key, fingerprint, call).await {
            Tried::Answered(answer) => return answer,
            Tried::Refused(problem) => return Ok(route.refuse(&problem)),
            Tried::InProgress(same, retry_after) => {
                if !patience.wait(&route, &key, retry_after).await {
                    let wait = retry_after.clamp(Duration::from_secs(1), Duration::from_secs(2));
                    return Ok(route.refuse(&problem::in_progress(wait)));
                }
                call = same;
            }
            Tried::Outrun(same) => {
                conflicts += 1;
                route.once.after_conflict(conflicts).await;
                call = same;
                poll_fn(|context| call.inner.poll_ready(context)).await?;
            }
        }
    }
}

/// The handler runs, and nothing is asked or promised.
fn pass<S, B, R>(
    route: &Route,
    inner: S,
    mut parts: request::Parts,
    body: Body<B>,
) -> impl Future<Output = Result<Response<Body<R>>, S::Error>>
where
    S: Service<Request<Body<B>>, Response = Response<R>>,
{
    route.acceptor.iter().for_each(|acceptor| acceptor.bypass(&mut parts));
    unclaimed(route, inner, Request::from_parts(parts, body), None)
}

/// Runs the handler without a claim; what it wrote and sent is stored before its response is given. `key` is the one that the
/// store has failed to claim, if any.
pub(crate) async fn unclaimed<S, B, R>(
    route: &Route,
    mut inner: S,
    mut request: Request<Body<B>>,
    key: Option<&DedupKey>,
) -> Result<Response<Body<R>>, S::Error>
where
    S: Service<Request<Body<B>>, Response = Response<R>>,
{
    let sends = route.config.outbox.is_some();
    if sends && let Err(error) = Box::pin(route.once.check_outbox()).await {
        tracing::error!(%error, "nothing can be sent; the request is refused");
        return Ok(route.refuse(&problem::of_store(&error)));
    }
    route.count(if key.is_some() { "store_ignored" } else { "passed" });
    let written = if sends || route.config.inboxes.is_some() {
        let mut claim = route.once.unclaimed();
        // So that each such run of one request sends the same ids.
        claim.key = key.cloned().unwrap_or(claim.key);
        route.open(&claim, &mut request)
    } else {
        None
    };
    let (parts, body) = inner.call(request).await?.into_parts();
    if let Some(written) = written.filter(|_| route.config.responses.keeps(&parts)) {
        let committed = match written.end(Bytes::new()) {
            Some(effect) => route.once.commit_alone(effect).await,
            None => Ok(false),
        };
        if !matches!(committed, Ok(true)) {
            tracing::error!(?committed, "a handler's transaction or its messages were not committed");
            return Ok(route.refuse(&problem::not_committed()));
        }
    }
    Ok(Response::from_parts(parts, Body::untouched(body)))
}

/// How long a request waits for its first copy.
struct Patience<'a> {
    until: Option<Duration>,
    place: Option<tokio::sync::SemaphorePermit<'a>>,
}

impl<'a> Patience<'a> {
    fn of(route: &Route) -> Self {
        let until = match route.config.in_flight {
            InFlight::Refuse => None,
            InFlight::Wait(most) => Some(route.config.clock.monotonic().saturating_add(most)),
        };
        Self { until, place: None }
    }

    /// Waits until asking again makes sense; `false` when it is not to wait any longer.
    async fn wait(&mut self, route: &'a Route, key: &DedupKey, retry_after: Duration) -> bool {
        let Some(until) = self.until else { return false };
        let left = until.saturating_sub(route.config.clock.monotonic());
        if self.place.is_none() {
            self.place = route.waiting.try_acquire().ok();
        }
        if left.is_zero() || self.place.is_none() {
            return false;
        }
        route.once.wait_for(key, left.min(retry_after.max(Duration::from_millis(50)))).await;
        true
    }
}

impl Route {
    pub(crate) fn refuse<R>(&self, problem: &Problem) -> Response<Body<R>> {
        self.count(problem.code());
        problem.response(self.config.type_base.as_deref())
    }

    pub(crate) fn count(&self, answer: &'static str) {
        metrics::counter!(names::REQUESTS, "scope" => Arc::clone(&self.label), "answer" => answer)
            .increment(1);
    }
}

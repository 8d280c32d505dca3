//! The worker's job handler: rebuilds a stored request, calls the routes with it, and returns the response for
//! storage.

use std::error::Error;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use einmal::__private::Effect;
use einmal::__private::adapt::{AttemptTimer, Running};
use einmal::claim::Claim;
use einmal::{Context, Failure, Recovered, Reply, Run};
use futures_util::FutureExt;
use http::{Request, Response, StatusCode, response};
use http_body_util::Full;
use tower_service::Service;

use super::{Acceptor, Cancelled, Progress, stored_request};
use crate::failures::FailureCause;
use crate::operation::Operation;
use crate::replay;
use crate::route::Route;
use crate::writes::{NotStored, Responded, is_store_failure};

/// How long after its acceptance a request is still retried if this process has no route for it.
const MISSING_ROUTE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The interval between those retries.
const MISSING_ROUTE_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// A request extension that marks a stored request. The layer passes such a request through, and sets the flag. The
/// flag tells the worker whether a 404 came from the handler or from a router that has no such route.
#[derive(Clone, Default)]
pub(crate) struct StoredRequestMarker(Arc<AtomicBool>);

impl StoredRequestMarker {
    /// Returns whether `request` is a stored request, and records that it has reached the layer.
    pub(crate) fn mark<B>(request: &Request<B>) -> bool {
        request.extensions().get::<Self>().inspect(|marker| marker.0.store(true, Ordering::Relaxed)).is_some()
    }

    fn has_reached_layer(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Runs stored requests through the user's routes.
pub(super) struct Runner<S> {
    route: Arc<Route>,
    acceptor: Arc<Acceptor>,
    /// Locked only to clone the service. The mutex is needed because many services are not `Sync`.
    routes: Mutex<S>,
}

impl<S> Runner<S> {
    pub(super) const fn new(route: Arc<Route>, acceptor: Arc<Acceptor>, routes: S) -> Self {
        Self { route, acceptor, routes: Mutex::new(routes) }
    }
}

impl<S, R> Run for Runner<S>
where
    S: Service<Request<Full<Bytes>>, Response = Response<R>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<Box<dyn Error + Send + Sync>> + Send,
    R: http_body::Body<Data = Bytes> + Send + 'static,
{
    fn run_within<'a>(&'a self, context: Context, claim: &'a Claim, _: &'a AttemptTimer<'a>) -> Running<'a> {
        Box::pin(self.run(context, claim))
    }
}

impl<S, R> Runner<S>
where
    S: Service<Request<Full<Bytes>>, Response = Response<R>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<Box<dyn Error + Send + Sync>> + Send,
    R: http_body::Body<Data = Bytes> + Send + 'static,
{
    async fn run(&self, context: Context, claim: &Claim) -> Result<Effect, Failure> {
        let steps = context.steps();
        let route = &*self.route;
        // Only the worker's outbox has loaded the seeds of the IDs, and waits for no job queue.
        let sender = route.config.outbox.as_ref().map(|_| context.sender()).transpose()?;
        let mut request = request(&self.acceptor, context)?.map(Full::new);
        let writes = route.attach_writes_with(sender, claim, &steps, &mut request);
        let uri = request.uri().clone();
        let marker = StoredRequestMarker::default();
        request.extensions_mut().insert(marker.clone());
        request.extensions_mut().insert(steps.clone());
        let mut routes = self.routes.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let settings = &self.acceptor.settings;
        let has_default_retries = settings.has_default_retries();
        // Under the default retries, the last attempt fails like the others, and the worker then dead-letters it.
        let is_final =
            !has_default_retries && claim.counters.failures.saturating_add(1) >= settings.max_attempts();
        let failed = |error: Box<dyn Error + Send + Sync>| match is_final {
            true => Failure::reject(einmal::ErrorChain::new(&*error).shortened()),
            false => Failure::retry(error),
        };
        let called = AssertUnwindSafe(call(&mut routes, request, &marker)).catch_unwind().await;
        if let Err(panic) = &called {
            route.endpoint.record_failure(&claim.key, &FailureCause::from_panic(&**panic).0);
        }
        let response = match called {
            Ok(response) => response.map_err(|error| {
                let error: Box<dyn Error + Send + Sync> = error.into();
                route.endpoint.record_failure(&claim.key, &einmal::ErrorChain::new(&*error).to_string());
                failed(error)
            })?,
            Err(_)
                if (is_final && !settings.needs_recovery())
                    || (has_default_retries && route.stores_panics()) =>
            {
                tracing::error!(key = %claim.key, "the handler panicked");
                return Ok(route.panic_record().into());
            }
            // Let the worker see the panic, so that it treats the run as interrupted.
            Err(panic) => std::panic::resume_unwind(panic),
        };
        let (parts, body) = response.into_parts();
        if !marker.has_reached_layer() {
            return Err(missing_route(route, claim, uri.path(), parts.status));
        }
        if parts.extensions.get::<Cancelled>().is_some() {
            return Err(Failure::cancelled());
        }
        // The worker can't report these failures, because it stores a final response as a success.
        route.record_response(&claim.key, parts.status, &parts.extensions);
        if steps.fault().is_some() {
            // The worker replaces this failure with the step's, which parks the request or waits for the store.
            return Err(failed("a step could not be run or replayed".into()));
        }
        let is_stored_by_policy = route.config.responses.stores(&parts);
        // If the handler failed because the store was unavailable, retry, as a synchronous client would. The
        // exception is a route on which a second run needs recovery first.
        if let Some(writes) = writes.as_deref()
            && !is_stored_by_policy
            && !settings.needs_recovery()
        {
            // With the user's own pool, the store does not see the handler's errors, so it has to check.
            let failure = match writes.store_failure() {
                None => route.check_writes(writes).await.err().filter(is_store_failure),
                seen => seen,
            };
            if let Some(failure) = failure {
                return Err(failure.into());
            }
        }
        let status = parts.status;
        let is_retried = if has_default_retries { status.is_server_error() } else { !is_final };
        if !is_stored_by_policy && is_retried {
            return Err(Failure::retry(describe(&parts)));
        }
        let responded = Responded::new(&parts);
        let record = record(route, parts, body).await;
        let effect = match writes.filter(|_| is_stored_by_policy) {
            Some(writes) => match route.finish_writes(writes, responded, record.clone()).await {
                Ok(effect) => effect,
                Err(NotStored::StoreFailed(error)) => return Err(error.into()),
                Err(NotStored::MayBeTemporary) if is_final => record.into(),
                Err(reason) => return Err(failed(reason.to_string().into())),
            },
            None => record.into(),
        };
        if status.is_server_error() {
            tracing::warn!(key = %claim.key, %status, "storing a server error as the final response; see the operation's result for the cause");
        }
        Ok(effect)
    }
}

/// Describes a failed response for the log and the dead letter.
fn describe(response: &response::Parts) -> String {
    let status = response.status;
    match response.extensions.get::<FailureCause>() {
        Some(FailureCause(cause)) => format!("the handler responded with {status}: {cause}"),
        None => format!("the handler responded with {status}"),
    }
}

/// Calls `routes` with a stored request. If that does not reach the layer, it tries the request's longer paths.
async fn call<S, R>(
    routes: &mut S,
    mut request: Request<Full<Bytes>>,
    marker: &StoredRequestMarker,
) -> Result<Response<R>, S::Error>
where
    S: Service<Request<Full<Bytes>>, Response = Response<R>>,
{
    let mut longer_uris = stored_request::longer_uris(&request).into_iter();
    loop {
        poll_fn(|context| routes.poll_ready(context)).await?;
        let Some(next) = longer_uris.next() else { return routes.call(request).await };
        let response = routes.call(request.clone()).await?;
        if marker.has_reached_layer() {
            return Ok(response);
        }
        *request.uri_mut() = next;
    }
}

/// Returns the failure for a request that reached no handler. It is postponed at first, because another process may
/// have the route, for example during a deployment.
fn missing_route(route: &Route, claim: &Claim, path: &str, status: StatusCode) -> Failure {
    let problem = format!(
        "the worker's routes responded with {status} before the request reached the idempotency layer"
    );
    tracing::warn!(key = %claim.key, ?path, "{problem}: this process has no such route, or an outer layer refused the request");
    match route.config.clock.wall().since(claim.first_at) < MISSING_ROUTE_TIMEOUT {
        true => Failure::postponed(MISSING_ROUTE_RETRY_INTERVAL),
        false => Failure::park(problem),
    }
}

/// Calls the user's `recover` function for an interrupted run.
pub(super) async fn recover(
    route: Arc<Route>,
    acceptor: Arc<Acceptor>,
    context: Context,
) -> Result<Recovered, Failure> {
    let Some(recover) = &acceptor.settings.recover else { return Ok(Recovered::Unknown) };
    Ok(match recover(request(&acceptor, context)?).await?.map(Response::into_parts) {
        Recovered::Done((parts, body)) => {
            Recovered::Done(Reply::bytes(record(&route, parts, Full::new(body)).await))
        }
        Recovered::NotDone => Recovered::NotDone,
        Recovered::Unknown => Recovered::Unknown,
    })
}

/// Rebuilds the HTTP request of a job, with the extensions that handlers expect.
fn request(acceptor: &Acceptor, context: Context) -> Result<Request<Bytes>, Failure> {
    let mut request = stored_request::request(&acceptor.settings, context.delivery())?;
    request.extensions_mut().insert(Operation::accepted(&context));
    request.extensions_mut().insert(Progress(Some(context)));
    Ok(request)
}

/// Encodes a response for storage, and warns if its body cannot be stored.
async fn record<R: http_body::Body<Data = Bytes>>(route: &Route, parts: response::Parts, body: R) -> Bytes {
    let record = route.record::<R, ()>(parts, body).await.record.unwrap_or_default();
    if replay::lacks_body(&record) {
        tracing::warn!(
            max = route.max_response,
            "the response is too large or is a stream; the client will get 410 instead"
        );
    }
    record
}

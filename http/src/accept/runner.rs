//! The handler of the worker: it gives a stored request to the routes, and leaves their response to be stored.

use std::error::Error;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::Claim;
use einmal::{Context, Effect, Failure, Recovered, Reply, Run};
use futures_util::FutureExt;
use http::{Request, Response, StatusCode, response};
use http_body_util::Full;
use tower_service::Service;

use super::{Acceptor, Cancelled, Progress, stored_request};
use crate::operation::Operation;
use crate::replay;
use crate::route::Route;

/// For so long after it was accepted, and so often, a request is tried that has no route here.
const MISSING_ROUTE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const MISSING_ROUTE_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// In the extensions of a stored request. The layer lets it through, and notes that. So a router's 404 is told from a handler's.
#[derive(Clone, Default)]
pub(crate) struct StoredRequestMarker(Arc<AtomicBool>);

impl StoredRequestMarker {
    /// Whether `request` is a stored one.
    pub(crate) fn mark<B>(request: &Request<B>) -> bool {
        request
            .extensions()
            .get::<Self>()
            .inspect(|reached| reached.0.store(true, Ordering::Relaxed))
            .is_some()
    }
}

pub(super) struct Runner<S> {
    route: Arc<Route>,
    acceptor: Arc<Acceptor>,
    /// Only cloned. Many services are not `Sync`.
    routes: Mutex<S>,
}

impl<S> Runner<S> {
    pub(super) const fn new(route: Arc<Route>, acceptor: Arc<Acceptor>, routes: S) -> Self {
        Self { route, acceptor, routes: Mutex::new(routes) }
    }
}

#[async_trait]
impl<S, R> Run for Runner<S>
where
    S: Service<Request<Full<Bytes>>, Response = Response<R>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<Box<dyn Error + Send + Sync>> + Send,
    R: http_body::Body<Data = Bytes> + Send + 'static,
{
    async fn run(&self, context: Context, claim: &Claim) -> Result<Effect, Failure> {
        let (route, mut request) = (&*self.route, request(&self.acceptor, context)?.map(Full::new));
        let (writes, uri, reached) =
            (route.attach_writes(claim, &mut request), request.uri().clone(), StoredRequestMarker::default());
        request.extensions_mut().insert(reached.clone());
        let mut routes = self.routes.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let is_last = claim.counters.failures.saturating_add(1) >= self.acceptor.settings.attempts;
        let failed = |error: Box<dyn Error + Send + Sync>| match is_last {
            true => Failure::reject(einmal::ErrorChain::new(&*error).shortened()),
            false => Failure::retry(error),
        };
        poll_fn(|context| routes.poll_ready(context)).await.map_err(|error| failed(error.into()))?;

        let response = match AssertUnwindSafe(async { routes.call(request).await }).catch_unwind().await {
            Ok(response) => response.map_err(|error| failed(error.into()))?,
            Err(_) if is_last && !self.acceptor.settings.recovers() => {
                tracing::error!(key = %claim.key, "the handler panicked");
                return Ok(route.panic_record().into());
            }
            // For the worker it is a run that was cut off.
            Err(panic) => std::panic::resume_unwind(panic),
        };
        let (parts, body) = response.into_parts();
        if !reached.0.load(Ordering::Relaxed) {
            return Err(missing_route(route, claim, uri.path(), parts.status));
        }
        if parts.extensions.get::<Cancelled>().is_some() {
            return Err(Failure::cancelled());
        }
        let is_kept_by_policy = route.config.responses.keeps(&parts);
        // A client that waited would have sent it again. Not where a second run has to be asked about.
        if let Some(outage) = writes
            .as_ref()
            .filter(|_| !is_kept_by_policy && !self.acceptor.settings.recovers())
            .and_then(|writes| writes.outage())
        {
            return Err(outage.into());
        }
        if !is_kept_by_policy && !is_last {
            return Err(Failure::retry(format!("it has answered {}", parts.status)));
        }
        if parts.status.is_server_error() {
            tracing::warn!(key = %claim.key, status = %parts.status, "the handler's response is final; its result has the cause");
        }
        let record = record(route, parts, body).await;
        match writes.filter(|_| is_kept_by_policy) {
            Some(writes) => writes
                .end(record)
                .ok_or_else(|| failed("it has answered and still holds its transaction".into())),
            None => Ok(record.into()),
        }
    }
}

/// No handler has run. Another process may have the route, as during a deployment.
fn missing_route(route: &Route, claim: &Claim, path: &str, status: StatusCode) -> Failure {
    let problem = format!("the worker's routes answered {status} before they came to the layer");
    tracing::warn!(key = %claim.key, ?path, "{problem}: this process has no such route, or a layer outside has refused it");
    match route.config.clock.wall().since(claim.first_at) < MISSING_ROUTE_TIMEOUT {
        true => Failure::postponed(MISSING_ROUTE_RETRY_INTERVAL),
        false => Failure::park(problem),
    }
}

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

fn request(acceptor: &Acceptor, context: Context) -> Result<Request<Bytes>, Failure> {
    let mut request = stored_request::request(&acceptor.settings, context.delivery())?;
    request.extensions_mut().insert(Operation::accepted(&context));
    request.extensions_mut().insert(Progress(Some(context)));
    Ok(request)
}

async fn record<R: http_body::Body<Data = Bytes>>(route: &Route, parts: response::Parts, body: R) -> Bytes {
    let record = route.record::<R, ()>(parts, body).await.record.unwrap_or_default();
    if replay::lacks_body(&record) {
        tracing::warn!(
            max = route.max_response,
            "the response is too long or a stream: its client gets it without a body"
        );
    }
    record
}

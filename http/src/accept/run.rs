//! The handler of the worker: it gives a stored request to the routes, and leaves their response to be stored.

use std::error::Error;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::Claim;
use einmal::{Context, Effect, Failure, Recovered, Reply, Run};
use futures_util::FutureExt;
use http::{Request, Response, response};
use http_body_util::Full;
use tower_service::Service;

use super::{Acceptor, Cancelled, Progress, stored};
use crate::config::Route;
use crate::operation::Operation;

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
        let written = route.open(claim, &mut request);
        let mut routes = self.routes.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let is_last = claim.counters.failures.saturating_add(1) >= self.acceptor.settings.attempts;
        let failed = |error: Box<dyn Error + Send + Sync>| match is_last {
            true => Failure::reject(error.to_string()),
            false => Failure::retry(error),
        };
        poll_fn(|context| routes.poll_ready(context)).await.map_err(|error| failed(error.into()))?;

        let response = match AssertUnwindSafe(async { routes.call(request).await }).catch_unwind().await {
            Ok(response) => response.map_err(|error| failed(error.into()))?,
            Err(_) if is_last && !self.acceptor.settings.recovers() => {
                tracing::error!(key = %claim.key, "the handler panicked");
                return Ok(route.record_of_panic().into());
            }
            // For the worker it is a run that was cut off.
            Err(panic) => std::panic::resume_unwind(panic),
        };
        let (parts, body) = response.into_parts();
        if parts.extensions.get::<Cancelled>().is_some() {
            return Err(Failure::cancelled());
        }
        let counts = route.config.responses.keeps(&parts);
        if !counts && !is_last {
            return Err(Failure::retry(format!("it has answered {}", parts.status)));
        }
        let record = record(route, parts, body).await;
        match written.filter(|_| counts) {
            Some(written) => written
                .end(record)
                .ok_or_else(|| failed("it has answered and still holds its transaction".into())),
            None => Ok(record.into()),
        }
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
    let mut request = stored::request(&acceptor.settings, context.delivery())?;
    request.extensions_mut().insert(Operation::accepted(&context));
    request.extensions_mut().insert(Progress(Some(context)));
    Ok(request)
}

async fn record<R: http_body::Body<Data = Bytes>>(route: &Route, parts: response::Parts, body: R) -> Bytes {
    route.record::<R, ()>(parts, body).await.record.unwrap_or_default()
}

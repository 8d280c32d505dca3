//! `IdempotencyService`, the tower service that `IdempotencyLayer` wraps around a handler.

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use einmal::Mode;
use http::{Method, Request, Response};
use tower_service::Service;

use crate::accept::StoredRequestMarker;
use crate::body::Body;
use crate::config::ScopeRule;
use crate::future::ResponseFuture;
use crate::identify::{Caller, authenticate};
use crate::request::handle;
use crate::route::Route;

/// A service that runs the inner service once per idempotency key. Created by
/// [`IdempotencyLayer`](crate::IdempotencyLayer).
#[derive(Clone)]
pub struct IdempotencyService<S> {
    inner: S,
    route: Arc<Route>,
}

impl<S> IdempotencyService<S> {
    pub(crate) const fn new(inner: S, route: Arc<Route>) -> Self {
        Self { inner, route }
    }
}

impl<S: Clone> IdempotencyService<S> {
    /// Returns the instance that `poll_ready` was called on, and leaves a clone in its place.
    fn take_ready(&mut self) -> S {
        let next = self.inner.clone();
        std::mem::replace(&mut self.inner, next)
    }

    /// Deduplicates the request, or passes it through. `caller` is set if the request is already authenticated.
    fn dispatch<B, R>(
        &mut self,
        mut request: Request<B>,
        caller: Option<Caller>,
    ) -> ResponseFuture<S::Future, R, S::Error>
    where
        S: Service<Request<Body<B>>, Response = Response<R>> + Send + 'static,
        S::Future: Send + 'static,
        S::Error: Send + 'static,
        B: http_body::Body<Data = Bytes> + Send + 'static,
        R: http_body::Body<Data = Bytes> + Send + 'static,
    {
        let config = &self.route.config;
        // A handler that uses an inbox, an outbox or progress reports needs those extensions in every mode.
        let needs_no_extensions =
            config.inboxes.is_none() && config.outbox.is_none() && self.route.acceptor.is_none();
        let is_off = config.mode.get() == Mode::Off && needs_no_extensions;
        // On a long-running route, a key would turn the response of a PUT or DELETE into a 202.
        let has_optional_key = self.route.acceptor.is_none()
            && config.optional_methods.contains(request.method())
            && request.headers().contains_key(&config.header);
        let is_covered = has_optional_key || config.methods.contains(request.method());
        if is_off && is_covered {
            self.route.attach_unclaimed_steps(None, request.extensions_mut());
        }
        if is_off || !is_covered {
            return ResponseFuture::pass_through(self.inner.call(request.map(Body::unread)));
        }
        let inner = self.take_ready();
        ResponseFuture::handled(Box::pin(handle(Arc::clone(&self.route), inner, request, caller)))
    }
}

impl<S: fmt::Debug> fmt::Debug for IdempotencyService<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdempotencyService").field("inner", &self.inner).finish_non_exhaustive()
    }
}

impl<S, B, R> Service<Request<B>> for IdempotencyService<S>
where
    S: Service<Request<Body<B>>, Response = Response<R>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    R: http_body::Body<Data = Bytes> + Send + 'static,
{
    type Response = Response<Body<R>>;
    type Error = S::Error;
    type Future = ResponseFuture<S::Future, R, S::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        // A stored request has no credentials. It was authenticated when it was accepted.
        if StoredRequestMarker::mark(&request) {
            return ResponseFuture::pass_through(self.inner.call(request.map(Body::unread)));
        }
        let config = &self.route.config;
        let is_guarded = config.authenticates && matches!(config.scope, ScopeRule::Resolver(_));
        // A browser sends its CORS preflight without credentials.
        if !is_guarded || request.method() == Method::OPTIONS {
            return self.dispatch::<B, R>(request, None);
        }
        let route = Arc::clone(&self.route);
        let mut ready = Self::new(self.take_ready(), Arc::clone(&route));
        ResponseFuture::handled(Box::pin(async move {
            let (parts, body) = request.into_parts();
            let caller = match authenticate(&route, &parts).await {
                Ok(caller) => caller,
                Err(problem) => return Ok(route.refuse(&problem)),
            };
            ready.dispatch::<B, R>(Request::from_parts(parts, body), Some(caller)).await
        }))
    }
}

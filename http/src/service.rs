//! `IdempotencyService`, the tower service that `IdempotencyLayer` wraps around a handler.

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use einmal::Mode;
use http::{Request, Response};
use tower_service::Service;

use crate::accept::StoredRequestMarker;
use crate::body::Body;
use crate::future::ResponseFuture;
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

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let config = &self.route.config;
        // A handler that uses an inbox, an outbox or progress reports needs those extensions in every mode.
        let needs_no_extensions =
            config.inboxes.is_none() && config.outbox.is_none() && self.route.acceptor.is_none();
        let is_off = config.mode.get() == Mode::Off && needs_no_extensions;
        let needs_key = config.methods.contains(request.method());
        if is_off && needs_key {
            self.route.attach_unclaimed_steps(None, request.extensions_mut());
        }
        if StoredRequestMarker::mark(&request) || is_off || !needs_key {
            return ResponseFuture::pass_through(self.inner.call(request.map(Body::unread)));
        }
        // Call the instance that `poll_ready` was called on, and leave a clone in its place.
        let next = self.inner.clone();
        let inner = std::mem::replace(&mut self.inner, next);
        ResponseFuture::handled(Box::pin(handle(Arc::clone(&self.route), inner, request)))
    }
}

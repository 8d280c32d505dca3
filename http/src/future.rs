//! The response future of `IdempotencyService`.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use http::Response;
use pin_project_lite::pin_project;

use crate::body::Body;

pin_project! {
    /// The response future of an [`IdempotencyService`](crate::IdempotencyService).
    ///
    /// Dropping it does not cancel a handler that runs [detached](crate::Execution::Detached).
    pub struct ResponseFuture<F, R, E> {
        #[pin]
        kind: Kind<F, R, E>,
    }
}

pin_project! {
    #[project = KindProjection]
    enum Kind<F, R, E> {
        PassThrough { #[pin] future: F },
        Handled { future: BoxFuture<'static, Result<Response<Body<R>>, E>> },
    }
}

impl<F, R, E> ResponseFuture<F, R, E> {
    pub(crate) const fn pass_through(future: F) -> Self {
        Self { kind: Kind::PassThrough { future } }
    }

    pub(crate) const fn handled(future: BoxFuture<'static, Result<Response<Body<R>>, E>>) -> Self {
        Self { kind: Kind::Handled { future } }
    }
}

impl<F: Future<Output = Result<Response<R>, E>>, R, E> Future for ResponseFuture<F, R, E> {
    type Output = Result<Response<Body<R>>, E>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match self.project().kind.project() {
            KindProjection::PassThrough { future } => {
                let result = ready!(future.poll(context));
                Poll::Ready(result.map(|response| response.map(Body::unread)))
            }
            KindProjection::Handled { future } => future.as_mut().poll(context),
        }
    }
}

impl<F, R, E> fmt::Debug for ResponseFuture<F, R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResponseFuture").finish_non_exhaustive()
    }
}

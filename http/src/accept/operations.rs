//! The tower service that clients call to poll or cancel a long-running operation.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Method, Request, Response, StatusCode, header, request};
use http_body_util::Empty;
use tower_service::Service;

use super::Acceptor;
use super::address::RESULT_SUFFIX;
use super::admission::queue_problem;
use super::prefer::Prefer;
use crate::body::Body;
use crate::identify::authenticate;
use crate::problem::Problem;
use crate::route::Route;

type OperationResponse = Response<Body<Empty<Bytes>>>;

/// Serves the status and result of the operations of an [`Accepting`](crate::Accepting).
///
/// With axum: `router.nest_service("/operations", operations)`.
///
/// The 202 for an operation names two URLs, in its `Operation-Location` and `Location` headers.
///
/// | request | response |
/// |---|---|
/// | `GET` on `Operation-Location` | 200 with JSON, whose `status` is `running`, `succeeded`, `failed`, `interrupted` or `canceled` |
/// | `DELETE` on `Operation-Location` | requests cancellation; the same JSON, with 202 while the operation runs |
/// | `GET` on `Location` | 202 while the operation runs, then the stored response, or 410 if that was too large to store |
/// | another caller's operation, or an expired one | 404 |
///
/// `GET` requests support `Prefer: wait`.
///
/// Both URLs work in every process as soon as the 202 is sent. They cannot be guessed, but the idempotency key can be
/// read from them. Azure's pollers need an absolute URL in [`Accept::new`](crate::Accept::new).
///
/// In the status, `response` has the response's status and headers, and `error` has problem details.
#[derive(Clone)]
pub struct Operations(Arc<Route>, Arc<Acceptor>);

impl Operations {
    pub(super) const fn new(route: Arc<Route>, acceptor: Arc<Acceptor>) -> Self {
        Self(route, acceptor)
    }

    async fn respond(&self, request: request::Parts) -> Result<OperationResponse, Problem> {
        let route = &*self.0;
        let acceptor = &*self.1;
        let arrived = self.0.config.clock.monotonic();
        let path = request.uri.path().trim_end_matches('/');
        let (path, is_result) = path.strip_suffix(RESULT_SUFFIX).map_or((path, false), |path| (path, true));
        let cancels = request.method == Method::DELETE && !is_result;
        let allowed = if is_result { "GET, HEAD" } else { "GET, HEAD, DELETE" };
        if request.method == Method::OPTIONS {
            return Ok(not_allowed(route, allowed));
        }
        let caller = authenticate(route, &request).await?;
        if !cancels && ![Method::GET, Method::HEAD].contains(&request.method) {
            return Ok(not_allowed(route, allowed));
        }
        let scope = caller.into_scope(route)?;
        let segment = path.rsplit('/').next().unwrap_or_default();
        let key = acceptor.addresses.decode_key(scope, segment).await?.ok_or_else(not_found)?;
        let jobs = acceptor.jobs.in_scope(key.scope().clone());
        let id = key.id().as_str();
        let prefer = Prefer::from_headers(&request.headers);
        if let Some(max_wait) = prefer.max_wait().filter(|_| !cancels) {
            acceptor.wait(route, &key, arrived.saturating_add(max_wait)).await;
        }
        let status = if cancels { jobs.cancel(id).await } else { jobs.status(id).await };
        let status = status.map_err(|error| queue_problem(&key, &error))?.ok_or_else(not_found)?;

        let address = acceptor.addresses.status_address(&key, &request).await?;
        let mut response = match is_result {
            true => acceptor.result_response(route, &address, &status),
            false => acceptor.status_response(
                route,
                &address,
                &status,
                if cancels { StatusCode::ACCEPTED } else { StatusCode::OK },
            ),
        };
        // The stored response was made for a POST. Whatever its headers say, a shared cache must not store it for
        // this GET.
        response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if !cancels {
            prefer.set_applied_header(status.is_open(), response.headers_mut());
        }
        Ok(response)
    }
}

fn not_found() -> Problem {
    let detail = "this caller has no operation at this address, or the operation has expired";
    Problem::new(StatusCode::NOT_FOUND, "operation-unknown", "Operation not found", detail)
}

fn not_allowed(route: &Route, allowed: &'static str) -> OperationResponse {
    let problem =
        Problem::new(StatusCode::METHOD_NOT_ALLOWED, "method-not-allowed", "Method not allowed", allowed);
    let mut response = problem.response(route.config.type_base.as_deref());
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allowed));
    response
}

impl fmt::Debug for Operations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Operations").field(&self.1.jobs.name()).finish()
    }
}

impl<B> Service<Request<B>> for Operations {
    type Response = OperationResponse;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<OperationResponse, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let this = self.clone();
        let (request, _) = request.into_parts();
        Box::pin(async move {
            let result = this.respond(request).await;
            Ok(result.unwrap_or_else(|problem| problem.response(this.0.config.type_base.as_deref())))
        })
    }
}

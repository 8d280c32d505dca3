//! Handles a request in accept-first mode: stores it as a job, then responds with 202 or the result.
//!
//! Invariant: A 202 is sent only after the request is stored.
//! Tested by `no_202_is_sent_before_the_request_is_stored`.

use std::time::Duration;

use bytes::Bytes;
use einmal::__private::log_repeated;
use einmal::jobs::{Enqueued, JobError, Status};
use einmal::{DedupKey, Fingerprint};
use http::{Response, request};

use super::prefer::Prefer;
use super::{Acceptor, Respond, stored_request};
use crate::body::Body;
use crate::problem::{self, Problem};
use crate::replay::REPLAYED;
use crate::route::Route;

/// Stores the request unless its key is known, and responds with the state of its operation.
///
/// `arrived` is the monotonic time at which the request arrived.
pub(crate) async fn accept<R>(
    route: &Route,
    acceptor: &Acceptor,
    (key, fingerprint): (DedupKey, Fingerprint),
    (request, body): (request::Parts, Bytes),
    arrived: Duration,
) -> Result<Response<Body<R>>, Problem> {
    let address = acceptor.addresses.status_address(&key, &request).await?;
    let existing_status = store_request(route, acceptor, &key, fingerprint, &request, body).await?;
    route.count_request(if existing_status.is_none() {
        "accepted"
    } else if existing_status.as_ref().is_some_and(Status::is_open) {
        "running"
    } else {
        "replayed"
    });

    let prefer = Prefer::from_headers(&request.headers);
    let is_first = existing_status.is_none();
    let max_wait = prefer.max_wait().or(match acceptor.settings.respond.unwrap_or_default() {
        Respond::WhenDone => None,
        Respond::AtOnce => Some(Duration::ZERO),
        Respond::Within(time) => Some(time),
    });
    let final_status = match existing_status.filter(|status| !status.is_open()) {
        None => {
            acceptor
                .wait(route, &key, max_wait.map_or(Duration::MAX, |time| arrived.saturating_add(time)))
                .await
        }
        final_status => final_status,
    };
    let mut response = match &final_status {
        Some(status) => acceptor.result_response(route, &address, status),
        // This client does not expect a 202 and would treat it as the final response, so it gets 409 instead.
        None if max_wait.is_none() => {
            problem::in_progress(acceptor.settings.retry_after).response(route.config.type_base.as_deref())
        }
        None => acceptor.accepted_response(&address),
    };
    // The result is always read from the store, but for the first request it is not a replay.
    if is_first {
        response.headers_mut().remove(REPLAYED);
    }
    prefer.set_applied_header(final_status.is_none(), response.headers_mut());
    Ok(response)
}

/// Enqueues the request. Returns the operation's status if the key was already known.
async fn store_request(
    route: &Route,
    acceptor: &Acceptor,
    key: &DedupKey,
    fingerprint: Fingerprint,
    request: &request::Parts,
    body: Bytes,
) -> Result<Option<Status>, Problem> {
    let job = stored_request::job(&acceptor.settings, key, request, body).map_err(|category| {
        tracing::error!(%key, ?category, "cannot serialize the caller as JSON; refusing the request");
        problem::internal_error("caller-invalid", "the request cannot be stored and was not processed")
    })?;
    let _permit = route.claim_permits.acquire().await;
    let _task_token = route.config.tasks.enter().ok_or_else(problem::draining)?;
    let jobs = acceptor.jobs.in_scope(key.scope().clone());
    match jobs.enqueue(job.compared_by(Some(fingerprint))).await {
        Ok(Enqueued::New) => Ok(None),
        Ok(Enqueued::Known(status)) => {
            if let Some(duplicates) = acceptor.duplicates.get() {
                duplicates.increment();
            }
            Ok(Some(status))
        }
        Err(JobError::InProgress(_)) => Err(problem::in_progress(acceptor.settings.retry_after)),
        Err(JobError::Conflict(_)) => {
            tracing::warn!(%key, "idempotency key reused with a different request");
            Err(problem::key_reused())
        }
        Err(error) => Err(queue_problem(key, &error)),
    }
}

/// Logs a queue error and converts it into the problem for the client.
pub(super) fn queue_problem(key: &DedupKey, error: &JobError) -> Problem {
    log_repeated!(error, error;
        %key, %error, "queue operation failed; refusing the request");
    problem::from_job_error(error)
}

impl Acceptor {
    /// Waits for the operation to end, and returns its final status.
    ///
    /// Returns `None` if `until` passes first, too many requests are already waiting, or the server is shutting down.
    pub(super) async fn wait(&self, route: &Route, key: &DedupKey, until: Duration) -> Option<Status> {
        let jobs = self.jobs.in_scope(key.scope().clone());
        let id = key.id().as_str();
        let left =
            Some(until.saturating_sub(route.config.clock.monotonic())).filter(|left| !left.is_zero())?;
        let _permit = route.waiter_permits.try_acquire().ok()?;
        let status = tokio::select! {
            biased;
            status = jobs.wait(id, left) => status,
            () = self.worker_ended.get()?.cancelled() => jobs.wait(id, Duration::ZERO).await,
            () = route.config.tasks.drain_started() => return None,
        };
        status.ok()?.filter(|status| !status.is_open())
    }
}

//! The path of a request on a route that accepts, from when it has been read.

use std::time::Duration;

use bytes::Bytes;
use einmal::jobs::{Enqueued, JobError, Status};
use einmal::{DedupKey, Fingerprint};
use http::{Response, request};

use super::prefer::Prefer;
use super::{Acceptor, Respond, stored_request};
use crate::body::Body;
use crate::problem::{self, Problem};
use crate::replay::REPLAYED;
use crate::route::Route;

/// Stores the request unless its key is known, and answers with how its operation stands. `arrived` is when it came.
pub(crate) async fn accept<R>(
    route: &Route,
    acceptor: &Acceptor,
    (key, fingerprint): (DedupKey, Fingerprint),
    (request, body): (request::Parts, Bytes),
    arrived: Duration,
) -> Result<Response<Body<R>>, Problem> {
    let address = acceptor.addresses.status_address(&key).await?;
    let known = store(route, acceptor, &key, fingerprint, &request, body).await?;
    route.count(if known.is_none() {
        "accepted"
    } else if known.as_ref().is_some_and(Status::is_open) {
        "running"
    } else {
        "replayed"
    });

    let (prefer, is_first) = (Prefer::from_headers(&request.headers), known.is_none());
    let max_wait = prefer.max_wait().or(match acceptor.settings.respond {
        Respond::WhenDone => None,
        Respond::AtOnce => Some(Duration::ZERO),
        Respond::Within(time) => Some(time),
    });
    let ended = match known.filter(|status| !status.is_open()) {
        None => {
            acceptor
                .wait(route, &key, max_wait.map_or(Duration::MAX, |time| arrived.saturating_add(time)))
                .await
        }
        ended => ended,
    };
    let mut response = match &ended {
        Some(status) => acceptor.result(route, &address, status),
        // It would take a 202 for the end.
        None if max_wait.is_none() => {
            problem::in_progress(acceptor.settings.retry_after).response(route.config.type_base.as_deref())
        }
        None => acceptor.accepted(&address),
    };
    if is_first {
        response.headers_mut().remove(REPLAYED);
    }
    prefer.applied(ended.is_none(), response.headers_mut());
    Ok(response)
}

/// How the operation stands if it came before.
async fn store(
    route: &Route,
    acceptor: &Acceptor,
    key: &DedupKey,
    fingerprint: Fingerprint,
    request: &request::Parts,
    body: Bytes,
) -> Result<Option<Status>, Problem> {
    let job = stored_request::job(&acceptor.settings, key, request, body).map_err(|category| {
        tracing::error!(%key, ?category, "the caller can't be written as JSON; the request is refused");
        problem::failed("caller-invalid", "the request can't be stored; nothing was done")
    })?;
    let _permit = route.claim_permits.acquire().await;
    let _entered = route.config.tasks.enter().ok_or_else(problem::draining)?;
    match acceptor.jobs.in_scope(key.scope().clone()).enqueue(job.compared_by(Some(fingerprint))).await {
        Ok(Enqueued::New) => Ok(None),
        Ok(Enqueued::Known(status)) => Ok(Some(status)),
        Ok(Enqueued::InProgress) => Err(problem::in_progress(acceptor.settings.retry_after)),
        Ok(Enqueued::Conflict) => {
            tracing::warn!(%key, "the idempotency key came back with another request");
            Err(problem::key_reused())
        }
        Err(error) => Err(refused(key, &error)),
    }
}

pub(super) fn refused(key: &DedupKey, error: &JobError) -> Problem {
    tracing::error!(%key, %error, "the request is refused");
    problem::from_job_error(error)
}

impl Acceptor {
    /// How the operation has ended, if it does before `until` and there is a place to wait.
    pub(super) async fn wait(&self, route: &Route, key: &DedupKey, until: Duration) -> Option<Status> {
        let (jobs, id) = (self.jobs.in_scope(key.scope().clone()), key.id().as_str());
        let left =
            Some(until.saturating_sub(route.config.clock.monotonic())).filter(|left| !left.is_zero())?;
        let _permit = route.waiting.try_acquire().ok()?;
        let status = tokio::select! {
            biased;
            status = jobs.wait(id, left) => status,
            () = self.worker_ended.get()?.cancelled() => jobs.wait(id, Duration::ZERO).await,
            () = route.config.tasks.closed() => return None,
        };
        status.ok()?.filter(|status| !status.is_open())
    }
}

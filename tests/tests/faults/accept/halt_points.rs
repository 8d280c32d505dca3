//! Halts one accepted request at a chosen step, so that a test can kill the server at exactly that point.
//!
//! All other requests continue, so the kill interrupts them at random points.

use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, SettleAnswer};
use einmal::store::LocalState;
use einmal::store::queue::{AcceptAnswer, AcceptRequest};
use einmal::{DedupKey, DedupStore, StoreError, TransactionalStore, TxAnswer};
use einmal_test_support::hooks::{Hooks, TxHooks};
use futures_util::{StreamExt, stream};
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use serde::{Deserialize, Serialize};

/// Marks a response of which only the first half is sent.
pub(super) const TRUNCATED_HEADER: &str = "x-half";

/// A step in the life of an accepted request at which it can be halted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Step {
    /// The layer has read a part of the body.
    InBody,
    /// The request has been read, but not stored.
    BeforeWrite,
    /// The request is stored, but the 202 has not been sent.
    AfterWrite,
    /// A worker has taken the request from the queue, but has not claimed its key.
    BeforeClaim,
    /// The handler has written its row, but the transaction is not committed.
    InHandler,
    /// The transaction is committed, but the worker has not received the store's response.
    AfterCommit,
    /// Half of the status response has been sent.
    InStatus,
    /// Half of the result response has been sent.
    InResult,
}

/// The step and the key to halt at, and the file that is created when the request has halted.
#[derive(Debug)]
pub(super) struct Halt(pub(super) Option<(Step, String)>, pub(super) PathBuf);

impl Halt {
    fn is_selected(&self, step: Step, id: &str) -> bool {
        self.0.as_ref().is_some_and(|(halt_step, key)| (*halt_step, &**key) == (step, id))
    }

    fn signal_halted(&self) {
        std::fs::write(&self.1, "").unwrap();
    }

    /// Hangs forever if `step` and one of `keys` are the selected halt point.
    pub(super) async fn halt_if_selected(&self, step: Step, keys: &[DedupKey]) {
        if keys.iter().any(|key| self.is_selected(step, key.id().as_str())) {
            self.signal_halted();
            std::future::pending::<()>().await;
        }
    }
}

/// Implements the halt points in request and response bodies. It recognizes the request to halt by its idempotency
/// key, which the clients also send when they poll.
pub(super) async fn halt_middleware(State(halt): State<Arc<Halt>>, request: Request, next: Next) -> Response {
    let id = request.headers().get("idempotency-key").map_or("", |id| id.to_str().unwrap());
    let step = match *request.method() {
        Method::POST => Step::InBody,
        _ if request.uri().path().ends_with("/result") => Step::InResult,
        _ => Step::InStatus,
    };
    if !halt.is_selected(step, id) {
        return next.run(request).await;
    }
    if step == Step::InBody {
        // The client sends only half of the body.
        let signal = move |frame| {
            halt.signal_halted();
            frame
        };
        return next.run(request.map(|body| Body::new(body.map_frame(signal)))).await;
    }
    let response = next.run(request).await;
    if response.status() == StatusCode::ACCEPTED {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    let body = to_bytes(body, usize::MAX).await.unwrap();
    parts.headers.insert(http::header::CONTENT_LENGTH, body.len().into());
    parts.headers.insert(TRUNCATED_HEADER, 1.into());
    halt.signal_halted();
    let half = stream::iter([std::io::Result::Ok(body.slice(..body.len() / 2))]);
    Response::from_parts(parts, Body::from_stream(half.chain(stream::pending())))
}

/// A store wrapper that implements the halt points around store calls.
#[derive(Debug)]
pub(super) struct HaltingStore<S> {
    pub(super) store: S,
    pub(super) halt: Arc<Halt>,
    /// If this is `false`, `sync_starts` does nothing, so a power loss can erase the record of a handler's start.
    pub(super) syncs_starts: bool,
}

#[async_trait]
impl<S: DedupStore> Hooks for HaltingStore<S> {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.store
    }

    fn local_state(&self) -> Option<&LocalState> {
        self.store.local_state()
    }

    fn hooks_queue(&self) -> bool {
        true
    }

    async fn accept(&self, requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>, StoreError> {
        let keys = Vec::from_iter(requests.iter().map(|request| request.key.clone()));
        self.halt.halt_if_selected(Step::BeforeWrite, &keys).await;
        let responses = self.wrapped_queue().accept(requests).await?;
        self.halt.halt_if_selected(Step::AfterWrite, &keys).await;
        Ok(responses)
    }

    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer, StoreError>> {
        let keys = Vec::from_iter(requests.iter().map(|request| request.key.clone()));
        self.halt.halt_if_selected(Step::BeforeClaim, &keys).await;
        self.store.claim_many(requests).await
    }

    fn syncs_starts(&self) -> bool {
        self.syncs_starts
    }
}

#[async_trait]
impl<S: TransactionalStore> TxHooks for HaltingStore<S> {
    type Store = S;

    fn transactional(&self) -> &S {
        &self.store
    }

    async fn after_commit(&self, claim: &Claim, response: &TxAnswer) {
        if matches!(response, TxAnswer::Settled(SettleAnswer::Applied(_))) {
            self.halt.halt_if_selected(Step::AfterCommit, std::slice::from_ref(&claim.key)).await;
        }
    }
}

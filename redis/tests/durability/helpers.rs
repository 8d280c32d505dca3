//! Helpers for the durability tests.

use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use einmal::claim::{Claim, ClaimAnswer, Fence, SettleAnswer, Standing};
use einmal::store::queue::{AcceptRequest, Entry, EntryId, QueueName};
use einmal::{DedupStoreExt, StoreError, StoreErrorKind};
use einmal_redis::{RedisConfigBuilder, RedisStore};
use einmal_services::redis::Flavour;
use einmal_test_support::logs::TraceCapture;
use tokio::task::JoinHandle;

pub(crate) use crate::common::{WAIT_TIMEOUT, record_name};
use crate::common::{key, request};

pub(crate) const COMPLETED: SettleAnswer = SettleAnswer::Applied(Standing::Completed);

/// Renames `CONFIG`, as hosted servers do. A test can then stop the server's syncs without the store noticing the
/// setting.
pub(crate) const HIDDEN_CONFIG: &str = "rename-command CONFIG hidden";

/// Runs `test` on a single thread, so that the store does nothing while the test starts a server.
pub(crate) fn run(flavour: Flavour, test: impl AsyncFnOnce(&Path)) {
    let Some(program) = flavour.program_or_skip() else { return };
    TraceCapture::start_at_level(tracing::Level::WARN);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let test = async { tokio::time::timeout(WAIT_TIMEOUT, Box::pin(test(&program))).await };
    assert!(runtime.block_on(test).is_ok(), "the test timed out");
}

/// Repeats `call` for as long as the store reports that it is unavailable.
pub(crate) async fn retry_while_unavailable<T, F: Future<Output = Result<T, StoreError>>>(
    call: impl Fn() -> F,
) -> Result<T, StoreError> {
    loop {
        match call().await {
            Err(error) if error.kind() == StoreErrorKind::Unavailable => {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            response => return response,
        }
    }
}

pub(crate) async fn connect(config: RedisConfigBuilder) -> Result<RedisStore, StoreError> {
    RedisStore::connect(config.build().unwrap()).await
}

#[track_caller]
pub(crate) fn assert_refused<T: Debug>(
    response: Result<T, StoreError>,
    kind: StoreErrorKind,
    expected: &str,
) {
    let error = response.unwrap_err();
    assert!(
        error.kind() == kind && error.to_string().contains(expected),
        "expected {kind:?} with {expected:?}: {error:?}"
    );
}

#[track_caller]
pub(crate) fn acquired(response: Result<ClaimAnswer, StoreError>) -> Claim {
    match response {
        Ok(ClaimAnswer::Acquired(claim)) => claim,
        other => panic!("not acquired: {other:?}"),
    }
}

pub(crate) async fn claim(store: &RedisStore, id: &str) -> Claim {
    acquired(store.claim(request(id)).await)
}

/// Claims and completes a key.
pub(crate) async fn claim_and_complete(store: &RedisStore, id: &str) -> Claim {
    let claim = claim(store, id).await;
    assert_eq!(store.complete(&claim, None).await.unwrap(), COMPLETED);
    claim
}

pub(crate) async fn claim_and_release(store: &RedisStore, id: &str) {
    store.release(&claim(store, id).await, Duration::ZERO).await.unwrap();
}

/// Completes `claim` in a spawned task, retrying the same call until it gets a response.
pub(crate) fn spawn_completion(store: &RedisStore, claim: &Claim) -> JoinHandle<SettleAnswer> {
    let (store, claim) = (store.clone(), claim.clone());
    tokio::spawn(async move { retry_while_unavailable(|| store.complete(&claim, None)).await.unwrap() })
}

/// Returns whether a claim for `id` finds a completed outcome.
pub(crate) async fn is_completed(store: &RedisStore, id: &str) -> bool {
    let request = request(id);
    matches!(
        retry_while_unavailable(|| store.claim(request.clone())).await.unwrap(),
        ClaimAnswer::Completed(_)
    )
}

pub(crate) fn accept_request(id: &str) -> AcceptRequest {
    let entry = Entry {
        queue: QueueName::new("q").unwrap(),
        id: EntryId::named(&key(id), Fence::new(0), "entry"),
        order: 0,
        delay: Duration::ZERO,
        body: Bytes::from_static(b"body"),
    };
    AcceptRequest { key: key(id), fingerprint: None, failed_in: None, entry }
}

pub(crate) async fn skip_time(seconds: u64) {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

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
use einmal_services::wait::until_async;
use tokio::task::JoinHandle;

use crate::common::{Node, key, request};

pub(crate) const COMPLETED: SettleAnswer = SettleAnswer::Applied(Standing::Completed);

/// The deadline for a test, and for any condition that it waits for.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(50);

/// Renames `CONFIG`, as hosted servers do. A test can then stop the server's syncs without the store noticing the
/// setting.
pub(crate) const HIDDEN_CONFIG: &str = "rename-command CONFIG hidden";

/// Runs `test` on a single thread, so that the store does nothing while the test starts a server.
pub(crate) fn run(flavour: Flavour, test: impl AsyncFnOnce(&Path)) {
    let Some(program) = flavour.program_or_skip() else { return };
    crate::log::listen();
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

/// Returns the Redis key of a record.
pub(crate) fn record_name(id: &str) -> String {
    format!("{{einmal}}:1:s:{id}")
}

impl Node {
    /// Returns one field of `INFO`.
    pub(crate) async fn info(&self, field: &str) -> String {
        let info: String = self.query("INFO").await;
        let value = info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        value.unwrap_or_default().to_owned()
    }

    /// Stops the server from syncing. The server must have been started with [`HIDDEN_CONFIG`].
    pub(crate) async fn stop_syncs(&self) {
        self.query::<()>("hidden SET appendfsync no").await;
    }

    pub(crate) async fn resume_syncs(&self) {
        self.query::<()>("hidden SET appendfsync always").await;
    }

    /// Returns `true` once the server has `waiting` blocked clients, or `false` if `call` finishes first.
    pub(crate) async fn blocks<T>(&self, call: &JoinHandle<T>, waiting: u32) -> bool {
        until_async("the call to block or finish", WAIT_TIMEOUT, async || {
            call.is_finished() || self.info("blocked_clients").await == waiting.to_string()
        })
        .await;
        !call.is_finished()
    }

    /// Returns whether the server has an outcome for `id`, synced or not.
    pub(crate) async fn has_outcome(&self, id: &str) -> bool {
        // Byte 1 of a record is its phase, and 4 means completed.
        self.query::<Vec<u8>>(&format!("GETRANGE {} 1 1", record_name(id))).await == [4]
    }

    /// Moves the clock by more than 5 s and waits for the change, because Valkey only reads the wall clock
    /// periodically.
    pub(crate) async fn move_clock(&self, time: &str) {
        let before = self.now().await;
        self.set_clock(time);
        until_async("the clock to move", WAIT_TIMEOUT, async || {
            self.now().await.abs_diff(before) > 5_000_000
        })
        .await;
    }

    pub(crate) async fn follow(&self, primary: &Self) {
        self.query::<()>(&format!("REPLICAOF 127.0.0.1 {}", primary.server.port)).await;
        until_async("the replication link", WAIT_TIMEOUT, async || {
            self.info("master_link_status").await == "up"
        })
        .await;
    }
}

pub(crate) async fn skip_time(seconds: u64) {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

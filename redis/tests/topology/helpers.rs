//! Helpers for the topology tests.

use std::path::Path;
use std::time::Duration;

use einmal::claim::{Claim, ClaimAnswer, SettleAnswer, SettleRequest, Standing, Transition};
use einmal::{DedupStore, StoreError};
use einmal_redis::{RedisConfig, RedisConfigBuilder, RedisStore};
use einmal_services::redis::Flavour;
use einmal_services::wait::until_async;
use redis::{FromRedisValue, RedisResult};

use crate::common::{Node, request};

/// The deadline for conditions that tests wait for.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// Runs a test on Redis and on Valkey concurrently.
pub(crate) fn on_redis_and_valkey(test: impl AsyncFn(&Path) + Sync) {
    let run = |program: &Path| {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test(program));
    };
    std::thread::scope(|scope| {
        for flavour in Flavour::ALL {
            let Some(program) = flavour.program_or_skip() else { continue };
            let name = format!("{} on {flavour:?}", std::thread::current().name().unwrap());
            std::thread::Builder::new().name(name).spawn_scoped(scope, move || run(&program)).unwrap();
        }
    });
}

/// Runs a command that the server may refuse.
pub(crate) async fn try_command<T: FromRedisValue>(address: &str, line: &str) -> RedisResult<T> {
    let settings =
        redis::AsyncConnectionConfig::new().set_response_timeout(None).set_connection_timeout(None);
    let mut connection =
        redis::Client::open(address)?.get_multiplexed_async_connection_with_config(&settings).await?;
    redis::Cmd::new().arg(line.split(' ').collect::<Vec<_>>()).query_async(&mut connection).await
}

pub(crate) async fn until_reply_contains(node: &Node, line: &str, expected: &str) {
    // A Sentinel that promotes the node closes its client connections, so a poll can fail.
    until_async(expected, WAIT_TIMEOUT, async || {
        try_command::<String>(&node.server.address(), line).await.is_ok_and(|reply| reply.contains(expected))
    })
    .await;
}

pub(crate) fn config(address: impl AsRef<str>) -> RedisConfigBuilder {
    RedisConfig::builder(address).timeout(Duration::from_secs(60))
}

pub(crate) async fn open(config: RedisConfigBuilder) -> RedisStore {
    RedisStore::connect(config.build().unwrap()).await.unwrap()
}

pub(crate) async fn assert_connect_fails(config: RedisConfigBuilder, expected: &str) -> StoreError {
    let error = RedisStore::connect(config.build().unwrap()).await.unwrap_err();
    assert!(error.to_string().contains(expected), "{expected:?} is not in: {error}");
    assert!(!format!("{error:?}").contains("hush"), "a secret is in: {error:?}");
    error
}

pub(crate) fn ids(start: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{start}{number}")).collect()
}

pub(crate) async fn claim(store: &RedisStore, ids: &[impl AsRef<str>]) -> Vec<Claim> {
    let responses = store.claim_many(ids.iter().map(|id| request(id.as_ref())).collect()).await;
    let acquired = |response| match response {
        Ok(ClaimAnswer::Acquired(claim)) => claim,
        other => panic!("not acquired: {other:?}"),
    };
    responses.into_iter().map(acquired).collect()
}

/// Returns a completion for each claim, with the claim's ID as its result.
pub(crate) fn completions(claims: &[Claim], group: Option<u32>) -> Vec<SettleRequest> {
    let complete = |claim: &Claim| {
        let result = Some(claim.key.id().as_str().to_owned().into());
        SettleRequest { claim: claim.clone(), verb: Transition::Complete { result }, group }
    };
    claims.iter().map(complete).collect()
}

pub(crate) fn assert_all_completed(responses: Vec<Result<SettleAnswer, StoreError>>) {
    for (index, response) in responses.into_iter().enumerate() {
        assert_eq!(response.unwrap(), SettleAnswer::Applied(Standing::Completed), "number {index}");
    }
}

/// Claims and completes the keys.
pub(crate) async fn claim_and_complete(store: &RedisStore, ids: &[impl AsRef<str>]) {
    assert_all_completed(store.settle_many(completions(&claim(store, ids).await, None)).await);
}

/// Asserts that each ID is a duplicate with its own result.
pub(crate) async fn assert_duplicates(store: &RedisStore, ids: &[impl AsRef<str>]) {
    let ids: Vec<_> = ids.iter().map(AsRef::as_ref).collect();
    for (id, response) in ids.iter().zip(store.claim_many(ids.iter().map(|id| request(id)).collect()).await) {
        let Ok(ClaimAnswer::Completed(outcome)) = response else {
            panic!("{id} is not completed: {response:?}")
        };
        assert_eq!(outcome.result, einmal::StoredResult::Kept((*id).to_owned().into()));
    }
}

/// Returns the number of records on a server.
pub(crate) async fn record_count(node: &Node) -> usize {
    node.query::<Vec<String>>("KEYS *:1:s:*").await.len()
}

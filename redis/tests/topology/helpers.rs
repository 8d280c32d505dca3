//! What these tests do to stores and servers.

use std::path::Path;
use std::time::Duration;

use einmal::claim::{Claim, ClaimAnswer, SettleAnswer, SettleRequest, Standing, Verb};
use einmal::{DedupStore, StoreError};
use einmal_redis::{RedisConfig, RedisConfigBuilder, RedisStore};
use einmal_services::redis::Flavour;
use redis::{FromRedisValue, RedisResult};

use crate::common::{Node, request};

/// Runs a test on Redis and on Valkey, side by side.
pub(crate) fn on_both(test: impl AsyncFn(&Path) + Sync) {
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

pub(crate) async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let wait = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(90), wait).await.unwrap_or_else(|_| panic!("never: {what}"));
}

/// A command that the server may refuse.
pub(crate) async fn attempt<T: FromRedisValue>(address: &str, line: &str) -> RedisResult<T> {
    let settings =
        redis::AsyncConnectionConfig::new().set_response_timeout(None).set_connection_timeout(None);
    let mut connection =
        redis::Client::open(address)?.get_multiplexed_async_connection_with_config(&settings).await?;
    redis::Cmd::new().arg(line.split(' ').collect::<Vec<_>>()).query_async(&mut connection).await
}

pub(crate) async fn until_reply_contains(node: &Node, line: &str, expected: &str) {
    until(expected, async || node.query::<String>(line).await.contains(expected)).await;
}

pub(crate) fn config(address: impl AsRef<str>) -> RedisConfigBuilder {
    RedisConfig::builder(address).timeout(Duration::from_secs(60))
}

pub(crate) async fn open(config: RedisConfigBuilder) -> RedisStore {
    RedisStore::connect(config.build().unwrap()).await.unwrap()
}

pub(crate) async fn refusal(config: RedisConfigBuilder, expected: &str) -> StoreError {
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

/// The result of each is its id.
pub(crate) fn completions(claims: &[Claim], group: Option<u32>) -> Vec<SettleRequest> {
    let complete = |claim: &Claim| {
        let result = Some(claim.key.id().as_str().to_owned().into());
        SettleRequest { claim: claim.clone(), verb: Verb::Complete { result }, group }
    };
    claims.iter().map(complete).collect()
}

pub(crate) fn assert_all_completed(responses: Vec<Result<SettleAnswer, StoreError>>) {
    for (index, response) in responses.into_iter().enumerate() {
        assert_eq!(response.unwrap(), SettleAnswer::Applied(Standing::Completed), "number {index}");
    }
}

/// Claims and completes.
pub(crate) async fn work(store: &RedisStore, ids: &[impl AsRef<str>]) {
    assert_all_completed(store.settle_many(completions(&claim(store, ids).await, None)).await);
}

/// Each is a repeat, and has its own result.
pub(crate) async fn assert_done(store: &RedisStore, ids: &[impl AsRef<str>]) {
    let ids: Vec<_> = ids.iter().map(AsRef::as_ref).collect();
    for (id, response) in ids.iter().zip(store.claim_many(ids.iter().map(|id| request(id)).collect()).await) {
        let Ok(ClaimAnswer::Completed(outcome)) = response else { panic!("{id} is not done: {response:?}") };
        assert_eq!(outcome.result, einmal::StoredResult::Kept((*id).to_owned().into()));
    }
}

/// How many records a server has.
pub(crate) async fn records(node: &Node) -> usize {
    node.query::<Vec<String>>("KEYS *:1:s:*").await.len()
}

//! Users with few rights.

use std::path::Path;
use std::time::Duration;

use einmal::StoreErrorKind::Misuse;
use einmal::claim::Token;
use einmal::store::queue::{QueueStore, Take, Verdict};
use einmal::{DedupStore, StoreError};
use einmal_redis::{Placement, RedisConfig, RedisConfigBuilder, RedisStore};

use crate::common::{Node, key};
use crate::log;
use crate::tools::{connect, finish, give_back, is_done, refused, to_accept};

on_both!(
    the_rights_that_are_needed_are_enough,
    each_right_that_is_missing_is_named,
    without_info_or_config_it_warns_and_is_not_durable,
);

const OF_RECORDS: &str = "+eval +evalsha +script|load +waitaof +time +get +mget +set +append +del";
const OF_QUEUES: &str = "+hget +hset +hdel +hincrby +hgetall +hvals +sadd +smembers +zadd +zrem +zrange +zscore +zcard +zremrangebyscore";
const OF_CHECKS: &str = "+info +config|get";

async fn user(node: &Node, rules: &str) -> RedisConfigBuilder {
    node.ask::<()>(&format!("ACL SETUSER app reset on >secret {rules}")).await;
    RedisConfig::builder(format!("redis://app:secret@127.0.0.1:{}", node.server.port))
        .timeout(Duration::from_secs(60))
}

/// With all rights that the store needs, changed by `rules`.
async fn store(node: &Node, rules: &str) -> Result<RedisStore, StoreError> {
    connect(user(node, &format!("~{{einmal}}:* {OF_RECORDS} {OF_QUEUES} {rules}")).await).await
}

async fn use_records(store: &RedisStore) {
    finish(store, "a").await;
    assert!(is_done(store, "a").await);
    store.force(&key("a"), Duration::from_secs(60)).await.unwrap();
    give_back(store, "a").await;
    store.forget(&key("a")).await.unwrap();
    assert_eq!(store.get(&key("a")).await.unwrap(), None);
    store.purge_expired(1).await.unwrap();
}

async fn the_rights_that_are_needed_are_enough(program: &Path) {
    let node = Node::start(program, &[]);
    let store = store(&node, OF_CHECKS).await.unwrap();
    assert!(store.capabilities().durable);
    use_records(&store).await;

    let queue = to_accept("b").entry.queue;
    store.accept(vec![to_accept("b")]).await.unwrap();
    let held = store.hold(Token::random(), vec![(queue.clone(), Duration::from_secs(60))]).await.unwrap();
    let shards = held[0].leases.iter().map(|lease| lease.shard).collect();
    let take = Take { queue: queue.clone(), shards, skip: Vec::new(), limit: 1, bytes: 1024 };
    let place = store.take(take).await.unwrap().entries[0].place;
    assert_eq!(store.finish(&queue, vec![(place, Verdict::Done)]).await.unwrap(), [true]);
    store.look().await.unwrap();

    store.store_time().await.unwrap();

    // Only these need more.
    refused(store.list_records(einmal::store::RecordQuery::default()).await, Misuse, "scan");
    refused(store.stats().await, Misuse, "dbsize");
    refused(store.expired_claims(1).await, Misuse, "scan");

    let without_queue =
        user(&node, &format!("~other:* {OF_RECORDS}")).await.prefix("other").placement(Placement::ById);
    use_records(&connect(without_queue).await.unwrap()).await;
}

async fn each_right_that_is_missing_is_named(program: &Path) {
    let node = Node::start(program, &[]);
    for right in OF_RECORDS.split(' ').chain(OF_QUEUES.split(' ')).map(|right| &right[1..]) {
        let error = store(&node, &format!("-{right}")).await.unwrap_err();
        let (kind, said) = (error.kind(), error.to_string());
        let is_named =
            said.contains(&format!("may not run {right}:")) || said.contains(&format!("'{right}'"));
        assert!(kind == Misuse && is_named, "{right}: {said}");
    }
    refused(store(&node, "resetkeys ~einmal:*").await, Misuse, "`~{einmal}:*`");
    assert_eq!(node.ask::<u32>("DBSIZE").await, 0);
}

async fn without_info_or_config_it_warns_and_is_not_durable(program: &Path) {
    let node = Node::start(program, &[]);
    for (has, lacks) in [("+config|get", "INFO"), ("+info", "CONFIG")] {
        let store = store(&node, has).await.unwrap();
        assert!(!store.capabilities().durable);
        finish(&store, lacks).await;
        // Once, not at each connection.
        node.ask::<()>("CLIENT KILL USER app").await;
        assert!(is_done(&store, lacks).await);
        let log = log::taken();
        assert_eq!(log.matches("does not say").count(), 1, "{log}");
        assert!(log.contains(&format!("does not say by `{lacks}`")), "{log}");
    }
}

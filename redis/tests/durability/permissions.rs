//! Tests for ACL users with restricted permissions.

use std::path::Path;
use std::time::Duration;

use einmal::StoreErrorKind::Misuse;
use einmal::claim::Token;
use einmal::store::queue::{QueueStore, Take, Verdict};
use einmal::{DedupStore, StoreError};
use einmal_redis::{Placement, RedisConfig, RedisConfigBuilder, RedisStore};
use einmal_test_support::logs::take_lines;

use crate::common::{Node, key};
use crate::helpers::{
    accept_request, assert_refused, claim_and_complete, claim_and_release, connect, is_completed,
};

on_redis_and_valkey!(
    documented_permissions_are_sufficient,
    each_missing_permission_is_named,
    read_only_user_reads_and_every_write_is_refused,
    store_without_info_or_config_warns_and_is_not_durable,
);

const RECORD_COMMANDS: &str = "+eval +evalsha +script|load +waitaof +time +get +mget +set +append +del";
const QUEUE_COMMANDS: &str = "+hget +hset +hdel +hincrby +hgetall +hvals +sadd +smembers +zadd +zrem +zrange +zscore +zcard +zremrangebyscore";
const CHECK_COMMANDS: &str = "+info +config|get";

async fn user(node: &Node, rules: &str) -> RedisConfigBuilder {
    node.query::<()>(&format!("ACL SETUSER app reset on >secret {rules}")).await;
    RedisConfig::builder(format!("redis://app:secret@127.0.0.1:{}", node.server.port))
        .timeout(Duration::from_secs(60))
}

/// Connects as a user with the permissions that the store needs, modified by the ACL `rules`.
async fn store(node: &Node, rules: &str) -> Result<RedisStore, StoreError> {
    connect(user(node, &format!("~{{einmal}}:* {RECORD_COMMANDS} {QUEUE_COMMANDS} {rules}")).await).await
}

async fn use_records(store: &RedisStore) {
    claim_and_complete(store, "a").await;
    assert!(is_completed(store, "a").await);
    store.force(&key("a"), Duration::from_secs(60)).await.unwrap();
    claim_and_release(store, "a").await;
    store.forget(&key("a")).await.unwrap();
    assert_eq!(store.get(&key("a")).await.unwrap(), None);
    store.purge_expired(1).await.unwrap();
}

async fn documented_permissions_are_sufficient(program: &Path) {
    let node = Node::start(program, &[]);
    let store = store(&node, CHECK_COMMANDS).await.unwrap();
    assert!(store.capabilities().durable);
    use_records(&store).await;
    crate::pools::use_pool(&store).await;

    let queue = accept_request("b").entry.queue;
    store.accept(vec![accept_request("b")]).await.unwrap();
    let held = store.hold(Token::random(), vec![(queue.clone(), Duration::from_secs(60))]).await.unwrap();
    let shards = held[0].leases.iter().map(|lease| lease.shard).collect();
    let take = Take { queue: queue.clone(), shards, skip: Vec::new(), limit: 1, bytes: 1024 };
    let location = store.take(take).await.unwrap().entries[0].place;
    assert_eq!(store.finish(&queue, vec![(location, Verdict::Done)]).await.unwrap(), [true]);
    store.look().await.unwrap();

    store.store_time().await.unwrap();

    // Only these operations need further permissions.
    assert_refused(store.list_records(einmal::store::RecordQuery::default()).await, Misuse, "scan");
    assert_refused(store.stats().await, Misuse, "dbsize");
    assert_refused(store.expired_claims(1).await, Misuse, "scan");

    let without_queue =
        user(&node, &format!("~other:* {RECORD_COMMANDS}")).await.prefix("other").placement(Placement::ById);
    use_records(&connect(without_queue).await.unwrap()).await;
}

async fn each_missing_permission_is_named(program: &Path) {
    let node = Node::start(program, &[]);
    for command in RECORD_COMMANDS.split(' ').chain(QUEUE_COMMANDS.split(' ')).map(|command| &command[1..]) {
        let error = store(&node, &format!("-{command}")).await.unwrap_err();
        let (kind, message) = (error.kind(), error.to_string());
        let is_named = message.contains(&format!("may not run {command} on"))
            || message.contains(&format!("'{command}'"));
        assert!(kind == Misuse && is_named, "{command}: {message}");
    }
    assert_refused(store(&node, "resetkeys ~einmal:*").await, Misuse, "`~{einmal}:*`");
    assert_eq!(node.query::<u32>("DBSIZE").await, 0);
}

async fn read_only_user_reads_and_every_write_is_refused(program: &Path) {
    let node = Node::start(program, &[]);
    let writer = connect(node.config().allow_read_only(true)).await.unwrap();
    claim_and_complete(&writer, "a").await;
    writer.accept(vec![accept_request("b")]).await.unwrap();
    assert_eq!(writer.read_only_reason(), None);

    for rules in ["%R~{einmal}:* +@read +eval_ro +time", "~* +@all -@write", "%R~* +@all", "~* +@all -zrem"] {
        let config = user(&node, rules).await;
        assert_refused(connect(config.clone()).await, Misuse, "permissions");
        let reader = connect(config.allow_read_only(true)).await.unwrap();
        assert!(reader.read_only_reason().is_some(), "{rules}");
        assert_refused(reader.forget(&key("a")).await, Misuse, "read-only: ");
        let lease = (accept_request("b").entry.queue, Duration::from_secs(60));
        assert_refused(reader.hold(Token::random(), vec![lease]).await, Misuse, "read-only: ");
        node.query::<()>("CLIENT KILL USER app").await;
        assert_eq!(reader.get(&key("a")).await.unwrap(), writer.get(&key("a")).await.unwrap());
        let counts = reader.look().await.unwrap().remove(0);
        assert_eq!((counts.waiting, counts.is_held), (1, false));
    }
    let incomplete = user(&node, "%R~* +@read +eval_ro").await.allow_read_only(true);
    assert_refused(connect(incomplete).await, Misuse, "may not run time on the keys `%R~{einmal}:*`");
}

async fn store_without_info_or_config_warns_and_is_not_durable(program: &Path) {
    let node = Node::start(program, &[]);
    for (has, lacks) in [("+config|get", "INFO"), ("+info", "CONFIG")] {
        let store = store(&node, has).await.unwrap();
        assert!(!store.capabilities().durable);
        claim_and_complete(&store, lacks).await;
        // The warning is logged once, and not for each connection.
        node.query::<()>("CLIENT KILL USER app").await;
        assert!(is_completed(&store, lacks).await);
        let log = take_lines();
        assert_eq!(log.matches("through `").count(), 1, "{log}");
        assert!(log.contains(&format!("through `{lacks}`")), "{log}");
    }
}

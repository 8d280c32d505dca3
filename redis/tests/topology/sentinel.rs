//! Tests for Sentinel setups. The Sentinels fail over only on command.

use std::path::Path;
use std::time::Duration;

use einmal_redis::RedisStore;
use einmal_services::free_port;
use einmal_services::redis::Server;
use einmal_services::wait::until_async;
use futures_util::future::join_all;

use crate::common::Node;
use crate::helpers::{
    WAIT_TIMEOUT, assert_connect_fails, assert_duplicates, claim_and_complete, config, ids,
    on_redis_and_valkey, open, record_count, try_command, until_reply_contains,
};

fn monitor_settings(name: &str, primary: &Node) -> String {
    let port = primary.server.port;
    format!("sentinel monitor {name} 127.0.0.1 {port} 1\nsentinel down-after-milliseconds {name} 600000")
}

async fn pair(program: &Path) -> (Node, Node) {
    let primary = Node::start(program, &[]);
    let replica = Node::start(program, &[&format!("replicaof 127.0.0.1 {}", primary.server.port)]);
    until_reply_contains(&replica, "INFO replication", "master_link_status:up").await;
    (primary, replica)
}

async fn until_replica_is_known(sentinel: &Server) {
    let replicas =
        async || try_command::<Vec<redis::Value>>(&sentinel.address(), "SENTINEL REPLICAS mine").await;
    until_async("the Sentinel to discover the replica", WAIT_TIMEOUT, async || {
        !replicas().await.unwrap().is_empty()
    })
    .await;
}

async fn complete_and_replicate(store: &RedisStore, replica: &Node) {
    claim_and_complete(store, &["before"]).await;
    let record = async || replica.query::<Vec<u8>>("GET {einmal}:1:s:before").await;
    until_async("the outcome to reach the replica", WAIT_TIMEOUT, async || {
        record().await.ends_with(b"before")
    })
    .await;
}

/// Fails over while the store is idle, and then makes concurrent calls, each of which must reach the new primary.
async fn fail_over_while_idle(sentinel: &Server, store: &RedisStore, replica: &Node) {
    // After one second without a call, the store must poll the Sentinels before its next call.
    let (idle, address) = (tokio::time::sleep(Duration::from_secs(1)), sentinel.address());
    until_async("a failover to begin", WAIT_TIMEOUT, async || {
        try_command::<()>(&address, "SENTINEL FAILOVER mine").await.is_ok()
    })
    .await;
    let primary =
        async || try_command::<(String, u16)>(&address, "SENTINEL GET-MASTER-ADDR-BY-NAME mine").await;
    until_async("the Sentinel to report the replica as the primary", WAIT_TIMEOUT, async || {
        primary().await.unwrap().1 == replica.server.port
    })
    .await;
    idle.await;

    let all = ids("after", 8);
    join_all(all.chunks(1).map(|id| claim_and_complete(store, id))).await;
    assert_eq!(record_count(replica).await, 9);
    assert_duplicates(store, &[all, vec!["before".to_owned()]].concat()).await;
}

#[test]
fn next_call_reaches_the_new_primary_when_the_old_one_is_dead() {
    on_redis_and_valkey(async |program| {
        let (mut primary, replica) = pair(program).await;
        let sentinel = Node::start(program, &[&monitor_settings("mine", &primary)]);
        let store = sentinel.store().await;
        complete_and_replicate(&store, &replica).await;
        until_replica_is_known(&sentinel.server).await;
        primary.server.kill();
        fail_over_while_idle(&sentinel.server, &store, &replica).await;
    });
}

/// The old primary would accept writes for several more seconds, and then lose them.
#[test]
fn next_call_reaches_the_new_primary_while_the_old_one_still_responds() {
    on_redis_and_valkey(async |program| {
        let (primary, replica) = pair(program).await;
        let sentinel = Node::start(program, &[&monitor_settings("mine", &primary)]);
        let store = sentinel.store().await;
        complete_and_replicate(&store, &replica).await;
        fail_over_while_idle(&sentinel.server, &store, &replica).await;
    });
}

#[test]
fn store_works_without_sentinels_and_learns_of_a_failover_from_another_one() {
    on_redis_and_valkey(async |program| {
        let (primary, replica) = pair(program).await;
        let (watch, folder) = (monitor_settings("mine", &primary), tempfile::tempdir().unwrap());
        let mut first = Server::new(program, folder.path(), &[&watch]).unwrap();
        let mut second = Node::start(program, &[&watch]);
        let address =
            format!("redis+sentinel://127.0.0.1:{},127.0.0.1:{}/mine", first.port, second.server.port);
        let store = open(config(address)).await;
        second.server.kill();
        // Wait long enough for the store to poll the Sentinels again.
        tokio::time::sleep(Duration::from_secs(1)).await;
        complete_and_replicate(&store, &replica).await;
        first.start().unwrap();
        fail_over_while_idle(&first, &store, &replica).await;
    });
}

#[test]
fn master_name_is_required_if_a_sentinel_monitors_two_primaries() {
    on_redis_and_valkey(async |program| {
        let [one, two] = [(); 2].map(|()| Node::start(program, &[]));
        let sentinel =
            Node::start(program, &[&monitor_settings("one", &one), &monitor_settings("Two", &two)]);
        let address = sentinel.server.address();
        assert_connect_fails(config(&address), "`?master=`").await;
        let dead = free_port().unwrap();
        let unknown = config(format!("{address},127.0.0.1:{dead}?master=hush"));
        assert!(!assert_connect_fails(unknown, "monitors no primary with the name").await.is_retryable());
        assert_connect_fails(config(format!("{}?master=one", one.server.address())), "is not a Sentinel")
            .await;

        claim_and_complete(&open(config(format!("{address}/3?master=Two"))).await, &["m"]).await;
        assert!(two.query::<String>("INFO keyspace").await.contains("db3:keys=2"));
    });
}

#[test]
fn sentinels_work_with_no_password_the_same_password_or_their_own() {
    on_redis_and_valkey(async |program| {
        let (locked, free) = (Node::start(program, &["requirepass hush-1"]), Node::start(program, &[]));
        let start = |primary, extra_settings| {
            Node::start(program, &[&monitor_settings("mine", primary), extra_settings])
        };
        let with_login =
            |sentinel: &Node| config(format!("redis://:hush-1@127.0.0.1:{}", sentinel.server.port));
        for (id, setting) in [("none", ""), ("same", "requirepass hush-1")] {
            claim_and_complete(&open(with_login(&start(&locked, setting))).await, &[id]).await;
        }

        let sentinel = start(&locked, "requirepass hush-2");
        let store = open(with_login(&sentinel).sentinel_password("hush-2")).await;
        assert_duplicates(&store, &["none", "same"]).await;
        assert!(!format!("{store:?}").contains("hush"));
        assert_connect_fails(with_login(&sentinel), "`sentinel_password`").await;
        assert_connect_fails(with_login(&sentinel).sentinel_password("hush-3"), "`sentinel_password`").await;
        assert_connect_fails(
            sentinel.config().sentinel_password("hush-2"),
            &format!("{} needs a password", locked.server.port),
        )
        .await;

        let sentinel = start(&free, "requirepass hush-2");
        claim_and_complete(&open(sentinel.config().sentinel_password("hush-2")).await, &["m"]).await;
        assert_connect_fails(sentinel.config(), "`sentinel_password`").await;
        assert_connect_fails(sentinel.config().sentinel_password("hush-3"), "`sentinel_password`").await;
    });
}

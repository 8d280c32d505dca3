//! Tests for Sentinel setups. The Sentinels fail over only on command.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use einmal::check::Severity;
use einmal::claim::{ClaimAnswer, SettleAnswer};
use einmal::{DedupStore, DedupStoreExt};
use einmal_redis::RedisStore;
use einmal_services::free_port;
use einmal_services::redis::Server;
use einmal_services::wait::until_async;
use futures_util::future::join_all;

use crate::common::{Node, key, problems, request};
use crate::helpers::{
    WAIT_TIMEOUT, assert_all_completed, assert_connect_fails, assert_duplicates, claim, claim_and_complete,
    completions, config, ids, on_redis_and_valkey, open, record_count, try_command, until_reply_contains,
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

async fn start_failover(sentinel: &Server) {
    until_async("a failover to begin", WAIT_TIMEOUT, async || {
        try_command::<()>(&sentinel.address(), "SENTINEL FAILOVER mine").await.is_ok()
    })
    .await;
}

/// Fails over while the store is idle, and then makes concurrent calls, each of which must reach the new primary.
async fn fail_over_while_idle(sentinel: &Server, store: &RedisStore, replica: &Node) {
    // A store that has lost all Sentinels tries them again twice a second.
    let (idle, address) = (tokio::time::sleep(Duration::from_secs(1)), sentinel.address());
    start_failover(sentinel).await;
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
        let error = assert_connect_fails(unknown, "monitors no primary with the name").await;
        assert!(!error.is_retryable() && error.to_string().contains(r#"one of ["Two", "one"]"#), "{error}");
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

const MESSAGES: usize = 4000;
const IN_FLIGHT: usize = 16;

/// Delivers each message until it has an outcome, and counts the runs of a handler that takes 5 ms.
async fn deliver_all(store: &RedisStore, runs: &Cell<usize>) {
    let lane = async |ids: &[String]| {
        for id in ids {
            while let ClaimAnswer::Acquired(claim) = store.claim(request(id)).await.unwrap() {
                runs.set(runs.get() + 1);
                tokio::time::sleep(Duration::from_millis(5)).await;
                if let SettleAnswer::Applied(_) = store.complete(&claim, None).await.unwrap() {
                    break;
                }
            }
        }
    };
    join_all(ids("m", MESSAGES).chunks(MESSAGES / IN_FLIGHT).map(lane)).await;
}

/// The failover is led by a Sentinel that the address does not list.
#[test]
fn planned_failover_repeats_at_most_the_messages_in_flight() {
    on_redis_and_valkey(async |program| {
        let (primary, replica) = pair(program).await;
        let [listed, leader] = [(); 2].map(|()| Node::start(program, &[&monitor_settings("mine", &primary)]));
        until_reply_contains(&listed, "INFO sentinel", "sentinels=2").await;
        until_replica_is_known(&leader.server).await;
        let (store, runs) = (listed.store().await, Cell::new(0));
        complete_and_replicate(&store, &replica).await;
        tokio::join!(deliver_all(&store, &runs), async {
            until_async("some messages to run", WAIT_TIMEOUT, async || runs.get() >= 500).await;
            start_failover(&leader.server).await;
        });
        until_reply_contains(&replica, "INFO replication", "role:master").await;
        deliver_all(&replica.store().await, &runs).await;
        let repeats = runs.get() - MESSAGES;
        println!("{repeats} of {MESSAGES} messages ran twice");
        assert!(repeats <= IN_FLIGHT);
    });
}

#[test]
fn write_that_the_old_primary_confirms_after_a_failover_is_sent_again() {
    on_redis_and_valkey(async |program| {
        let (primary, replica) = pair(program).await;
        // The Sentinel can't demote this primary, which would also interrupt the write.
        primary.query::<()>("ACL SETUSER default -slaveof -replicaof").await;
        let sentinel = Node::start(program, &[&monitor_settings("mine", &primary)]);
        until_replica_is_known(&sentinel.server).await;
        let store = sentinel.store().await;
        let claims = claim(&store, &["late"]).await;
        complete_and_replicate(&store, &replica).await;
        primary.query::<()>("CLIENT PAUSE 600000 WRITE").await;
        let (responses, ()) = tokio::join!(store.settle_many(completions(&claims, None)), async {
            start_failover(&sentinel.server).await;
            let new_primary = format!("address=127.0.0.1:{}", replica.server.port);
            until_reply_contains(&sentinel, "INFO sentinel", &new_primary).await;
            primary.query::<()>("CLIENT UNPAUSE").await;
        });
        assert_all_completed(responses);
        assert_duplicates(&replica.store().await, &["late"]).await;
    });
}

#[test]
fn calls_fail_during_a_stalled_failover_and_resume_when_it_is_aborted() {
    on_redis_and_valkey(async |program| {
        let (primary, replica) = pair(program).await;
        replica.query::<()>("ACL SETUSER default -slaveof -replicaof").await;
        let sentinel = Node::start(program, &[&monitor_settings("mine", &primary)]);
        let store = open(sentinel.config().timeout(Duration::from_secs(3))).await;
        start_failover(&sentinel.server).await;
        until_async("a call to name the failover", WAIT_TIMEOUT, async || {
            store.get(&key("m")).await.is_err_and(|error| error.to_string().contains("their failover"))
        })
        .await;
        sentinel.query::<()>("SENTINEL SET mine failover-timeout 1").await;
        until_async("calls to resume", WAIT_TIMEOUT, async || store.get(&key("m")).await.is_ok()).await;
    });
}

#[test]
fn sentinel_user_who_may_only_ask_for_the_primary_gets_a_warning_and_follows_a_failover() {
    on_redis_and_valkey(async |program| {
        let (primary, replica) = pair(program).await;
        let users = "user minimal on >hush +sentinel|get-master-addr-by-name\n\
                     user full on >hush +sentinel|get-master-addr-by-name &* +subscribe +sentinel|master +sentinel|sentinels";
        let sentinel = Node::start(program, &[&monitor_settings("mine", &primary), users]);
        let config = config(format!("{}?master=mine", sentinel.server.address())).sentinel_password("hush");
        let check = |user| problems(config.clone().sentinel_user(user).wait_for_replicas(1));
        assert_eq!(check("full").await, []);
        assert_eq!(check("minimal").await, [("sentinel", Severity::Warning)]);

        let store = open(config.sentinel_user("minimal")).await;
        complete_and_replicate(&store, &replica).await;
        start_failover(&sentinel.server).await;
        until_reply_contains(&replica, "INFO replication", "role:master").await;
        claim_and_complete(&replica.store().await, &["after"]).await;
        until_async("the store to reach the new primary", WAIT_TIMEOUT, async || {
            store.get(&key("after")).await.is_ok_and(|record| record.is_some())
        })
        .await;
    });
}

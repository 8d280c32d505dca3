//! Servers that are refused, at the start and at a new connection.

use std::path::Path;
use std::time::Duration;

use einmal::StoreErrorKind::{Misuse, Poisoned, Unavailable};
use einmal::store::queue::QueueStore;
use einmal::{DedupStore, DedupStoreExt};

use crate::common::{Node, request};
use crate::log;
use crate::tools::{STALLS, connect, finish, is_done, patiently, refused, to_accept};

on_both!(
    a_policy_that_evicts_is_refused_at_the_start,
    bad_settings_are_refused_at_a_new_connection_until_they_are_mended,
    a_replica_is_refused,
    a_server_that_hangs_is_not_taken_for_one_with_tls,
    no_log_and_no_sync_are_refused_unless_the_disk_is_not_waited_for,
    slow_settings_and_hidden_ones_are_warned_of,
    must_exist_refuses_a_store_that_is_not_there,
    a_server_that_restarts_empty_is_refused,
    a_server_that_is_emptied_is_noticed,
    without_any_wait_an_empty_server_is_logged,
);

const LOST: &str = "has lost this store's data";

async fn a_policy_that_evicts_is_refused_at_the_start(program: &Path) {
    let node = Node::start(program, &["maxmemory 1gb"]);
    for policy in ["allkeys-lru", "allkeys-random", "volatile-lru", "volatile-ttl"] {
        node.ask::<()>(&format!("CONFIG SET maxmemory-policy {policy}")).await;
        for waits in [true, false] {
            refused(
                connect(node.config().wait_for_disk(waits)).await,
                Unavailable,
                &format!("evicts keys ({policy})"),
            );
        }
    }
    // Without a bound it never does.
    node.ask::<()>("CONFIG SET maxmemory 0").await;
    assert!(node.store().await.capabilities().durable);
}

async fn bad_settings_are_refused_at_a_new_connection_until_they_are_mended(program: &Path) {
    let node = Node::start(program, &["maxmemory 1gb"]);
    let store = node.store().await;
    finish(&store, "a").await;
    for (setting, bad, good) in [
        ("maxmemory-policy", "volatile-lru", "noeviction"),
        ("appendfsync", "no", "always"),
        ("appendonly", "no", "yes"),
    ] {
        node.ask::<()>(&format!("CONFIG SET {setting} {bad}")).await;
        node.ask::<()>("CLIENT KILL TYPE normal").await;
        refused(store.claim(request("b")).await, Unavailable, &format!("set `{setting} {good}`"));
        node.ask::<()>(&format!("CONFIG SET {setting} {good}")).await;
        assert!(is_done(&store, "a").await);
    }
}

async fn a_server_that_hangs_is_not_taken_for_one_with_tls(program: &Path) {
    let node = Node::start(program, &[]);
    let config = node.config().timeout(Duration::from_millis(200));
    let store = patiently(|| connect(config.clone())).await.unwrap();
    node.ask::<()>("CLIENT PAUSE 600000 ALL").await;
    // The first fails on the connection that it had.
    let said = loop {
        let said = store.claim(request("a")).await.unwrap_err().to_string();
        if said.contains("does not answer on it") {
            break said;
        }
    };
    assert!(!said.contains("TLS") && !said.contains("certificate"), "{said}");
}

async fn a_replica_is_refused(program: &Path) {
    let (primary, node) = (Node::start(program, &[]), Node::start(program, &[]));
    finish(&primary.store().await, "a").await;
    let store = node.store().await;
    node.follow(&primary).await;
    refused(connect(node.config()).await, Unavailable, "is a replica");
    // Nor does it answer a repeat, on a connection that it had as a primary.
    refused(store.claim(request("a")).await, Unavailable, "replica");
}

async fn no_log_and_no_sync_are_refused_unless_the_disk_is_not_waited_for(program: &Path) {
    for (setting, advice) in
        [("appendonly no", "`appendonly yes`"), ("appendfsync no", "`appendfsync always`")]
    {
        let node = Node::start(program, &[setting]);
        refused(connect(node.config()).await, Unavailable, advice);
        let store = connect(node.config().wait_for_disk(false)).await.unwrap();
        assert!(!store.capabilities().durable);
        finish(&store, "a").await;
    }
}

async fn slow_settings_and_hidden_ones_are_warned_of(program: &Path) {
    for (setting, warning, is_durable) in [
        ("appendfsync everysec", "syncs once a second", false),
        ("no-appendfsync-on-rewrite yes", "while it saves", true),
        (STALLS, "does not say by `CONFIG`", false),
        ("rename-command WAITAOF \"\"", "has no `WAITAOF`", false),
    ] {
        let node = Node::start(program, &[setting]);
        assert_eq!(node.store().await.capabilities().durable, is_durable, "{setting}");
        let log = log::taken();
        assert!(log.contains(warning), "{setting}: {log}");
    }
}

async fn must_exist_refuses_a_store_that_is_not_there(program: &Path) {
    let node = Node::start(program, &[]);
    let strict = node.config().must_exist(true);
    refused(connect(strict.clone()).await, Misuse, "must exist");
    assert_eq!(node.ask::<u32>("DBSIZE").await, 0);
    let store = node.store().await;
    assert!(log::taken().contains("a new one is made"));
    connect(strict.clone()).await.unwrap();
    assert_eq!(log::taken(), "");
    refused(connect(strict.clone().prefix("other")).await, Misuse, "must exist");

    // A process that has not noticed the loss yet does not hide it.
    node.ask::<()>("FLUSHALL").await;
    store.finish(&to_accept("a").entry.queue, Vec::new()).await.unwrap();
    refused(connect(strict).await, Misuse, "must exist");
}

async fn a_server_that_restarts_empty_is_refused(program: &Path) {
    let mut node = Node::start(program, &[]);
    let store = node.store().await;
    finish(&store, "a").await;
    node.server.kill();
    std::fs::remove_dir_all(node.folder.path().join("appendonlydir")).unwrap();
    node.server.start().unwrap();
    refused(patiently(|| store.claim(request("a"))).await, Poisoned, LOST);

    // Also once another process has made the store anew.
    let mut node = Node::start(program, &[]);
    let store = node.store().await;
    node.ask::<()>("FLUSHALL").await;
    node.store().await;
    node.server.start().unwrap();
    refused(patiently(|| store.claim(request("a"))).await, Poisoned, LOST);
}

async fn a_server_that_is_emptied_is_noticed(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    store.purge_expired(1).await.unwrap();
    node.ask::<()>("FLUSHALL").await;
    refused(store.purge_expired(1).await, Poisoned, LOST);
    refused(store.claim(request("a")).await, Poisoned, LOST);
}

async fn without_any_wait_an_empty_server_is_logged(program: &Path) {
    let mut node = Node::start(program, &["appendonly no"]);
    let store = connect(node.config().wait_for_disk(false)).await.unwrap();
    // The second loss too, once the store has looked after itself.
    for _ in 0..2 {
        node.server.start().unwrap();
        finish(&store, "a").await;
        assert!(log::taken().contains(&format!("ERROR Redis {LOST}")));
        store.purge_expired(1).await.unwrap();
    }
}

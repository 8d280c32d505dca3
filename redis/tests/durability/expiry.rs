//! Tests the counts of an early expiry.

use std::collections::HashMap;
use std::path::Path;

use einmal::store::ExpireRequest;
use einmal::{DedupStore, Timestamp};
use einmal_services::wait::until_async;
use futures_util::future::join_all;

use crate::common::{Node, key};
use crate::helpers::{WAIT_TIMEOUT, claim_and_complete};

on_redis_and_valkey!(retained_id_is_counted_once_although_the_servers_table_shrinks);

async fn table_bytes(node: &Node) -> u64 {
    let mut stats: HashMap<String, redis::Value> = node.query("MEMORY STATS").await;
    let database: HashMap<String, u64> = redis::from_redis_value(stats.remove("db.0").unwrap()).unwrap();
    database["overhead.hashtable.main"]
}

async fn retained_id_is_counted_once_although_the_servers_table_shrinks(program: &Path) {
    let node = Node::start(program, &["hz 100"]);
    let (store, ids) = (node.store().await, Vec::from_iter((0..60).map(|id| id.to_string())));
    join_all(ids.iter().map(|id| claim_and_complete(&store, id))).await;
    // The server's hash is random, and each size ends the first step in another bucket.
    for size in (9000..13_000).step_by(250) {
        let others = Vec::from_iter((0..size).map(|number| format!("other-{number}")));
        let pairs = Vec::from_iter(others.iter().map(|name| (name, "")));
        node.run::<()>(redis::cmd("MSET").arg(pairs)).await;
        let scope = key("0").scope().clone();
        let request = ExpireRequest { scope, completed_by: Timestamp::MIN, dry_run: false, after: None };
        let first = store.expire_completed(request.clone()).await.unwrap();
        assert!(first.next.is_some());
        node.run::<()>(redis::cmd("DEL").arg(others)).await;
        until_async("the table to shrink", WAIT_TIMEOUT, async || table_bytes(&node).await < 16_384).await;
        let second = store.expire_completed(ExpireRequest { after: first.next, ..request }).await.unwrap();
        assert_eq!((first.retained + second.retained, second.next), (60, None));
    }
}

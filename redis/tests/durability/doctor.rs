//! Tests for `einmal_redis::check`.

use std::path::Path;

use einmal::StoreErrorKind;
use einmal::check::Severity::{Failed, Unchecked, Unreachable, Warning};
use einmal_redis::Placement;

use crate::common::{Node, problems};
use crate::helpers::{HIDDEN_CONFIG, connect};

on_redis_and_valkey!(
    check_changes_nothing,
    check_reports_every_problem_in_the_words_of_a_worker,
    check_finds_replicas_that_never_sync,
    refusal_of_a_setting_does_not_advise_a_retry
);

async fn check_changes_nothing(program: &Path) {
    let node = Node::start(program, &[]);
    assert_eq!(problems(node.config()).await, []);
    assert_eq!(problems(node.config().must_exist(true)).await, [("schema", Failed)]);
    assert_eq!(node.info("rdb_changes_since_last_save").await, "0");
    assert!(!node.query::<String>("INFO commandstats").await.contains("script|load"));

    node.store().await;
    let changes = node.info("rdb_changes_since_last_save").await;
    assert_eq!(problems(node.config().must_exist(true)).await, []);
    assert_eq!(problems(node.config().placement(Placement::ById)).await, [("schema", Failed)]);
    assert_eq!(node.info("rdb_changes_since_last_save").await, changes);
}

async fn check_reports_every_problem_in_the_words_of_a_worker(program: &Path) {
    let settings = [
        "appendonly no",
        "maxmemory 1gb",
        "maxmemory-policy allkeys-lru",
        "user app on >secret ~* +@all -zrem",
    ];
    let node = Node::start(program, &settings);
    let config = node.config().user("app").password("secret").wait_for_replicas(1).must_exist(true);
    let expected = ["permissions", "eviction", "durability", "replication", "schema"];
    assert_eq!(problems(config.clone()).await, expected.map(|check| (check, Failed)));
    assert_eq!(problems(config.password("wrong")).await, [("connection", Failed)]);
    let refusal = connect(node.config()).await.unwrap_err().to_string();
    let findings = einmal_redis::check(&node.config().build().unwrap()).await;
    assert_eq!(findings.iter().filter(|finding| refusal.contains(&finding.to_string())).count(), 2);

    let mut node = Node::start(program, &[HIDDEN_CONFIG]);
    assert_eq!(problems(node.config()).await, [("durability", Unchecked)]);
    assert_eq!(problems(node.config().wait_for_disk(false)).await, [("durability", Warning)]);
    node.server.kill();
    assert_eq!(problems(node.config()).await, [("connection", Unreachable)]);
}

async fn check_finds_replicas_that_never_sync(program: &Path) {
    let (primary, replica) = (Node::start(program, &[]), Node::start(program, &[]));
    replica.follow(&primary).await;
    let changes = primary.info("rdb_changes_since_last_save").await;
    let config = || primary.config().wait_for_replicas(1);
    assert_eq!(problems(config()).await, []);

    for settings in ["appendfsync no", "appendfsync always appendonly no"] {
        replica.query::<()>(&format!("CONFIG SET {settings}")).await;
        let found = problems(config().aof_on_replicas(true)).await;
        assert_eq!(found, [("durability", Unchecked), ("replication", Failed)]);
        assert_eq!(problems(config()).await, [("replication", Failed)]);
        assert_eq!(problems(config().wait_for_disk(false)).await, [("durability", Warning)]);
    }
    assert_eq!(primary.info("rdb_changes_since_last_save").await, changes);

    // A worker can start, because another replica confirms its writes.
    let second = Node::start(program, &[]);
    second.follow(&primary).await;
    assert_eq!(problems(config()).await, [("replication", Warning); 2]);

    replica.query::<()>("CONFIG SET requirepass other").await;
    assert_eq!(problems(config()).await, [("replication", Warning), ("replication", Unchecked)]);
}

async fn refusal_of_a_setting_does_not_advise_a_retry(program: &Path) {
    let node = Node::start(program, &["appendonly no"]);
    let error = connect(node.config()).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Unavailable);
    assert!(!error.to_string().contains("try again"), "{error}");
}

//! Tests for `einmal_redis::check`.

use std::path::Path;

use einmal::check::Severity::{Failed, Unchecked, Unreachable, Warning};
use einmal::{DedupStoreExt, StoreErrorKind};
use einmal_redis::Placement;

use crate::common::{Node, problems, request};
use crate::helpers::{HIDDEN_CONFIG, WAIT_TIMEOUT, connect};

on_redis_and_valkey!(
    check_changes_nothing,
    check_fails_exactly_if_a_store_cannot_claim,
    hidden_settings_are_unchecked,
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

async fn check_fails_exactly_if_a_store_cannot_claim(program: &Path) {
    let (node, mut wrong) = (Node::start(program, &[]), Vec::new());
    node.store().await;
    // A directory in the place of the snapshot makes saving fail.
    std::fs::create_dir(node.folder.path().join("dump.rdb")).unwrap();
    node.query::<()>("BGSAVE").await;
    let has_failed = async || node.info("rdb_last_bgsave_status").await == "err";
    einmal_services::wait::until_async("the snapshot to fail", WAIT_TIMEOUT, has_failed).await;
    // The columns are the commands that change and restore the setup, and the check that fails.
    for (change, restore, expected) in [
        ("CONFIG SET maxmemory-policy volatile-lru", "PING", None),
        ("CONFIG SET maxmemory 1gb", "CONFIG SET maxmemory-policy noeviction", Some("eviction")),
        ("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0", Some("writes")),
        ("CONFIG SET min-replicas-to-write 1", "CONFIG SET min-replicas-to-write 0", Some("writes")),
        ("CONFIG SET appendfsync no", "CONFIG SET appendfsync always", Some("durability")),
        ("ACL SETUSER default -evalsha", "ACL SETUSER default +@all", Some("permissions")),
        ("ACL SETUSER default -waitaof", "ACL SETUSER default +@all", Some("permissions")),
        ("ACL SETUSER default resetkeys %R~*", "ACL SETUSER default allkeys", Some("permissions")),
        ("CONFIG SET save 3600_1", "CONFIG SET stop-writes-on-bgsave-error no", Some("writes")),
    ] {
        let words: Vec<_> = change.split(' ').map(|word| word.replace('_', " ")).collect();
        node.run::<()>(redis::Cmd::new().arg(words)).await;
        let failed = problems(node.config()).await.into_iter().find(|(_, severity)| *severity >= Failed);
        let claimed = async { connect(node.config()).await?.claim(request(change)).await }.await;
        if failed != expected.map(|check| (check, Failed)) || claimed.is_ok() != expected.is_none() {
            wrong.push(format!("{change}: {failed:?}, and {claimed:?}"));
        }
        node.query::<()>(restore).await;
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

async fn hidden_settings_are_unchecked(program: &Path) {
    let node = Node::start(program, &["user app on >secret ~* +@all -info"]);
    let found = problems(node.config().user("app").password("secret")).await;
    assert_eq!(found, ["eviction", "replication", "memory"].map(|check| (check, Unchecked)));
}

//! Tests users who may only read, with exactly the permissions that the manual lists.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use einmal::DedupStore;
use einmal::jobs::{Job, Jobs};
use einmal_postgres::{PostgresConfig, PostgresStore};
use einmal_redis::{Placement, RedisConfig, RedisStore};
use einmal_services::postgres::Cluster;
use einmal_services::redis::{Flavour, Server};

use super::{TestWorker, assert_contains, psql, start_postgres};

/// Returns the first code block in the section on read-only access of a page.
fn documented(page: &str) -> String {
    let page =
        std::fs::read_to_string(format!("{}/../docs/operations/{page}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let block = page.split_once("# Read-only access").unwrap().1.split("```").nth(1).unwrap();
    block.lines().skip(1).collect::<Vec<_>>().join(" ")
}

/// Leaves a waiting job, the dead letter `a-1` after a failed redrive, and `a-2`, which no command has seen.
fn cause_incident(worker: &mut TestWorker, store: impl DedupStore + Clone) {
    let jobs = Jobs::builder(store.clone(), "mail").build().unwrap();
    worker.runtime.block_on(jobs.enqueue(Job::new("welcome", ""))).unwrap();
    worker.start_on(store);
    worker.deliver("a-1");
    worker.expect_exit(3, "redrive --yes --why hope");
    worker.deliver("a-2");
}

fn assert_only_reads(worker: &TestWorker, reason: &str) {
    for line in [
        "redrive --yes",
        "archive",
        "forget orders a-1 --yes",
        "pause orders --yes",
        "dead-letters --payload",
    ] {
        let printed = worker.expect_exit(2, line);
        assert_contains(&printed, &["is read-only", reason]);
        assert!(!printed.contains("PAYLOAD"), "{printed}");
    }
    for (line, expected) in [
        ("stats", "dead letters   2"),
        ("dead-letters", "no rate for"),
        ("dead-letters --list --json", "a-2"),
        ("get a-2", "no rate for a-2"),
        ("list failed", "a-1"),
        ("redrive --dry-run", "2 dead letters"),
        ("redrive status", "orders"),
        ("queue", "jobs:mail"),
        ("queue list jobs:mail", "welcome"),
        ("audit", "hope"),
    ] {
        assert_contains(&worker.expect_exit(0, line), &[expected]);
    }
    let mut watch = worker.command("watch --json").stdout(Stdio::piped()).spawn().unwrap();
    let first = BufReader::new(watch.stdout.take().unwrap()).lines().next();
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert_contains(&first.unwrap().unwrap(), &["jobs:mail"]);
}

#[test]
fn postgres_is_readable_by_a_reader_in_a_read_only_session_and_on_a_standby() {
    let mut worker = TestWorker::empty();
    let Some(server) = start_postgres(&mut worker) else { return };
    let store = PostgresStore::migrate_and_connect(PostgresConfig::new(&worker.address).unwrap());
    let store = worker.runtime.block_on(store).unwrap();
    cause_incident(&mut worker, store);
    let database = server.address().rsplit('/').next().unwrap().to_owned();
    let host = |server: &Cluster| format!("127.0.0.1:{}", server.port());

    psql(&server, "CREATE ROLE oncall LOGIN");
    worker.address = format!("postgres://oncall@{}/{database}", host(&server));
    assert_contains(&worker.expect_exit(2, "stats"), &["needs USAGE"]);
    psql(&server, &documented("postgresql.md"));
    assert_only_reads(&worker, "the role oncall lacks INSERT");

    psql(&server, "ALTER ROLE oncall SUPERUSER; ALTER ROLE oncall SET default_transaction_read_only = on");
    assert_only_reads(&worker, "default_transaction_read_only");

    let folder = tempfile::tempdir().unwrap();
    let standby = server.standby(folder.path()).unwrap();
    standby.start(&[]).unwrap();
    worker.address = format!("postgres://einmal@{},{}/{database}", host(&standby), host(&server));
    assert_contains(&worker.expect_exit(0, "dead-letters --payload"), &["PAYLOAD"]);
    server.kill().unwrap();
    assert_only_reads(&worker, "standby");
}

#[test]
fn redis_and_valkey_are_readable_by_a_reader() {
    for program in Flavour::ALL.into_iter().filter_map(Flavour::program_or_skip) {
        let (mut worker, rules) = (TestWorker::empty(), documented("redis.md"));
        let users = format!(
            "user oncall on >hunter2 {rules}\nuser spread on >hunter2 {}",
            rules.replace("{einmal}", "spread")
        );
        let mut server = Server::new(&program, worker.folder.path(), &[&users]).unwrap();
        server.start().unwrap();
        worker.address = server.address();
        let config = RedisConfig::builder(server.address());
        let spread = config.clone().prefix("spread").placement(Placement::ById).build().unwrap();
        worker.runtime.block_on(RedisStore::connect(spread)).unwrap();
        let store = worker.runtime.block_on(RedisStore::connect(config.build().unwrap())).unwrap();
        cause_incident(&mut worker, store);

        worker.address = server.address().replace("://", "://oncall:hunter2@");
        assert_only_reads(&worker, "lacks a worker's permissions");
        assert_contains(&worker.expect_exit(2, "stats --prefix spread"), &["`%R~{spread}:*`"]);
        worker.expect_exit(0, "stats --prefix spread --store-user spread");
    }
}

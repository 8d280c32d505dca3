//! Tests that the command connects to each kind of store, never creates a store, and never prints a password.

mod read_only;
mod settings;

use einmal_postgres::{PostgresConfig, PostgresStore};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::postgres::Cluster;
use einmal_services::redis::{Flavour, Server};

use super::{TestWorker, assert_contains, expect_exit};
use crate::harness::{Deployment, StoreKind};

/// Starts a server in the worker's folder, and points the worker's commands at it.
fn start_postgres(worker: &mut TestWorker) -> Option<Cluster> {
    let Some(server) = Cluster::make(worker.folder.path()).unwrap() else {
        einmal_services::skip("operating", "postgres", ": install postgresql");
        return None;
    };
    server.start(&[]).unwrap();
    worker.address = server.address();
    Some(server)
}

fn psql(server: &Cluster, sql: &str) {
    let output = server.client("psql").args(["-d", &server.address(), "-c", sql]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn list_redrive_and_forget(worker: &mut TestWorker, options: &str) {
    worker.deliver("a-1");
    worker.fix();
    assert_contains(&worker.expect_exit(0, &format!("{options} list failed")), &["a-1"]);
    assert_contains(&worker.expect_exit(0, &format!("{options} redrive --yes")), &["1 of 1: 1 succeeded"]);
    assert_contains(&worker.expect_exit(0, &format!("{options} get a-1")), &["completed", "redrive"]);
    worker.expect_exit(0, &format!("{options} forget orders a-1 --yes"));
    assert_eq!(worker.effects(), ["a-1"]);
}

#[test]
fn commands_work_on_postgres_with_custom_schema() {
    let Some(deployment) = Deployment::new(StoreKind::Postgres) else { return };
    let mut worker = TestWorker::empty();
    let config = PostgresConfig::builder(&deployment.address).schema("shop").build().unwrap();
    let connect = tokio_postgres::connect(&deployment.address, tokio_postgres::NoTls);
    let (client, connection) = worker.runtime.block_on(connect).unwrap();
    worker.runtime.spawn(connection);
    let server: tokio_postgres::Config = deployment.address.parse().unwrap();
    let (port, database) = (server.get_ports()[0], server.get_dbname().unwrap());
    worker.runtime.block_on(einmal_postgres::migrate(&config)).unwrap();
    let roles = "CREATE ROLE ada LOGIN SUPERUSER PASSWORD 'hunter2'";
    worker.runtime.block_on(client.batch_execute(roles)).unwrap();
    let store = worker.runtime.block_on(PostgresStore::connect(config)).unwrap();
    worker.start_on(store);

    worker.address = format!("postgresql://ada:hunter2@127.0.0.1:{port}/nowhere");
    assert_contains(&expect_failure(&worker, "stats"), &["nowhere"]);
    worker.address = format!("host=127.0.0.1 port={port} user=ada password=hunter2 dbname={database}");
    assert_contains(&expect_failure(&worker, "stats --schema other"), &["schema other"]);
    let created =
        worker.runtime.block_on(client.query("SELECT FROM pg_namespace WHERE nspname = 'other'", &[]));
    assert!(created.unwrap().is_empty());
    list_redrive_and_forget(&mut worker, "--schema shop");
}

/// Asserts that the command fails with exit code 2 or 4, and returns its output.
fn expect_failure(worker: &TestWorker, line: &str) -> String {
    let code = worker.command(line).output().unwrap().status.code().unwrap();
    assert!([2, 4].contains(&code));
    worker.expect_exit(code, line)
}

#[test]
fn commands_work_on_redis_with_custom_prefix_and_no_aof() {
    let Some(program) = Flavour::ALL[0].program_or_skip() else { return };
    let mut worker = TestWorker::empty();
    let mut server = Server::new(&program, worker.folder.path(), &["appendonly no"]).unwrap();
    server.start().unwrap();
    let config = RedisConfig::builder(server.address()).prefix("shop").wait_for_disk(false).build().unwrap();
    let store = worker.runtime.block_on(RedisStore::connect(config)).unwrap();
    worker.start_on(store);
    worker.address = server.address();
    // The second attempt shows that the first did not create a store.
    for _ in 0..2 {
        assert_contains(&worker.expect_exit(2, "dead-letters"), &["there is no store", "prefix einmal"]);
    }
    list_redrive_and_forget(&mut worker, "--prefix shop");
    assert_contains(
        &worker.expect_exit(4, "stats --prefix shop --wait-for-disk true"),
        &["see --wait-for-disk"],
    );
    worker.deliver("a-2");
    worker
        .expect_exit(4, "forget orders a-2 --yes --prefix shop --wait-for-replicas 1 --store-timeout 200ms");
    server.kill();
    worker.address = worker.address.replace("://", "://ada:hunter2@");
    worker.expect_exit(4, "stats --prefix shop");
}

#[test]
fn misplaced_password_is_never_printed() {
    let mut worker = TestWorker::empty();
    // None of these is a valid address, so the command never opens a connection.
    for address in [
        "postgres://a:hunter2@db:port/x",
        "redis://:hunter2@db:port",
        "mysql://a:hunter2@db",
        "password=hunter2",
    ] {
        worker.address = address.to_owned();
        assert_contains(&worker.expect_exit(0, "--help"), &["EINMAL_STORE", "Exit codes"]);
        for line in [
            "stats",
            "@ stats",
            "stats @",
            "list @",
            "stats --store-file @",
            "watch --stor=@",
            "audit --limit=@",
        ] {
            worker.expect_exit(2, &line.replace('@', address));
        }
    }
}

#[test]
fn missing_store_is_not_created_and_directory_arguments_work() {
    let mut worker = TestWorker::empty();
    for line in ["stats", "watch", "dead-letters", "redrive --yes"] {
        assert_contains(&worker.expect_exit(2, line), &["there is no store", &worker.address]);
    }
    assert_eq!(std::fs::read_dir(worker.folder.path()).unwrap().count(), 0);
    assert_contains(
        &expect_exit(2, worker.command("stats").env_remove("EINMAL_STORE")),
        &["no store was given"],
    );
    worker.start();
    worker.deliver("a-1");
    worker.stop();

    let (directory, file) =
        (std::mem::replace(&mut worker.address, "mysql://".into()), worker.folder.path().join("file"));
    let text = format!("\u{feff}\"{directory}\"\r\n");
    std::fs::write(&file, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    assert_contains(&expect_exit(0, worker.command("dead-letters --store-file").arg(&file)), &["a-1"]);
    assert!(worker.expect_exit(0, &format!("stats {directory}")).starts_with("records        1\n"));
    assert_contains(
        &worker.expect_exit(0, &format!("force {directory} orders a-1")),
        &["runs, as generation"],
    );
    assert_contains(&worker.expect_exit(0, &format!("forget {directory} orders a-1")), &["forgotten"]);
}

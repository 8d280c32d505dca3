//! Tests that each connection setting reaches its server, and that following an error's advice fixes the error.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use einmal_postgres::PostgresConfig;
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::free_port;
use einmal_services::redis::{Flavour, Server};

use super::{TestWorker, assert_contains, expect_exit, psql, start_postgres};

/// Writes `password`, `root.pem`, and the certificate `leaf.pem` with `leaf.key` for both server and client.
fn write_secrets(folder: &Path) {
    std::fs::write(folder.join("password"), "hunter2\r\n").unwrap();
    std::fs::write(folder.join("leaf.ext"), "subjectAltName = IP:127.0.0.1").unwrap();
    let new = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
    for line in [
        &format!("req -x509 {new} -subj /CN=root -keyout root.key -out root.pem"),
        &format!("req {new} -subj /CN=leaf -keyout leaf.key -out leaf.csr"),
        "x509 -req -in leaf.csr -CA root.pem -CAkey root.key -set_serial 2 -extfile leaf.ext -out leaf.pem",
    ] {
        let made = Command::new("openssl").args(line.split(' ')).current_dir(folder).output().unwrap();
        assert!(made.status.success(), "{made:?}");
    }
}

fn command(worker: &TestWorker, line: &str) -> Command {
    let mut command = worker.command(line);
    command.current_dir(&worker.folder);
    command
}

/// Adds each of `fixes` to `einmal audit`, after the command has failed with an error that names its first flag.
/// Returns the line that succeeds.
fn follow_advice(worker: &TestWorker, fixes: &[(i32, &str)]) -> String {
    let mut line = "audit".to_owned();
    for (code, fix) in fixes {
        assert_contains(&expect_exit(*code, &mut command(worker, &line)), &[fix.split(' ').next().unwrap()]);
        line = format!("{line} {fix}");
    }
    expect_exit(0, &mut command(worker, &line));
    line
}

#[test]
fn redis_is_reached_through_sentinels_with_their_own_user_and_mutual_tls() {
    let Some(program) = Flavour::ALL[0].program_or_skip() else { return };
    let mut worker = TestWorker::empty();
    let folder = worker.folder.path().to_owned();
    write_secrets(&folder);
    std::fs::write(folder.join("other"), "hunter2-other").unwrap();
    let start = |name, settings: &str| {
        let port = free_port().unwrap();
        let tls = format!(
            "tls-port {port}\ntls-cert-file ../leaf.pem\ntls-key-file ../leaf.key\ntls-ca-cert-file ../root.pem"
        );
        let mut server =
            Server::new(&program, &folder.join(name), &[settings, &tls, "user default off"]).unwrap();
        server.start().unwrap();
        (server, port)
    };
    let (primary, port) = start("primary", "user ada on >hunter2 ~* +@all");
    let config = RedisConfig::builder(primary.address()).user("ada").password("hunter2").build().unwrap();
    worker.runtime.block_on(RedisStore::connect(config)).unwrap();
    let monitor = format!("sentinel monitor shop 127.0.0.1 {port} 1\nuser guard on >hunter2-other +@all");
    let (_sentinel, port) = start("sentinel", &monitor);
    worker.address = format!("rediss://127.0.0.1:{port}");

    let line = follow_advice(
        &worker,
        &[
            (4, "--store-ca-file root.pem"),
            (4, "--store-cert-file leaf.pem --store-key-file leaf.key"),
            (2, "--sentinel-password-file other --sentinel-user guard"),
            (2, "--store-password-file password --store-user ada"),
        ],
    );
    let mut from_environment =
        command(&worker, "audit --store-extra-ca-file root.pem --store-cert-file leaf.pem");
    from_environment.args(["--sentinel-user=guard", "--store-user=ada"]).envs([
        ("EINMAL_STORE_PASSWORD", "hunter2"),
        ("EINMAL_SENTINEL_PASSWORD", "hunter2-other"),
        ("EINMAL_STORE_TLS_KEY", &std::fs::read_to_string(folder.join("leaf.key")).unwrap()),
    ]);
    expect_exit(0, &mut from_environment);
    expect_exit(0, from_environment.arg("--help"));
    for (flag, error) in [
        ("--placement by-id", "there is no store"),
        ("--store-timeout 2m", "timeout must"),
        ("--pooler", "is for PostgreSQL"),
        ("--continue-after-data-loss --aof-on-replicas", "--wait-for-replicas"),
        ("--tls-server-name host:1", "must be a host name"),
    ] {
        assert_contains(&expect_exit(2, &mut command(&worker, &format!("{line} {flag}"))), &[error]);
    }
}

#[test]
fn postgres_is_reached_with_a_separate_password_and_mutual_tls() {
    let mut worker = TestWorker::empty();
    let Some(server) = start_postgres(&mut worker) else { return };
    worker
        .runtime
        .block_on(einmal_postgres::migrate(&PostgresConfig::new(&worker.address).unwrap()))
        .unwrap();
    psql(&server, "CREATE ROLE ada LOGIN SUPERUSER PASSWORD 'hunter2'");
    server.kill().unwrap();
    let folder = worker.folder.path();
    write_secrets(folder);
    std::os::unix::fs::chown(folder.join("leaf.key"), Some(folder.metadata().unwrap().uid()), None).unwrap();
    let rule = "hostssl all all all scram-sha-256 clientcert=verify-ca";
    std::fs::write(folder.join("data/pg_hba.conf"), rule).unwrap();
    server
        .start(&[
            "ssl=on",
            "ssl_cert_file=../leaf.pem",
            "ssl_key_file=../leaf.key",
            "ssl_ca_file=../root.pem",
        ])
        .unwrap();
    worker.address += "?sslmode=require";

    let line = follow_advice(
        &worker,
        &[
            (4, "--store-ca-file root.pem"),
            (2, "--store-cert-file leaf.pem --store-key-file leaf.key"),
            (4, "--store-password-file password"),
            (2, "--store-user ada"),
        ],
    );
    let (pipe, mut writer) = std::io::pipe().unwrap();
    writer.write_all(b"hunter2\n").unwrap();
    drop(writer);
    let piped = line.replace(" password", " /dev/stdin") + " --pooler --store-connections 1";
    expect_exit(0, command(&worker, &piped).stdin(pipe).env("EINMAL_STORE_PASSWORD", "overridden"));

    worker.address += "&schema=shop";
    for (flags, error) in [
        ("--pooler", "a pooler does not forward"),
        ("--store-connections 0", "see --store-connections"),
        ("--store-timeout 1h", "see --store-timeout"),
        ("--store-password-file hunter2", "must name a readable"),
        ("--store-password hunter2", "--store-password-file"),
        ("--store-password=hunter2", "--store-password-file"),
        ("--store-ca-file password", "PEM"),
        ("--store-cert-file leaf.pem", "--store-key-file"),
        ("--wait-for-replicas 1", "is for Redis"),
    ] {
        assert_contains(&expect_exit(2, &mut command(&worker, &format!("audit {flags}"))), &[error]);
    }
}

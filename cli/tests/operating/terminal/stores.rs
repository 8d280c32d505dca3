//! Finding the store, never making one, and never showing its password.

use einmal_postgres::{PostgresConfig, PostgresStore};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::redis::{Flavour, Server};

use super::{Desk, ends, has};
use crate::harness::{Kind, Scene};

fn short_pass(desk: &mut Desk, options: &str) {
    desk.deliver("a-1");
    desk.fix();
    has(&desk.ends(0, &format!("{options} list failed")), &["a-1"]);
    has(&desk.ends(0, &format!("{options} redrive --yes")), &["1 of 1: 1 ran"]);
    has(&desk.ends(0, &format!("{options} get a-1")), &["completed", "redrive"]);
    desk.ends(0, &format!("{options} forget orders a-1 --yes"));
    assert_eq!(desk.effects(), ["a-1"]);
}

#[test]
fn on_postgres() {
    let Some(scene) = Scene::new(Kind::Postgres) else { return };
    let mut desk = Desk::empty();
    let config = PostgresConfig::builder(&scene.address).schema("shop").build().unwrap();
    let connect = tokio_postgres::connect(&scene.address, tokio_postgres::NoTls);
    let (client, connection) = desk.runtime.block_on(connect).unwrap();
    desk.runtime.spawn(connection);
    let server: tokio_postgres::Config = scene.address.parse().unwrap();
    let (port, database) = (server.get_ports()[0], server.get_dbname().unwrap());
    desk.runtime.block_on(einmal_postgres::migrate(&config)).unwrap();
    let roles = "CREATE ROLE ada LOGIN SUPERUSER PASSWORD 'hunter2';
        CREATE ROLE reader LOGIN PASSWORD 'hunter2' IN ROLE pg_read_all_data";
    desk.runtime.block_on(client.batch_execute(roles)).unwrap();
    let store = desk.runtime.block_on(PostgresStore::connect(config)).unwrap();
    desk.start_on(store);

    desk.address = format!("postgresql://ada:hunter2@127.0.0.1:{port}/nowhere");
    has(&ends_badly(&desk, "stats"), &["nowhere"]);
    desk.address = format!("host=127.0.0.1 port={port} user=ada password=hunter2 dbname={database}");
    has(&ends_badly(&desk, "stats --schema other"), &["schema other"]);
    let made = desk.runtime.block_on(client.query("SELECT FROM pg_namespace WHERE nspname = 'other'", &[]));
    assert!(made.unwrap().is_empty());
    short_pass(&mut desk, "--schema shop");

    desk.is_fixed.store(false, std::sync::atomic::Ordering::SeqCst);
    desk.deliver("a-2");
    desk.address = desk.address.replace("ada", "reader");
    for line in ["dead-letters", "get a-2", "list failed", "redrive --dry-run", "redrive status", "audit"] {
        desk.ends(0, &format!("--schema shop {line}"));
    }
    assert!(!ends_badly(&desk, "dead-letters --payload --schema shop").contains("PAYLOAD"));
    has(&desk.ends(0, "stats --schema shop"), &["dead letters   1", "workers can't be asked"]);
}

fn ends_badly(desk: &Desk, line: &str) -> String {
    let code = desk.command(line).output().unwrap().status.code().unwrap();
    assert!([2, 4].contains(&code));
    desk.ends(code, line)
}

#[test]
fn on_redis_without_a_log() {
    let Some(program) = Flavour::ALL[0].program_or_skip() else { return };
    let mut desk = Desk::empty();
    let mut server = Server::new(&program, desk.folder.path(), &["appendonly no"]).unwrap();
    server.start().unwrap();
    let config = RedisConfig::builder(server.address()).prefix("shop").wait_for_disk(false).build().unwrap();
    let store = desk.runtime.block_on(RedisStore::connect(config)).unwrap();
    desk.start_on(store);
    desk.address = server.address();
    // The second finds none either.
    for _ in 0..2 {
        has(&desk.ends(2, "dead-letters"), &["there is no store", "prefix einmal"]);
    }
    short_pass(&mut desk, "--prefix shop");
    server.kill();
    desk.address = desk.address.replace("://", "://ada:hunter2@");
    desk.ends(4, "stats --prefix shop");
}

#[test]
fn a_password_in_the_wrong_place_is_not_repeated() {
    let mut desk = Desk::empty();
    // None of these can be read as an address, so nothing is connected to.
    for address in [
        "postgres://a:hunter2@db:port/x",
        "redis://:hunter2@db:port",
        "mysql://a:hunter2@db",
        "password=hunter2",
    ] {
        desk.address = address.to_owned();
        has(&desk.ends(0, "--help"), &["EINMAL_STORE", "Exit codes"]);
        for line in [
            "stats",
            "@ stats",
            "stats @",
            "list @",
            "stats --store-file @",
            "watch --stor=@",
            "audit --limit=@",
        ] {
            desk.ends(2, &line.replace('@', address));
        }
    }
}

#[test]
fn a_directory_is_never_made_and_works_as_an_argument_as_it_did() {
    let mut desk = Desk::empty();
    for line in ["stats", "watch", "dead-letters", "redrive --yes"] {
        has(&desk.ends(2, line), &["there is no store", &desk.address]);
    }
    assert_eq!(std::fs::read_dir(desk.folder.path()).unwrap().count(), 0);
    has(&ends(2, desk.command("stats").env_remove("EINMAL_STORE")), &["which store?"]);
    desk.start();
    desk.deliver("a-1");
    desk.stop();

    let (directory, file) =
        (std::mem::replace(&mut desk.address, "mysql://".into()), desk.folder.path().join("file"));
    let text = format!("\u{feff}\"{directory}\"\r\n");
    std::fs::write(&file, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    has(&ends(0, desk.command("dead-letters --store-file").arg(&file)), &["a-1"]);
    assert!(desk.ends(0, &format!("stats {directory}")).starts_with("records        1\n"));
    has(&desk.ends(0, &format!("force {directory} orders a-1")), &["runs, as generation"]);
    has(&desk.ends(0, &format!("forget {directory} orders a-1")), &["forgotten"]);
}

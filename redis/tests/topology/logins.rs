//! Tests for addresses and authentication. Every secret here contains `hush`, so that leaks can be detected.

use einmal::{DedupStore, DedupStoreExt, Password};
use einmal_services::free_port;
use einmal_services::wait::until_async;
use einmal_test_support::logs::Logs;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::common::{Node, key, request};
use crate::helpers::{
    WAIT_TIMEOUT, assert_connect_fails, assert_duplicates, claim_and_complete, config, on_redis_and_valkey,
    open, record_count, try_command, until_reply_contains,
};

#[test]
fn password_may_contain_any_character_and_is_never_shown() {
    const PASSWORD: &str = "hush@:/?#&=+, ;[ä]%";
    let logs = Logs::default();
    tracing::dispatcher::set_global_default(logs.verbose_subscriber()).unwrap();
    // Other tests may already have cached that no subscriber is interested.
    tracing::callsite::rebuild_interest_cache();
    on_redis_and_valkey(async |program| {
        let node = Node::start(program, &[&format!("requirepass \"{PASSWORD}\"")]);
        let (port, escaped) = (node.server.port, utf8_percent_encode(PASSWORD, NON_ALPHANUMERIC));
        let at = |login: &str| config(format!("redis://{login}127.0.0.1:{port}"));
        claim_and_complete(&open(at(&format!(":{PASSWORD}@")).prefix("p")).await, &["m"]).await;
        for config in [
            at(&format!(":{escaped}@")),
            at(&format!("{escaped}@")),
            at(&format!("default:{PASSWORD}@")),
            at("").password(PASSWORD),
            at(":hush-old@").password(PASSWORD),
        ] {
            let store = open(config.clone().prefix("p")).await;
            assert_duplicates(&store, &["m"]).await;
            let shown = format!("{config:?} {store:#?}");
            assert!(shown.contains(&port.to_string()) && !shown.contains("hush"), "{shown}");
        }
        for (login, expected) in [
            ("", "needs a password"),
            (":hush@", "the login is refused"),
            ("hush:hush@", "the login is refused"),
        ] {
            assert!(!assert_connect_fails(at(login), expected).await.is_retryable());
        }
    });
    let log = logs.text();
    let has_run = einmal_services::redis::Flavour::ALL.iter().any(|flavour| flavour.program().is_some());
    assert!(log.contains("a new one is created") == has_run && !log.contains("hush"), "{log}");
}

#[test]
fn user_password_works_in_the_address_or_as_a_setting() {
    on_redis_and_valkey(async |program| {
        let node = Node::start(program, &["user default off", "user a@b on >hush ~{einmal}:* +@all"]);
        let at = |login: &str| config(format!("redis://{login}@127.0.0.1:{}", node.server.port));
        claim_and_complete(&open(at("a%40b:hush")).await, &["m"]).await;
        for config in [at("a@b:hush"), at("a%40b:").password("hush"), at("a%40b").password("hush")] {
            assert_duplicates(&open(config).await, &["m"]).await;
        }
        assert_connect_fails(at(":hush"), "the login is refused").await;
    });
}

#[test]
fn refused_auth_command_does_not_leak_the_password() {
    on_redis_and_valkey(async |program| {
        for settings in ["", "rename-command AUTH \"\""] {
            let node = Node::start(program, &[settings]);
            assert_connect_fails(node.config().password("hush"), "the login is refused").await;
        }
    });
}

#[test]
fn password_can_rotate_while_the_store_runs() {
    on_redis_and_valkey(async |program| {
        let node = Node::start(program, &["user app on >hush-1 ~* +@all"]);
        let file = node.folder.path().join("secret");
        std::fs::write(&file, "hush-1\n").unwrap();
        let config =
            config(format!("redis://app:@127.0.0.1:{}", node.server.port)).password(Password::file(&file));
        let store = open(config.clone()).await;
        claim_and_complete(&store, &["m"]).await;

        node.query::<()>("ACL SETUSER app resetpass >hush-2").await;
        node.query::<()>("CLIENT KILL USER app").await;
        let between = store.claim(request("n")).await.unwrap_err();
        assert!(between.is_retryable() && between.to_string().contains("login is refused"), "{between}");
        assert!(
            !assert_connect_fails(config, "login is refused").await.is_retryable(),
            "a wrong password is fatal at startup"
        );
        std::fs::write(&file, "hush-2\n").unwrap();
        until_async("the new password to be used", WAIT_TIMEOUT, async || store.get(&key("n")).await.is_ok())
            .await;
        assert_duplicates(&store, &["m"]).await;
    });
}

#[test]
fn max_clients_error_is_not_reported_as_a_refused_login() {
    on_redis_and_valkey(async |program| {
        let node = Node::start(program, &["requirepass hush", "maxclients 1"]);
        let address = format!("redis://:hush@127.0.0.1:{}", node.server.port);
        let client = redis::Client::open(&*address).unwrap();
        let only = std::cell::OnceCell::new();
        until_async("the only connection", WAIT_TIMEOUT, async || {
            client.get_connection().is_ok_and(|it| only.set(it).is_ok())
        })
        .await;
        let error = assert_connect_fails(config(&address), "max number of clients").await;
        assert!(error.is_retryable() && !error.to_string().contains("login"), "{error}");
    });
}

/// A real server in protected mode accepts loopback clients, so a listener imitates it.
#[tokio::test]
async fn reason_that_a_server_sends_before_it_disconnects_is_quoted() {
    use tokio::io::AsyncWriteExt;

    for (reason, is_retryable) in [
        ("DENIED Redis is running in protected mode because no password is set", false),
        ("ERR max concurrent connections exceeded", true),
    ] {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = config(format!("redis://{}", listener.local_addr().unwrap()));
        for config in [config.clone(), config.password("hush")] {
            let refuse = async {
                listener
                    .accept()
                    .await
                    .unwrap()
                    .0
                    .write_all(format!("-{reason}\r\n").as_bytes())
                    .await
                    .unwrap();
            };
            let (error, ()) = tokio::join!(assert_connect_fails(config, reason), refuse);
            assert!(error.is_retryable() == is_retryable && !error.to_string().contains("login"), "{error}");
        }
    }
}

#[test]
fn database_is_selected_again_after_reconnecting() {
    on_redis_and_valkey(async |program| {
        let node = Node::start(program, &[]);
        let address = node.server.address();
        let store = open(config(format!("{address}/5"))).await;
        claim_and_complete(&store, &["first"]).await;
        node.query::<()>("CLIENT KILL TYPE normal").await;
        claim_and_complete(&store, &["second"]).await;
        assert_eq!(try_command::<u64>(&format!("{address}/5"), "DBSIZE").await, Ok(3));
        assert_eq!(node.query::<u64>("DBSIZE").await, 0);
        assert_duplicates(&open(config(format!("{address}?db=5"))).await, &["first", "second"]).await;
        assert!(
            !assert_connect_fails(config(format!("{address}/16")), "does not have the database")
                .await
                .is_retryable()
        );
    });
}

#[test]
fn primary_is_found_among_several_hosts_also_after_a_failover() {
    on_redis_and_valkey(async |program| {
        let one = Node::start(program, &[]);
        let two = Node::start(program, &[&format!("replicaof 127.0.0.1 {}", one.server.port)]);
        let (dead, silent) = (free_port().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let ports = [dead, silent.local_addr().unwrap().port(), two.server.port, one.server.port];
        let store = open(config(ports.map(|port| format!("127.0.0.1:{port}")).join(","))).await;
        claim_and_complete(&store, &["before"]).await;
        assert_connect_fails(two.config(), "is a replica").await;
        assert!(
            assert_connect_fails(config(format!("127.0.0.1:{dead}")), "can't be reached")
                .await
                .is_retryable()
        );

        until_reply_contains(&one, "INFO replication", "state=online").await;
        one.query::<()>("FAILOVER").await;
        until_reply_contains(&one, "INFO replication", "master_failover_state:no-failover").await;
        claim_and_complete(&store, &["after"]).await;
        assert_duplicates(&store, &["before"]).await;
        assert_eq!(record_count(&two).await, 2);

        one.query::<()>("REPLICAOF NO ONE").await;
        let both = config(format!("127.0.0.1:{},127.0.0.1:{}", one.server.port, two.server.port));
        assert_connect_fails(both, "are both primaries").await;
    });
}

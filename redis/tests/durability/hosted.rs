//! Tests on imitations of hosted services. A proxy adds each service's restriction to a real server.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use einmal::StoreErrorKind::{Misuse, Poisoned, Unavailable};
use einmal::{DedupStore, DedupStoreExt};
use einmal_redis::{RedisConfig, RedisConfigBuilder};
use einmal_services::proxy::{Action, Direction, Hook, Proxy};
use einmal_test_support::logs::take_lines;
use redis::{Cmd, cmd};

use crate::common::{Node, request};
use crate::helpers::{assert_refused, claim_and_complete, connect, is_completed, retry_while_unavailable};
use crate::proxy::parse_command;

on_redis_and_valkey!(
    server_that_refuses_scripts_without_keys_works,
    checks_that_cannot_be_made_cause_a_warning,
    temporary_error_does_not_turn_the_eviction_check_off,
    marker_that_cannot_be_read_does_not_count_as_missing,
    server_that_takes_one_info_section_is_still_checked,
    server_that_can_never_work_is_refused_by_name,
    data_loss_is_refused_without_the_disk_wait_too,
    default_server_is_refused_with_a_command_line_that_works,
);

/// Returns the command to send in place of the one with these words, if any.
#[derive(Clone, Copy)]
struct Restriction(fn(&[&str]) -> Option<Cmd>);

impl Hook for Restriction {
    fn frame_len(&self, direction: Direction, buffer: &[u8]) -> Option<usize> {
        match direction {
            Direction::ToBroker => parse_command(buffer).map(|(_, len)| len),
            Direction::ToClient => Some(buffer.len()),
        }
    }

    async fn on_frame(&self, direction: Direction, frame: &mut Vec<u8>) -> Action {
        if direction == Direction::ToBroker {
            let (words, _) = parse_command(frame).unwrap();
            let words: Vec<_> =
                words.into_iter().map(|word| str::from_utf8(word).unwrap_or_default()).collect();
            if let Some(replacement) = self.0(&words) {
                *frame = replacement.get_packed_command();
            }
        }
        Action::Forward
    }
}

impl Restriction {
    async fn on(self, node: &Node) -> (Proxy, RedisConfigBuilder) {
        let proxy =
            Proxy::start_with_hook(format!("127.0.0.1:{}", node.server.port), move |_| self).await.unwrap();
        let config =
            RedisConfig::builder(format!("redis://{}", proxy.address())).timeout(Duration::from_secs(60));
        (proxy, config)
    }
}

fn reply(lua: &str) -> Cmd {
    cmd("EVAL").arg(format!("return {lua}")).arg(0).clone()
}

fn reject(is_restricted: bool, message: &str) -> Option<Cmd> {
    is_restricted.then(|| reply(&format!("redis.error_reply('ERR {message}')")))
}

fn edit_script(words: &[&str], from: &str, to: &str) -> Option<Cmd> {
    (words[0] == "EVAL").then(|| cmd("EVAL").arg(words[1].replace(from, to)).arg(&words[2..]).clone())
}

fn needs_keys(words: &[&str]) -> Option<Cmd> {
    reject(
        words[0].starts_with("EVAL") && words[2] == "0",
        "Lua scripts without any input keys are not supported.",
    )
}

async fn server_that_refuses_scripts_without_keys_works(program: &Path) {
    let node = Node::start(program, &["user app on >secret ~* +@all -zrem"]);
    let (_proxy, config) = Restriction(needs_keys).on(&node).await;
    let store = connect(config.clone()).await.unwrap();
    claim_and_complete(&store, "a").await;
    claim_and_complete(&store, "b").await;
    // After a streak of duplicates, the store reads with another script.
    for _ in 0..20 {
        store.claim(request("a")).await.unwrap();
    }
    assert!(is_completed(&store, "a").await);
    assert_refused(connect(config.user("app").password("secret")).await, Misuse, "may not run zrem");
}

async fn checks_that_cannot_be_made_cause_a_warning(program: &Path) {
    let node = Node::start(program, &[]);
    for (restriction, warning) in [
        (Restriction(|words| edit_script(words, "acl_check_cmd", "absent")), "acl_check_cmd"),
        (Restriction(|words| reject(words[0] == "INFO", "syntax error")), "`INFO`"),
        (Restriction(|words| reject(words[0] == "CONFIG", "Unsupported CONFIG parameter")), "`CONFIG`"),
        (Restriction(|words| reject(words[0] == "WAITAOF", "Command is not available")), "`WAITAOF`"),
        (Restriction(|words| reject(words[0] == "HELLO", "command not allowed")), "version"),
    ] {
        let (proxy, config) = restriction.on(&node).await;
        let store = connect(config).await.unwrap();
        claim_and_complete(&store, warning).await;
        proxy.cut();
        assert!(is_completed(&store, warning).await);
        store.purge_expired(1).await.unwrap();
        let log = take_lines();
        let warnings = log.lines().filter(|line| line.contains(warning) && line.contains("127.0.0.1"));
        assert_eq!(warnings.count(), 1, "{warning}: {log}");
    }
    // An error that may be temporary must not turn the disk wait off.
    let (_proxy, config) =
        Restriction(|words| reject(words[0] == "WAITAOF", "internal error")).on(&node).await;
    assert_refused(connect(config).await, Unavailable, "internal error");
}

async fn temporary_error_does_not_turn_the_eviction_check_off(program: &Path) {
    thread_local!(static IS_FAILING: Cell<bool> = const { Cell::new(true) });
    let node = Node::start(program, &["maxmemory 1gb"]);
    let (_proxy, config) =
        Restriction(|words| reject(words[0] == "INFO" && IS_FAILING.get(), "internal error")).on(&node).await;
    let store = connect(config).await.unwrap();
    IS_FAILING.set(false);
    node.query::<()>("CONFIG SET maxmemory-policy allkeys-lru").await;
    assert_refused(store.purge_expired(1).await, Unavailable, "evicts keys");
}

async fn marker_that_cannot_be_read_does_not_count_as_missing(program: &Path) {
    let node = Node::start(program, &[]);
    // This is the marker of the other placement.
    let restriction =
        Restriction(|words| reject(words[0] == "GET" && words[1].ends_with("mark:0"), "internal error"));
    let (_proxy, config) = restriction.on(&node).await;
    assert_refused(connect(config).await, Unavailable, "internal error");
    assert_eq!(node.query::<u32>("DBSIZE").await, 0);
}

async fn server_that_takes_one_info_section_is_still_checked(program: &Path) {
    let node = Node::start(program, &["maxmemory 1gb"]);
    let (_proxy, config) =
        Restriction(|words| reject(words[0] == "INFO" && words.len() > 2, "syntax error")).on(&node).await;
    assert!(connect(config.clone()).await.unwrap().capabilities().durable);
    node.query::<()>("CONFIG SET maxmemory-policy allkeys-lru").await;
    assert_refused(connect(config).await, Unavailable, "evicts keys");
}

async fn server_that_can_never_work_is_refused_by_name(program: &Path) {
    const DRAGONFLY: &str = "{'version', '7.4.0', 'dragonfly_version', 'df-v1.30.0'}";
    let node = Node::start(program, &[]);
    for (restriction, name) in [
        // A real server refuses `MULTI` in scripts with the error that ElastiCache Serverless has for `TIME`.
        (
            Restriction(|words| needs_keys(words).or_else(|| edit_script(words, "'TIME'", "'MULTI'"))),
            "ElastiCache Serverless",
        ),
        (Restriction(|words| (words[0] == "HELLO").then(|| reply(DRAGONFLY))), "is Dragonfly"),
        (Restriction(|words| edit_script(words, "#!lua", " #!lua")), "can't run the store's scripts"),
        (Restriction(|words| edit_script(words, "struct.", "absent.")), "the library `struct`"),
        (Restriction(|words| reject(words[0] == "WAIT", "unknown command")), "has no `WAIT`"),
    ] {
        let (_proxy, config) = restriction.on(&node).await;
        assert_refused(connect(config.wait_for_replicas(1)).await, Misuse, name);
    }
    assert_eq!(node.query::<u32>("DBSIZE").await, 0);
    let node = Node::start(program, &["rename-command ZREM \"\""]);
    assert_refused(connect(node.config()).await, Misuse, "scripts can't use `ZREM`");
}

async fn data_loss_is_refused_without_the_disk_wait_too(program: &Path) {
    let mut node = Node::start(program, &["appendonly no"]);
    let store = connect(node.config().wait_for_disk(false)).await.unwrap();
    claim_and_complete(&store, "a").await;
    node.server.start().unwrap();
    assert_refused(retry_while_unavailable(|| store.claim(request("a"))).await, Poisoned, "has lost");
}

async fn default_server_is_refused_with_a_command_line_that_works(program: &Path) {
    let mut node = Node::start(program, &["appendonly no", "appendfsync everysec"]);
    let message = connect(node.config()).await.unwrap_err().to_string();
    assert!(message.contains("`wait_for_disk(false)`"), "{message}");
    let arguments = message.split('`').find_map(|quoted| quoted.strip_prefix("redis-server ")).unwrap();
    node.server.command().args(arguments.split(' '));
    node.server.start().unwrap();
    assert!(node.store().await.capabilities().durable);
}

//! Tests a store and the check on a server that refuses the commands that only warn or measure.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::DedupStore;
use einmal::check::{Finding, Severity};
use einmal_redis::RedisConfig;
use einmal_services::proxy::{Action, Direction, Hook, Proxy};
use einmal_services::wait::until;
use futures_util::future::join_all;
use redis::cmd;

use crate::common::Node;
use crate::helpers::{claim_and_complete, connect, is_completed};
use crate::proxy::parse_command;

on_redis_and_valkey!(
    store_works_whichever_diagnostic_is_refused,
    evicting_server_stays_refused,
    checks_use_no_connection_of_their_own
);

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// Replies with the value of this Lua expression.
    Replies(&'static str),
    Disconnects,
}

struct Faulty(&'static str, Fault);

impl Hook for Faulty {
    fn frame_len(&self, direction: Direction, buffer: &[u8]) -> Option<usize> {
        match direction {
            Direction::ToBroker => parse_command(buffer).map(|(_, len)| len),
            Direction::ToClient => Some(buffer.len()),
        }
    }

    async fn on_frame(&self, direction: Direction, frame: &mut Vec<u8>) -> Action {
        if direction == Direction::ToBroker && parse_command(frame).unwrap().0[0] == self.0.as_bytes() {
            match self.1 {
                Fault::Replies(lua) => {
                    *frame = cmd("EVAL").arg(format!("return {lua}")).arg(0).get_packed_command()
                }
                Fault::Disconnects => return Action::Close,
            }
        }
        Action::Forward
    }
}

async fn store_works_whichever_diagnostic_is_refused(program: &Path) {
    let node = Node::start(program, &[]);
    let case = async |command, fault, unchecked: Option<&str>| {
        let (upstream, id) = (format!("127.0.0.1:{}", node.server.port), format!("{command} {fault:?}"));
        let proxy = Proxy::start_with_hook(upstream, move |_| Faulty(command, fault)).await.unwrap();
        let config =
            RedisConfig::builder(format!("redis://{}", proxy.address())).timeout(Duration::from_secs(4));
        let work = async {
            let store = connect(config.clone()).await.unwrap_or_else(|error| panic!("{id}: {error}"));
            assert_eq!(store.capabilities().durable, unchecked.is_none(), "{id}");
            let periodic = async {
                store.purge_expired(1).await.unwrap();
                assert_eq!(store.stats().await.is_err(), command == "DBSIZE", "{id}");
            };
            let claims = async {
                for number in 0..u64::MAX {
                    claim_and_complete(&store, &format!("{id} {number}")).await;
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            };
            claim_and_complete(&store, &id).await;
            tokio::select! {
                () = periodic => {}
                () = claims => {}
            }
            proxy.cut();
            assert!(is_completed(&store, &id).await);
        };
        let checked = config.clone().build().unwrap();
        let ((), findings) = tokio::join!(work, einmal_redis::check(&checked));
        assert!(!findings.iter().any(Finding::is_failure), "{id}: {findings:#?}");
        let severity = |check| findings.iter().find(|found| found.check == check).unwrap().severity;
        assert!(unchecked.is_none_or(|check| severity(check) == Severity::Unchecked), "{id}: {findings:#?}");
    };
    let mut cases = Vec::new();
    for (command, unchecked) in [("INFO", Some("eviction")), ("CONFIG", Some("durability")), ("DBSIZE", None)]
    {
        for fault in [
            Fault::Replies("redis.error_reply('ERR disabled')"),
            Fault::Replies("redis.error_reply('NOPERM denied')"),
            Fault::Replies("redis.error_reply('UNSUPPORTED by this proxy')"),
            Fault::Replies("{{1, 2, 3}, 4, 5}"),
        ] {
            cases.push(case(command, fault, unchecked));
        }
    }
    join_all(cases).await;
}

async fn evicting_server_stays_refused(program: &Path) {
    let node = Node::start(program, &[]);
    let info_fault = Arc::new(Mutex::new(None));
    let shared = Arc::clone(&info_fault);
    let hook = move |_| match *shared.lock().unwrap() {
        Some(fault) => Faulty("INFO", fault),
        None => Faulty("", Fault::Disconnects),
    };
    let proxy = Proxy::start_with_hook(format!("127.0.0.1:{}", node.server.port), hook).await.unwrap();
    let config = RedisConfig::builder(format!("redis://{}", proxy.address()));
    let store = connect(config.clone()).await.unwrap();
    node.query::<()>("CONFIG SET maxmemory 1gb maxmemory-policy allkeys-lru").await;
    for fault in [None, Some(Fault::Replies("redis.error_reply('BUSY for a moment')"))] {
        *info_fault.lock().unwrap() = fault;
        let error = store.purge_expired(1).await.unwrap_err();
        assert!(error.to_string().contains("evicts keys"), "{fault:?}: {error}");
    }

    // A server that does not reply is unavailable, also to a new store.
    *info_fault.lock().unwrap() = Some(Fault::Disconnects);
    store.purge_expired(1).await.unwrap_err();
    connect(config).await.unwrap_err();
}

async fn checks_use_no_connection_of_their_own(program: &Path) {
    let node = Node::start(program, &[]);
    let proxy = Proxy::start(format!("127.0.0.1:{}", node.server.port)).await.unwrap();
    let store = connect(RedisConfig::builder(format!("redis://{}", proxy.address()))).await.unwrap();
    claim_and_complete(&store, "a").await;
    store.purge_expired(1).await.unwrap();
    store.stats().await.unwrap();
    // The connection that has discovered the server is closed in the background.
    until("two connections", Duration::from_secs(60), || proxy.open() == 2).await;
}

//! Tests for the periodic check of the servers, which workers and relays run through `purge_expired`.

use std::path::Path;
use std::time::Duration;

use einmal::StoreErrorKind::{Poisoned, Unavailable};
use einmal::relay::{Destination, Outgoing, Relay, Undelivered};
use einmal::store::queue::QueueStore;
use einmal::worker::Health;
use einmal::{DedupStore, DedupStoreExt};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::wait::until_async;
use einmal_test_support::logs::take_lines;
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use tokio_util::sync::CancellationToken;

use crate::common::{Node, key, request};
use crate::helpers::{
    WAIT_TIMEOUT, accept_request, assert_refused, claim_and_complete, connect, is_completed,
    retry_while_unavailable, skip_time,
};

on_redis_and_valkey!(
    setting_that_is_changed_while_connected_is_refused_until_it_is_fixed,
    weaker_sync_setting_degrades_a_durable_store_until_it_is_fixed,
    process_with_only_a_relay_checks_the_server_too,
    evictions_between_two_checks_are_logged_counted_and_reported,
    restart_from_an_older_snapshot_is_reported,
    failover_is_reported_only_if_it_lost_an_outcome,
    restart_without_loss_reports_nothing,
    flushed_server_is_counted_and_reported,
    loss_is_reported_after_a_restart_until_it_is_accepted,
    memory_that_will_be_full_within_hours_is_reported_ahead,
);

fn health(store: &RedisStore) -> Health {
    store.local_state().unwrap().health().read()
}

/// Runs the periodic check until it succeeds, and returns the store's health.
async fn check(store: &RedisStore) -> Health {
    retry_while_unavailable(|| store.purge_expired(1)).await.unwrap();
    health(store)
}

#[track_caller]
fn assert_degraded(health: &Health, text: &str) {
    assert!(health.is_degraded() && health.reasons.concat().contains(text), "{health:?}");
}

#[track_caller]
fn assert_healthy(health: &Health) {
    assert!(health.reasons.is_empty(), "{health:?}");
}

/// Returns how many errors that contain `text` were logged since the log was last read.
fn errors_with(text: &str) -> usize {
    take_lines().lines().filter(|line| line.starts_with("ERROR") && line.contains(text)).count()
}

/// Returns the sum of the counters with this name. Reading resets all counters.
fn counted(recorder: &DebuggingRecorder, name: &str) -> u64 {
    let all = recorder.snapshotter().snapshot().into_vec().into_iter();
    all.map(|(key, _, _, value)| match value {
        DebugValue::Counter(count) if key.key().name() == name => count,
        _ => 0,
    })
    .sum()
}

async fn setting_that_is_changed_while_connected_is_refused_until_it_is_fixed(program: &Path) {
    let node = Node::start(program, &["maxmemory 1gb"]);
    let store = node.store().await;
    claim_and_complete(&store, "a").await;
    for (setting, bad, good) in [
        ("maxmemory-policy", "allkeys-lru", "noeviction"),
        ("appendfsync", "no", "always"),
        ("appendonly", "no", "yes"),
    ] {
        let advice = format!("set `{setting} {good}`");
        take_lines();
        node.query::<()>(&format!("CONFIG SET {setting} {bad}")).await;
        assert_refused(store.purge_expired(1).await, Unavailable, &advice);
        assert_refused(store.claim(request("b")).await, Unavailable, &advice);
        let health = health(&store);
        assert!(!health.ready && health.reasons.concat().contains(&advice), "{health:?}");
        assert_eq!(take_lines().matches(&advice).count(), 1);
        node.query::<()>(&format!("CONFIG SET {setting} {good}")).await;
        assert_healthy(&check(&store).await);
        assert!(is_completed(&store, "a").await);
    }
}

struct Discard;

#[async_trait::async_trait]
impl Destination for Discard {
    async fn deliver(&self, _: &Outgoing) -> Result<(), Undelivered> {
        Ok(())
    }
}

async fn process_with_only_a_relay_checks_the_server_too(program: &Path) {
    let node = Node::start(program, &[]);
    let relay = Relay::builder(node.store().await).destination("out", Discard).build().unwrap();
    let shutdown = CancellationToken::new();
    let change_setting = async {
        node.query::<()>("CONFIG SET appendfsync everysec").await;
        until_async("the durability health issue", WAIT_TIMEOUT, async || {
            relay.health().has_issue("redis_durability")
        })
        .await;
        node.query::<()>("CONFIG SET appendfsync always").await;
        until_async("the health issue to clear", WAIT_TIMEOUT, async || {
            relay.health().read().reasons.is_empty()
        })
        .await;
        shutdown.cancel();
    };
    tokio::join!(relay.run(shutdown.clone()), change_setting).0.unwrap();
}

async fn weaker_sync_setting_degrades_a_durable_store_until_it_is_fixed(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    node.query::<()>("CONFIG SET appendfsync everysec").await;
    assert_degraded(&check(&store).await, "appendfsync always");
    node.query::<()>("CONFIG SET appendfsync always").await;
    assert_healthy(&check(&store).await);
}

async fn evictions_between_two_checks_are_logged_counted_and_reported(program: &Path) {
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let node = Node::start(program, &[]);
    let store = node.store().await;
    claim_and_complete(&store, "a").await;
    node.query::<()>("CONFIG SET maxmemory-policy volatile-lru maxmemory 1").await;
    until_async("an eviction", WAIT_TIMEOUT, async || node.info("evicted_keys").await == "1").await;
    node.query::<()>("CONFIG SET maxmemory-policy noeviction maxmemory 0").await;
    assert_degraded(&check(&store).await, "has evicted");
    check(&store).await;
    assert_eq!(errors_with("has evicted"), 1);
    assert_eq!(counted(&recorder, "einmal_redis_evicted_keys_total"), 1);

    // A process that starts later can only warn.
    assert_healthy(&check(&node.store().await).await);
    assert!(take_lines().contains("has evicted"));
}

async fn restart_from_an_older_snapshot_is_reported(program: &Path) {
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);
    for is_accepted in [false, true] {
        let mut node = Node::start(program, &["appendonly no"]);
        let store = connect(node.config().wait_for_disk(false)).await.unwrap();
        claim_and_complete(&store, "early").await;
        node.query::<()>("SAVE").await;
        match is_accepted {
            true => drop(store.accept(vec![accept_request("late")]).await.unwrap()),
            false => drop(claim_and_complete(&store, "late").await),
        }
        node.server.start().unwrap();
        // Another process runs the ID again before this one has reconnected.
        claim_and_complete(&connect(node.config().wait_for_disk(false)).await.unwrap(), "late").await;
        assert!(is_completed(&store, "early").await);
        assert_degraded(&health(&store), "older data");
        check(&store).await;
        assert_eq!(errors_with("older data"), 1);
        assert_eq!(counted(&recorder, "einmal_redis_data_losses_total"), 1);
    }
}

async fn failover_is_reported_only_if_it_lost_an_outcome(program: &Path) {
    for is_behind in [false, true] {
        let (mut primary, replica) = (Node::start(program, &[]), Node::start(program, &[]));
        replica.follow(&primary).await;
        let address = format!("{},127.0.0.1:{}", replica.server.address(), primary.server.port);
        let store = connect(RedisConfig::builder(address).timeout(Duration::from_secs(60))).await.unwrap();
        claim_and_complete(&store, "received").await;
        until_async("the outcome to reach the replica", WAIT_TIMEOUT, async || {
            replica.has_outcome("received").await
        })
        .await;
        replica.query::<()>("REPLICAOF NO ONE").await;
        if is_behind {
            claim_and_complete(&store, "behind").await;
        }
        primary.server.kill();
        match is_behind {
            true => assert_degraded(&check(&store).await, "older data"),
            false => assert_healthy(&check(&store).await),
        }
    }
}

async fn loss_is_reported_after_a_restart_until_it_is_accepted(program: &Path) {
    let mut node = Node::start(program, &[]);
    for is_reconnecting in [false, true] {
        let store = node.store().await;
        node.query::<()>("FLUSHALL").await;
        if is_reconnecting {
            node.server.start().unwrap();
        }
        let failure = retry_while_unavailable(|| store.purge_expired(1)).await.unwrap_err();
        assert_eq!(failure.kind(), Poisoned);

        let (restarted, replica) = (node.store().await, node.store().await);
        claim_and_complete(&restarted, "a").await;
        let reported = check(&restarted).await;
        assert_degraded(&reported, "The jobs, accepted webhooks");
        let reason = reported.reasons.concat();
        let value = reason.split_once("EINMAL_ACCEPT=").unwrap().1.split_once(',').unwrap().0;

        let confirmations = einmal::__private::Confirmations::parse("EINMAL_ACCEPT", value).unwrap();
        einmal::__private::confirm(restarted.local_state().unwrap(), confirmations);
        assert_healthy(&check(&restarted).await);
        assert_healthy(&check(&replica).await);
        assert_healthy(&health(&node.store().await));
    }
}

async fn restart_without_loss_reports_nothing(program: &Path) {
    let mut node = Node::start(program, &[]);
    let store = node.store().await;
    claim_and_complete(&store, "a").await;
    node.server.start().unwrap();
    assert_healthy(&check(&store).await);
    // A record that an operator has removed is not a loss.
    node.store().await.forget(&key("a")).await.unwrap();
    assert_healthy(&check(&store).await);
    node.server.start().unwrap();
    assert_healthy(&check(&store).await);
}

async fn flushed_server_is_counted_and_reported(program: &Path) {
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let node = Node::start(program, &[]);
    let (strict, lenient) =
        (node.store().await, connect(node.config().continue_after_data_loss(true)).await.unwrap());
    node.query::<()>("FLUSHALL").await;
    for _ in 0..2 {
        assert_refused(strict.purge_expired(1).await, Poisoned, "has lost this store's data");
        assert!(!health(&strict).ready);
        assert_degraded(&check(&lenient).await, "has lost this store's data");
    }
    assert_eq!(counted(&recorder, "einmal_redis_data_losses_total"), 2);
}

async fn memory_that_will_be_full_within_hours_is_reported_ahead(program: &Path) {
    let node = Node::start(program, &["maxmemory 100mb"]);
    let store = node.store().await;
    assert_healthy(&check(&store).await);
    node.query::<()>("SETRANGE other 2000000 x").await;
    // A forecast needs samples that span 20 seconds.
    skip_time(21).await;
    assert_degraded(&check(&store).await, "will reach its `maxmemory`");
    let stats = store.stats().await.unwrap();
    assert_eq!(stats.bytes_used.unwrap() + stats.bytes_left.unwrap(), 100 << 20);
    node.query::<()>("CONFIG SET maxmemory 100gb").await;
    assert_healthy(&check(&store).await);
}

/// This test does not use `on_redis_and_valkey`, whose timeout would expire when the clock is advanced.
#[tokio::test]
async fn loss_report_and_memory_forecast_clear_by_themselves() {
    let Some(program) = einmal_services::redis::Flavour::Redis.program_or_skip() else { return };
    let node = Node::start(&program, &["maxmemory 100mb"]);
    let store = connect(node.config().continue_after_data_loss(true)).await.unwrap();
    node.query::<()>("FLUSHALL").await;
    node.query::<()>("SETRANGE other 2000000 x").await;
    skip_time(21).await;
    assert_eq!(check(&store).await.reasons.len(), 2);
    skip_time(61).await;
    assert_eq!(check(&store).await.reasons.len(), 1);
    skip_time(15 * 60).await;
    assert_healthy(&check(&store).await);
}

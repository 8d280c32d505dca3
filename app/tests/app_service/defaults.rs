//! The defaults of a service, and how settings combine with them.

use std::sync::Arc;
use std::time::Duration;

use einmal::worker::{Limits, WorkerConfig};
use einmal::{
    Backoff, DedupStore, Failure, InboxMode, MemoryConfig, MemoryStore, OnLate, SledConfig, SledStore,
};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::webhook::{Provider, WebhookReceiver};
use einmal_app::{Consumer, Jobs, Policy, Router, Service, Unknown, axum, handler};
use einmal_test_support::logs::Logs;
use einmal_testkit::{ManualClock, manual_source};
use serde_json::json;
use tokio::sync::Semaphore;
use tracing::instrument::WithSubscriber;

use crate::common::{jobs_with, listener, refusal};
use crate::http::receiver;

const HOUR: Duration = Duration::from_secs(3600);

async fn nothing() {}

/// Starts and stops a service, and returns its log.
async fn logs(add: impl FnOnce(Service<MemoryStore>, Consumer<Jobs>) -> Service<MemoryStore>) -> String {
    let (store, logs) = (MemoryStore::default(), Logs::default());
    let jobs = Consumer::jobs(&jobs_with(&store, &[]).await);
    let service = add(Service::builder(store), jobs).serve(listener().0, axum::Router::new());
    service.run_until(async {}).with_subscriber(logs.subscriber(tracing::Level::INFO)).await.unwrap();
    logs.text()
}

#[track_caller]
fn assert_count(log: &str, text: &str, count: usize) {
    assert_eq!(log.matches(text).count(), count, "{text}: {log}");
}

#[tokio::test]
async fn second_policy_adds_to_the_first() {
    let first = Policy::builder().max_attempts(7).time_limit(2 * HOUR).build().unwrap();
    let second = Policy::builder().time_limit(HOUR).build().unwrap();
    let log = logs(|service, jobs| {
        service
            .consume(jobs.policy(first).policy(second), handler(nothing))
            .webhook("/w", receiver("w").policy(first).policy(second), handler(nothing))
            .accept_webhook("/a", receiver("a").policy(first).policy(second), handler(nothing))
    })
    .await;
    assert_count(&log, "time_limit=1h max_attempts=7", 3);
    assert_count(
        &log,
        "circuit_breaker=false durable_retries=true retries_wait_in=store max_age=18h retention=8d",
        1,
    );
    assert_count(&log, "no effect", 0);
}

#[tokio::test]
async fn log_gives_the_times_that_really_apply_to_an_outage_and_to_a_shutdown() {
    let consumer = Consumer::from_adapter(crate::readiness::Broker, |worker, shutdown| async move {
        let (_broker, source) = manual_source();
        worker.run(source, shutdown).await
    });
    let log = logs(|service, _| service.consume(consumer.id_at("/id"), handler(nothing))).await;
    assert_count(&log, "retries_wait_in=broker max_age=18h max_age_unavailable=1d", 1);
    assert_count(&log, "may finish within the drain period drain=15s timeout=25s", 1);
}

#[tokio::test]
async fn stripe_ids_outlast_manual_resends_unless_a_retention_is_set() {
    let stripe = Provider::stripe(["whsec_test"]).unwrap();
    let two_days = Policy::builder().retention(48 * HOUR).build().unwrap();
    for (provider, policy, retention) in [
        (stripe.clone(), Policy::default(), "31d"),
        (stripe.clone(), two_days, "2d"),
        (stripe.repeats_for(15 * 24 * HOUR), Policy::default(), "16d"),
        (Provider::shopify(["secret"]).unwrap(), Policy::default(), "8d"),
    ] {
        let receiver = |name| WebhookReceiver::builder(provider.clone(), name).policy(policy);
        let log = logs(|service, _| {
            let service = service.webhook("/w", receiver("w"), handler(nothing));
            service.accept_webhook("/a", receiver("a"), handler(nothing))
        })
        .await;
        assert_count(&log, &format!("retention={retention} "), 2);
    }
}

#[tokio::test]
async fn group_of_settings_keeps_every_earlier_value() {
    let (_broker, source) = manual_source();
    let log = logs(|service, _| {
        let consumer = Consumer::from_source(source, "ledger").order_by_key().durable_retries(None);
        let consumer = consumer.limits(Limits { handlers: 3, ..Limits::default() }).limits(Limits::default());
        service
            .consume(consumer.configure(|builder| builder.worker(WorkerConfig::default())), handler(nothing))
    })
    .await;
    assert_count(&log, "lanes=Key concurrency=3", 1);
    assert_count(&log, "WARN", 0);
}

#[tokio::test]
async fn settings_that_do_not_apply_are_reported_once() {
    let policy = Policy::builder().pipeline(1).on_late(OnLate::DeadLetter).build().unwrap();
    let log = logs(|service, jobs| {
        let jobs = jobs.policy(policy).concurrency(2000).inbox_mode(InboxMode::SingleWrite);
        let hook = receiver("w").worker(WorkerConfig { drain: HOUR, ..WorkerConfig::default() });
        service.consume(jobs, handler(nothing)).webhook("/w", hook, handler(nothing))
    })
    .await;
    for setting in ["`pipeline`", "`on_late`", "`concurrency`", "`inbox_mode`", "`worker`"] {
        assert_count(&log, setting, 1);
    }
}

#[tokio::test]
async fn different_routers_may_not_share_a_scope() {
    let service = Service::builder(MemoryStore::default())
        .accept_webhook("/old", receiver("moved"), handler(nothing))
        .accept_webhook("/new", receiver("moved"), handler(nothing))
        .accept_webhook("/a", receiver("shop"), Router::by_topic().fallback(handler(nothing)))
        .accept_webhook("/b", receiver("shop"), Router::by_topic().fallback(handler(|| async {})));
    let error = refusal(service.serve(listener().0, axum::Router::new())).await;
    assert!(error.contains("the webhook /a and the webhook /b share"), "{error}");
}

#[tokio::test]
async fn only_key_limits_that_are_set_apply() {
    for (max_keys, per_scope, expected) in [
        (None, None, usize::MAX as u64),
        (Some(1_000_000), None, 1_000_000),
        (Some(5_000_000), None, 5_000_000),
        (Some(5_000_000), Some(1_000_000), 1_000_000),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let config = SledConfig::builder(directory.path()).max_bytes(100 << 30);
        let config = max_keys.into_iter().fold(config, |config, max| config.max_keys(max));
        let config = per_scope.into_iter().fold(config, |config, max| config.max_keys_per_scope(max));
        let store = SledStore::open(config.build().unwrap()).await.unwrap();
        assert_eq!(store.stats().await.unwrap().keys_left, Some(expected));
    }
}

#[tokio::test]
async fn only_the_memory_store_limits_its_keys_by_default() {
    assert_eq!(MemoryStore::default().stats().await.unwrap().keys_left, Some(1_000_000));
    let directory = tempfile::tempdir().unwrap();
    let store = einmal_app::store::sled(directory.path()).await.unwrap();
    assert_eq!(store.stats().await.unwrap().keys_left, Some(usize::MAX as u64));
}

#[tokio::test]
async fn harness_runs_with_the_settings_and_defaults_of_a_consumer() {
    let clock = ManualClock::new();
    let store = MemoryStore::new(MemoryConfig::default(), clock.shared());
    let backoff = Backoff { initial: 24 * HOUR, factor: 1.0, max: 24 * HOUR };
    let policy = Policy::builder().max_attempts(2).backoff(backoff).build().unwrap();
    let consumer = Consumer::jobs(&jobs_with(&store, &[]).await).policy(policy);
    let router = Router::by_json_field("type")
        .route("good", handler(nothing))
        .route("bad", handler(|| async { Err::<(), _>(Failure::retry("the bank is down")) }));
    let test = Harness::with_store(store, router.unknown(Unknown::Skip))
        .settings(|settings| settings.clock(clock.shared()))
        .consumer(consumer);
    for (hours, id, expected) in [
        (0, "other", Outcome::Skipped),
        (0, "bad", Outcome::Retry),
        (1, "bad", Outcome::DeadLettered),
        (0, "good", Outcome::Handled),
        (7 * 24, "good", Outcome::Duplicate),
        (2 * 24, "good", Outcome::Handled),
    ] {
        clock.advance(hours * HOUR);
        assert_eq!(test.deliver(id, &json!({ "type": id })).await, expected, "{id}");
    }
    assert_eq!(test.deliver("renamed", &json!({ "kind": "good" })).await, Outcome::DeadLettered);
}

#[tokio::test]
async fn start_says_how_soon_max_attempts_ends_the_retries() {
    for (attempts, warnings) in [(3, 1), (23, 0)] {
        let policy = Policy::builder().max_attempts(attempts).build().unwrap();
        let log = logs(|service, jobs| service.consume(jobs.policy(policy), handler(nothing))).await;
        assert_count(&log, "ends the retries after about 3s instead of 18h", warnings);
        assert_count(&log, "WARN", warnings);
    }
}

#[tokio::test]
async fn harness_without_a_consumer_has_the_same_defaults() {
    let clock = ManualClock::new();
    let store = MemoryStore::new(MemoryConfig::default(), clock.shared());
    let failing = handler(|| async { Err::<(), _>(Failure::retry("the bank is down")) });
    let test = Harness::with_store(store, failing).settings(|settings| settings.clock(clock.shared()));
    for _ in 0..17 {
        assert_eq!(test.deliver("a", &1).await, Outcome::Retry);
        clock.advance(HOUR);
    }
    clock.advance(2 * HOUR);
    assert_eq!(test.deliver("a", &1).await, Outcome::DeadLettered);
}

#[tokio::test]
async fn summary_at_shutdown_adds_up() {
    let (store, logs, runs) = (MemoryStore::default(), Logs::default(), Arc::new(Semaphore::new(0)));
    // With a single subscriber, `tracing` caches the interest of whichever thread logs first.
    let [first, _second] = [(); 2].map(|()| logs.subscriber(tracing::Level::INFO));
    let _capture = tracing::dispatcher::set_default(&first);
    let jobs = Jobs::builder(store.clone(), "mail").build().unwrap();
    for id in ["ok", "rejected", "later"] {
        jobs.enqueue(einmal::jobs::Job::new(id, "")).await.unwrap();
    }
    let counted = Arc::clone(&runs);
    let run = move |context: einmal::Context| {
        counted.add_permits(1);
        std::future::ready(match context.key().id().as_str() {
            "ok" => Ok(()),
            "rejected" => Err(Failure::reject("invalid")),
            _ => Err(Failure::retry_after(HOUR)),
        })
    };
    let service = Service::builder(store).consume(Consumer::jobs(&jobs), einmal_app::Plain(run));
    service.run_until(async move { drop(runs.acquire_many(3).await) }).await.unwrap();
    assert_count(&logs.text(), "deliveries=3 succeeded=1 dead_lettered=1 postponed=1\n", 1);
}

//! Tests that neither downtime nor a wrong date makes a device forget an ID or give up a message.

mod handlers;
mod relay;

use std::time::Duration;

use einmal::__private::with_test_format;
use einmal::claim::{ClaimAnswer, ClaimRequest, Rules, Token};
use einmal::jobs::{Job, Jobs};
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine};
use einmal::store::fjall::Fjall;
use einmal::store::sled::Sled;
use einmal::{
    Clock, DedupKey, DedupStore, DedupStoreExt, MessageId, Policy, Scope, SledStore, StoreFormat, Timestamp,
};
use einmal_testkit::{ManualClock, START};
use tempfile::TempDir;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(86_400);

fn key(id: &str) -> DedupKey {
    DedupKey::new(Scope::new("sensors").unwrap(), MessageId::new(id).unwrap())
}

async fn claim(store: &impl DedupStore, id: &str, retention: Duration) -> ClaimAnswer {
    let (key, token, rules) = (key(id), Token::random(), Rules { retention, ..Policy::default().rules() });
    store
        .claim(ClaimRequest { key, token, fingerprint: None, rules, started: true, group: None })
        .await
        .unwrap()
}

async fn complete(store: &impl DedupStore, id: &str, retention: Duration) {
    let ClaimAnswer::Acquired(claim) = claim(store, id, retention).await else { panic!("{id} is known") };
    store.complete(&claim, None).await.unwrap();
}

async fn remembers(store: &impl DedupStore, id: &str) -> bool {
    assert!(!store.purge_expired(100).await.unwrap().more);
    store.get(&key(id)).await.unwrap().is_some()
}

async fn retention_counts_running_time<E: Engine>(format: StoreFormat) {
    let (dir, clock) = (TempDir::new().unwrap(), ManualClock::new());
    let config = with_test_format(EmbeddedConfig::<E>::builder(dir.path()), format)
        .clock(clock.shared())
        .build()
        .unwrap();
    let restart = async |store: EmbeddedStore<E>, date| {
        store.close().await.unwrap();
        clock.set_wall(date);
        EmbeddedStore::open(config.clone()).await.unwrap()
    };
    let store = EmbeddedStore::open(config.clone()).await.unwrap();
    complete(&store, "first", DAY).await;
    let _ = claim(&store, "interrupted", DAY).await;

    let store = restart(store, START.after(30 * DAY)).await;
    assert_eq!(store.store_time().await.unwrap(), clock.wall(), "delayed jobs must be due on time");
    assert!(matches!(claim(&store, "first", DAY).await, ClaimAnswer::Completed(_)));
    assert!(
        matches!(claim(&store, "interrupted", HOUR).await, ClaimAnswer::Acquired(claim) if claim.interrupted)
    );
    complete(&store, "brief", HOUR).await;
    clock.advance(10 * HOUR);
    assert!(!remembers(&store, "brief").await, "a later record is not extended");
    complete(&store, "second", DAY).await;

    // The date is in the future, and is then corrected.
    let store = restart(store, START.after(20_000 * DAY)).await;
    assert!(remembers(&store, "first").await);
    let store = restart(store, START.after(31 * DAY)).await;
    for (id, left) in [("first", 14 * HOUR), ("second", 10 * HOUR - MINUTE)] {
        clock.advance(left - MINUTE);
        assert!(remembers(&store, id).await, "{id}");
        clock.advance(2 * MINUTE);
        assert!(!remembers(&store, id).await, "{id}");
    }
    assert_eq!(store.stats().await.unwrap().keys, 0);
    store.close().await.unwrap();
    assert_eq!(EmbeddedStore::verify(&config).unwrap().findings, Vec::<String>::new());
}

#[tokio::test]
async fn id_is_remembered_for_its_retention_in_running_time() {
    for format in [StoreFormat::Original, StoreFormat::Compact] {
        retention_counts_running_time::<Sled>(format).await;
        retention_counts_running_time::<Fjall>(format).await;
    }
}

#[tokio::test]
async fn idle_device_that_restarts_every_hour_expires_its_ids() {
    for has_date in [false, true] {
        let (dir, clock) = (TempDir::new().unwrap(), ManualClock::new());
        for boot in 0..3 {
            clock.set_wall(if has_date { START.after(boot * DAY) } else { Timestamp::MIN });
            let config = EmbeddedConfig::builder(dir.path()).clock(clock.shared()).count_downtime(false);
            let store = SledStore::open(config.build().unwrap()).await.unwrap();
            if boot == 0 {
                complete(&store, "a", 150 * MINUTE).await;
            }
            clock.advance(HOUR);
            assert_eq!(remembers(&store, "a").await, boot < 2, "boot {boot}, date: {has_date}");
            assert_eq!(store.stats().await.unwrap().keys == 1, boot < 2);
            store.close().await.unwrap();
        }
    }
}

#[tokio::test]
async fn restored_job_and_brief_runs_do_not_hold_back_purging() {
    let (dir, clock) = (TempDir::new().unwrap(), ManualClock::new());
    let config =
        with_test_format(EmbeddedConfig::builder(dir.path()), StoreFormat::Original).clock(clock.shared());
    let config = config.count_downtime(false).build().unwrap();
    let store = SledStore::open(config.clone()).await.unwrap();
    let _ = Jobs::builder(store.clone(), "q").build().unwrap().enqueue(Job::new("job", "")).await.unwrap();
    store.close().await.unwrap();
    SledStore::convert(&config).unwrap();
    for boot in 0..2 {
        clock.set_wall(START.after(30 * DAY));
        let store = SledStore::open(config.clone()).await.unwrap();
        if boot == 0 {
            complete(&store, "a", 3 * MINUTE).await;
        }
        clock.advance(2 * MINUTE);
        assert_eq!(store.purge_expired(9).await.unwrap().removed, boot);
        store.close().await.unwrap();
    }
}

#[tokio::test]
async fn ignored_downtime_survives_a_conversion_until_the_user_counts_it() {
    let (dir, clock) = (TempDir::new().unwrap(), ManualClock::new());
    let config =
        || with_test_format(EmbeddedConfig::builder(dir.path()), StoreFormat::Original).clock(clock.shared());
    let store = SledStore::open(config().count_downtime(false).build().unwrap()).await.unwrap();
    complete(&store, "a", DAY).await;
    store.close().await.unwrap();
    clock.set_wall(START.after(30 * DAY));
    for (config, is_remembered) in
        [(config(), true), (config(), true), (config().count_downtime(true), false)]
    {
        let config = config.build().unwrap();
        let store = SledStore::open(config.clone()).await.unwrap();
        assert_eq!(remembers(&store, "a").await, is_remembered);
        store.close().await.unwrap();
        SledStore::convert(&config).unwrap();
    }
}

async fn brief_ids_are_purged_on_time<E: Engine>(format: StoreFormat) {
    let (dir, clock) = (TempDir::new().unwrap(), ManualClock::new());
    let config = with_test_format(EmbeddedConfig::<E>::builder(dir.path()), format).clock(clock.shared());
    let config = config.count_downtime(false).build().unwrap();
    let mut store = EmbeddedStore::open(config.clone()).await.unwrap();
    complete(&store, "week", 8 * DAY).await;
    complete(&store, "day", DAY).await;
    for weekend in 0..2 {
        complete(&store, &format!("friday-{weekend}"), HOUR).await;
        store.close().await.unwrap();
        assert_eq!(EmbeddedStore::verify(&config).unwrap().findings, Vec::<String>::new());
        clock.set_wall(clock.wall().after(60 * HOUR));
        store = EmbeddedStore::open(config.clone()).await.unwrap();
        assert!(remembers(&store, &format!("friday-{weekend}")).await);
        for hour in 0..3 {
            complete(&store, &format!("monday-{weekend}-{hour}"), HOUR).await;
            clock.advance(HOUR + MINUTE);
            assert!(remembers(&store, "day").await);
            assert_eq!(store.stats().await.unwrap().keys, 2, "{format}, weekend {weekend}, hour {hour}");
        }
    }
    for (wait, keys) in [(17 * HOUR, 2), (HOUR, 1), (7 * DAY - HOUR, 1), (HOUR, 0)] {
        clock.advance(wait);
        assert_eq!(remembers(&store, "week").await, keys > 0);
        assert_eq!(store.stats().await.unwrap().keys, keys, "{format}");
    }
}

async fn long_retention_does_not_delay_other_purges_after_downtime<E: Engine>() {
    for format in [StoreFormat::Compact, StoreFormat::Original] {
        brief_ids_are_purged_on_time::<E>(format).await;
    }
}

crate::gateway::on_both_engines! {
    long_retention_does_not_delay_other_purges_after_downtime,
}

//! Tests the commands and pages for messages that wait in the store, beside a running worker.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use einmal::worker::{Adapter, Chosen, DurableRetries, Lanes, Worker, WorkerBuilder, WorkerConfig};
use einmal::{Context, DedupStore, Failure, InvalidSetting, Settings, SledConfig, SledStore};
use einmal_postgres::{PostgresConfig, PostgresStore};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_testkit::manual_source;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::{TestWorker, assert_contains};
use crate::admin_ui::browser::Browser;
use crate::admin_ui::server::{Server, TOKEN};
use crate::harness::{Deployment, StoreKind, until};

pub(super) struct NoBroker;

impl Adapter for NoBroker {
    type Letters = ();
    type Worker = Worker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        "orders"
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Worker, InvalidSetting> {
        worker(chosen.settings.store_dead_letters())
    }
}

pub(super) async fn open_store(deployment: &Deployment) -> Arc<dyn DedupStore> {
    let address = &deployment.address;
    match deployment.kind {
        StoreKind::Postgres => {
            let config = PostgresConfig::new(address).unwrap();
            einmal_postgres::migrate(&config).await.unwrap();
            Arc::new(PostgresStore::connect(config).await.unwrap())
        }
        StoreKind::Redis => Arc::new(RedisStore::connect(RedisConfig::new(address).unwrap()).await.unwrap()),
        _ => Arc::new(SledStore::open(SledConfig::new(address).unwrap()).await.unwrap()),
    }
}

/// Starts a worker whose handler requests its delays, so that only an operator ends them.
fn deploy(test: &mut TestWorker, deployment: &Deployment, retries: DurableRetries) {
    deploy_with_order(test, deployment, retries, None);
}

/// Orders the messages by `field`, or else by their record keys.
pub(super) fn deploy_with_order(
    test: &mut TestWorker,
    deployment: &Deployment,
    retries: DurableRetries,
    field: Option<&str>,
) {
    let address = &deployment.address;
    test.address.clone_from(address);
    let is_fixed = Arc::clone(&test.is_fixed);
    let effects = Arc::clone(&test.effects);
    let handler = move |context: Context| {
        let id = context.key().id().as_str();
        if id.starts_with("invalid") && !is_fixed.load(Ordering::SeqCst) {
            return std::future::ready(Err(Failure::reject("no such account")));
        }
        let error = if id.starts_with("tax") { format!("no rate for {id}") } else { "<b>refused".to_owned() };
        std::future::ready(if id.starts_with("good") || is_fixed.load(Ordering::SeqCst) {
            effects.lock().unwrap().push(id.to_owned());
            Ok(())
        } else {
            Err(Failure::retry_after(Duration::from_secs(3600)).because(error))
        })
    };
    let worker = test.runtime.block_on(async {
        let store: Arc<dyn DedupStore> = if deployment.kind == StoreKind::Sled {
            if test.sled.is_none() {
                test.sled = Some(SledStore::open(SledConfig::new(address).unwrap()).await.unwrap());
            }
            Arc::new(test.sled.clone().unwrap())
        } else {
            open_store(deployment).await
        };
        let builder = WorkerBuilder::new(NoBroker, WorkerConfig::default());
        let builder = match field {
            Some(field) => builder.order_by_field(field),
            None => builder.lanes(Lanes::Key),
        };
        builder.durable_retries(retries).build(store, handler).unwrap()
    });
    let (controller, source) = manual_source();
    let stop = CancellationToken::new();
    let stopped = stop.clone();
    let task = test.runtime.spawn(async move { drop(worker.run(source, stopped).await) });
    test.running = Some((controller, stop, task));
}

/// Starts a worker, and fails three keys with two errors.
fn incident(deployment: &Deployment) -> TestWorker {
    let mut test = TestWorker::empty();
    deploy(&mut test, deployment, DurableRetries::default());
    for (id, key) in [("tax-1001", "a"), ("good-a", "a"), ("tax-1002", "b"), ("mail", "c"), ("good-c", "c")] {
        test.deliver_record(id, key, format!("payload-of-{id}"));
    }
    test
}

#[test]
fn retrying_messages_are_listed_dead_lettered_erased_and_retried() {
    for kind in [StoreKind::Sled, StoreKind::Postgres, StoreKind::Redis] {
        let Some(deployment) = Deployment::new(kind) else { continue };
        let mut test = incident(&deployment);
        let shows = |line: &str, parts: &[&str]| assert_contains(&test.expect_exit(0, line), parts);
        shows("queue retries", &["consumer:orders: 3 retrying", "2 held", "no rate for", "refused"]);
        shows("queue retries", &["at the latest in "]);
        shows("queue list orders", &["held by tax-1001", "scheduled"]);
        shows("get good-a", &["held by tax-1001"]);
        shows("get mail", &["the queue consumer:orders", "<b>refused"]);
        let group = test.json(0, "queue retries orders")[0]["groups"][0].clone();
        assert_eq!([&group["count"], &group["held"]], [2, 1]);
        let group = format!("orders --group {}", group["id"].as_str().unwrap());
        assert_eq!(test.json(0, &format!("queue list {group}")).as_array().unwrap().len(), 2);
        for (line, reason) in [
            ("cancel orders mail", "only copy"),
            ("retry-now orders good-a", "is held"),
            ("dead-letter orders --group 0", "no matching"),
        ] {
            assert_contains(&test.expect_exit(1, &format!("queue {line} --yes")), &[reason]);
        }
        test.expect_exit(2, "queue dead-letter orders --yes");

        assert_eq!(test.json(0, &format!("queue dead-letter {group} --yes"))["changed"], 2);
        until("the dead letters", || test.json(0, "queue")[0]["dead_letters"] == json!({ "parked": 2 }));
        until("the held message to run", || test.effects() == ["good-a"]);
        assert_eq!(test.json(0, "dead-letters --list")[0]["attempts"], 1);
        shows("audit", &["dead-letter", "no rate for"]);
        if kind == StoreKind::Sled {
            assert_contains(&test.expect_exit(3, "erase payload-of-mail --yes"), &["--cancel-pending"]);
        }
        let report = test.json(super::erased_exit(kind), "erase payload-of-mail --cancel-pending --yes");
        assert_eq!(report["remaining"], 0);
        until("the erased message's follower to run", || test.effects().len() == 2);

        test.deliver_record("late", "a", "");
        test.fix();
        test.expect_exit(0, "redrive --yes");
        assert_eq!(test.effects(), ["good-a", "good-c", "tax-1001", "tax-1002"]);
        test.expect_exit(0, "queue retry-now orders late --yes");
        until("the retry", || test.effects().len() == 5);
    }
}

#[test]
fn command_that_health_names_releases_the_held_messages() {
    // The stores run concurrently, because health reports waiting messages only after 20 seconds.
    std::thread::scope(|scope| {
        for kind in [StoreKind::Sled, StoreKind::Postgres, StoreKind::Redis] {
            scope.spawn(move || Deployment::new(kind).iter().for_each(follow_overtake_advice));
        }
    });
}

fn follow_overtake_advice(deployment: &Deployment) {
    let mut test = incident(deployment);
    for id in ["tax-1003", "tax-1004", "good-a3", "good-a2", "tax-1005", "good-a1"] {
        test.deliver_record(id, "a", "");
    }
    // The first worker keeps running, so that two workers compete for the release.
    let _first = test.running.take();
    deploy(&mut test, deployment, DurableRetries::default().overtake(true));
    let advice = || {
        let status = test.json(0, "stats").to_string();
        status.split('`').find(|part| part.starts_with("einmal queue release")).map(str::to_owned)
    };
    until("the advice", || advice().is_some());
    let line = advice().unwrap().replacen("einmal ", "", 1);
    assert_contains(&test.expect_exit(2, &line), &["8 held", "stored order", "pass --yes"]);
    assert!(test.effects().is_empty());

    assert_contains(&test.expect_exit(0, &format!("{line} --yes")), &["being released: 2"]);
    until("the held messages to run", || test.effects().len() == 5);
    let mut effects = test.effects.lock().unwrap().clone();
    effects.retain(|id| id != "good-c");
    assert_eq!(effects, ["good-a", "good-a3", "good-a2", "good-a1"]);
    until("the advice to clear", || advice().is_none() && test.json(0, "queue")[0]["waiting"] == 6);
    assert_contains(&test.expect_exit(0, "queue retries"), &["6 retrying", "0 held", "no rate for"]);
    assert_contains(&test.expect_exit(0, "get mail"), &["the queue consumer:orders", "<b>refused"]);
    assert_contains(&test.expect_exit(0, "audit"), &["release-held"]);
    test.expect_exit(1, "queue release orders --yes");
    assert_contains(&test.expect_exit(2, "queue release jobs:mail --yes"), &["keep their order"]);

    test.fix();
    test.expect_exit(0, "queue retry-now orders --all --yes");
    until("the queue to drain", || test.json(0, "queue") == json!([]));
    assert_eq!(test.effects().len(), 11);
}

#[test]
fn both_commands_that_are_printed_for_a_held_key_release_it() {
    for kind in [StoreKind::Sled, StoreKind::Postgres, StoreKind::Redis] {
        let Some(deployment) = Deployment::new(kind) else { continue };
        let mut test = TestWorker::empty();
        deploy(&mut test, &deployment, DurableRetries::default().dead_letter_holds_key(true));
        for (id, key) in [("invalid-a", "a"), ("good-a", "a"), ("invalid-b", "b"), ("good-b", "b")] {
            test.deliver_record(id, key, "{}");
        }
        let redrive = "redrive --scope orders --id invalid-a";
        let archive = "archive --scope orders --id invalid-b";
        let holder = "\"invalid-a\" holds its key, and 1 message waits";
        assert_contains(&test.expect_exit(0, "queue retries"), &[holder, redrive, archive]);
        let stats = test.expect_exit(0, "stats");
        assert_contains(&stats, &[holder, "\"invalid-b\" holds its key"]);
        assert_eq!(stats.matches("What to do: a key continues").count(), 1, "{stats}");
        assert!(!stats.contains(redrive), "{stats}");
        test.fix();
        test.expect_exit(0, &format!("{redrive} --yes"));
        test.expect_exit(0, &format!("{archive} --yes"));
        until("the held messages", || test.effects() == ["good-a", "good-b", "invalid-a"]);
    }
}

#[test]
fn entries_and_dead_letters_are_found_by_their_ordering_key() {
    for field in [None, Some("/order")] {
        let deployment = Deployment::new(StoreKind::Sled).unwrap();
        let mut test = TestWorker::empty();
        let retries = DurableRetries::default().dead_letter_holds_key(true);
        deploy_with_order(&mut test, &deployment, retries, field);
        for (id, order) in [("invalid-a", "A-1"), ("good-a", "A-1"), ("invalid-b", "B-2"), ("good-b", "B-2")]
        {
            let record_key = if field.is_some() { "shop" } else { order };
            test.deliver_record(id, record_key, json!({ "order": order }).to_string());
        }
        for (command, id) in [("queue list orders", "good"), ("dead-letters --list", "invalid")] {
            let printed = test.expect_exit(0, &format!("{command} --ordering-key A-1"));
            assert_contains(&printed, &[format!("{id}-a").as_str()]);
            assert!(!printed.contains(&format!("{id}-b")), "{printed}");
            assert_eq!(test.json(0, &format!("{command} --ordering-key A")), json!([]));
        }
    }
}

#[test]
fn held_key_is_named_in_the_browser() {
    let deployment = Deployment::new(StoreKind::Sled).unwrap();
    let mut test = TestWorker::empty();
    deploy(&mut test, &deployment, DurableRetries::default().dead_letter_holds_key(true));
    test.deliver_record("invalid-<b>", "a", "{}");
    test.deliver_record("good-a", "a", "{}");
    test.runtime.block_on(async {
        let Some(browser) = Browser::start("terminal::held_key").await else { return };
        let server = Server::start(&deployment, &[], Some(TOKEN));
        browser.log_in(&server.url, TOKEN).await;
        browser.click("[data-alert=retrying] a").await;
        browser.wait_for_text("#holders", "Show the holding dead letters").await;
        browser.check_layout("held-key").await;
        browser.click("#holders").await;
        browser.wait_for_text("#entries .badge", "holding dead letter").await;
        browser.wait_for_text("#entries [data-label='Last error']", "no such account").await;
    });
}

#[test]
fn retrying_messages_are_dead_lettered_and_retried_in_the_browser() {
    let deployment = Deployment::new(StoreKind::Sled).unwrap();
    let test = incident(&deployment);
    test.runtime.block_on(async {
        let Some(browser) = Browser::start("terminal::retries").await else { return };
        let server = Server::start(&deployment, &[], Some(TOKEN));
        browser.log_in(&server.url, TOKEN).await;
        browser.wait_for_element("[data-alert=retrying]").await;
        assert_contains(&test.expect_exit(0, "stats"), &["3 (shared)", "2 held"]);
        browser.check_layout("retries-overview").await;
        browser.click("[data-alert=retrying] a").await;
        browser.wait_for_text("#retries tr:nth-child(2) a", "<b>refused").await;
        browser.check_layout("retries").await;
        test.fix();
        for (button, effects) in [("[href^=retry-group]", 3), ("#entries [href^=dead-letter]", 4)] {
            browser.click(button).await;
            browser.fill("[name=why]", "the tax table is back").await;
            browser.click("#confirm").await;
            browser.wait_for_element("#notice").await;
            until(button, || {
                test.effects().len() == effects && test.json(0, "queue")[0]["waiting"] == 2 * (4 - effects)
            });
            browser.open(&format!("{}queue?queue=consumer:orders", server.url)).await;
        }
        assert_eq!(test.effects(), ["good-a", "good-c", "tax-1001", "tax-1002"]);
    });
}

#[test]
fn messages_without_a_worker_are_reported_by_the_command_and_the_doctor() {
    for kind in [StoreKind::Sled, StoreKind::Postgres, StoreKind::Redis] {
        let Some(deployment) = Deployment::new(kind) else { continue };
        let mut test = incident(&deployment);
        let (_controller, stop, task) = test.running.take().unwrap();
        stop.cancel();
        test.runtime.block_on(task).unwrap();
        let remedy = r#"`.scope("orders")`"#;
        until("the remedy", || test.expect_exit(0, "queue retries").contains(remedy));
        assert_contains(&test.expect_exit(0, "doctor --scope books"), &["5 messages of the queue", remedy]);
        assert!(!test.expect_exit(0, "doctor --scope orders").contains(remedy));
        let report = test.expect_exit(0, "doctor");
        let summary = report.lines().find(|line| line.contains("0 failed")).unwrap();
        assert_contains(summary, &["5 stored messages have no running consumer"]);
        assert_eq!(test.json(0, "doctor")["stranded_messages"], 5);

        let line = "queue dead-letter consumer:orders --all --without-worker";
        assert_contains(&test.expect_exit(0, "queue retries"), &[line]);
        assert_contains(&test.expect_exit(2, line), &["2 held", "pass --yes"]);
        test.expect_exit(2, "queue dead-letter orders mail --without-worker --yes");
        assert_contains(&test.expect_exit(0, &format!("{line} --yes")), &["dead-lettered: 5"]);
        assert_eq!(test.json(0, "queue")[0]["waiting"], 0);
        assert_contains(&test.expect_exit(0, "dead-letters"), &["had no worker"]);
        assert_eq!(test.json(0, "doctor")["stranded_messages"], 0);
        assert!(!test.expect_exit(0, "doctor").contains("no running consumer"));
    }
}

#[test]
fn messages_that_operators_dead_letter_keep_the_group_of_their_error() {
    let deployment = Deployment::new(StoreKind::Sled).unwrap();
    let test = incident(&deployment);
    let error = test.json(0, "queue retries orders")[0]["groups"][0]["error"].clone();
    test.expect_exit(0, "queue dead-letter orders tax-1001 --who ada --yes");
    test.expect_exit(0, "queue dead-letter orders tax-1002 --who grace --yes");
    until("the dead letters", || test.json(0, "queue")[0]["dead_letters"] == json!({ "parked": 2 }));
    let groups = test.json(0, "dead-letters");
    assert_eq!([&groups[0]["error"], &groups[0]["count"]], [&error, &json!(2)], "{groups}");
}

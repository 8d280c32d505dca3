//! What health, metrics and the operator say about stored messages, and whether the remedies in health work.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::__private::{check_stored_messages, dead_letter_stranded};
use einmal::check::Severity;
use einmal::operator::{Actor, Filter, Operator, RedriveOptions, RetryAction, RetryCounts};
use einmal::outbox::Bound;
use einmal::store::queue::{Entry, EntryId, QueueName};
use einmal::worker::{Adapter, Chosen, DurableRetries, HealthCell, PauseSwitch, RateLimit, Worker};
use einmal::{DedupStore, Failure, InvalidSetting, Mode, Scope, Settings};
use einmal_app::{Consumer, CustomSource, Delivery, HandlerError, Json, Policy, Position, Service, handler};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::rig::SECOND;
use super::world::{Disk, Topic};
use crate::common::{Running, jobs_with};

const QUEUE: &str = "consumer:ledger";

type Ledger = Consumer<CustomSource>;

/// An adapter that knows its topic, as those of real brokers do.
struct Reads(&'static str);

impl Adapter for Reads {
    type Letters = ();
    type Worker = Worker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        "ledger"
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Worker, InvalidSetting> {
        worker(chosen.settings.consuming(move |topic| topic == self.0))
    }
}

struct Replica(Running, HealthCell);

impl Replica {
    fn health(&self) -> String {
        self.1.read_with_details().reasons.join("\n")
    }

    async fn stop(self) {
        self.0.stop().await.unwrap();
    }
}

struct Shop {
    disk: Disk,
    payments: Arc<Topic>,
    operator: Operator,
    is_fixed: Arc<AtomicBool>,
    done: Arc<Mutex<Vec<Value>>>,
}

impl Shop {
    fn new() -> Self {
        let (disk, (payments, is_fixed, done)) = (Disk::default(), Default::default());
        let operator = Operator::new(disk.clone()).with_clock(disk.clock.clone());
        Self { disk, payments, operator, is_fixed, done }
    }

    /// Leaves `count` messages of ten keys in the store. The first message of each key has failed.
    async fn with_backlog(count: u32) -> Self {
        let shop = Self::new();
        (0..count).for_each(|id| shop.send(id, &(id % 10).to_string(), id < 10));
        let replica = shop.start("payments", |ledger| ledger).await;
        sleep(10 * SECOND).await;
        replica.stop().await;
        shop
    }

    fn send(&self, id: u32, key: &str, fails: impl serde::Serialize) {
        let position = Position::in_log("payments", (id % 10 % 3).cast_signed(), id.into());
        let payload = json!({ "id": id, "fails": fails }).to_string();
        self.payments
            .publish(Delivery::new(position, Some(payload.into())).with_key(Some(key.to_owned().into())));
    }

    /// Starts a service whose successful runs take a second.
    async fn start(&self, topic: &'static str, change: fn(Ledger) -> Ledger) -> Replica {
        let broker = if topic == "payments" { Arc::clone(&self.payments) } else { Arc::default() };
        let (started, health) = oneshot::channel();
        let consumer = Consumer::from_adapter(Reads(topic), move |worker, shutdown| async move {
            started.send(worker.health().clone()).unwrap();
            worker.run(broker.subscribe(usize::MAX), shutdown).await
        });
        let (is_fixed, done) = (self.is_fixed.clone(), self.done.clone());
        let book = handler(move |Json(event): Json<Value>| {
            let (is_fixed, done) = (is_fixed.load(Ordering::Relaxed), done.clone());
            async move {
                if !is_fixed && event["fails"] == "snooze" {
                    anyhow::bail!(HandlerError::from(Failure::snooze(15 * SECOND)));
                }
                anyhow::ensure!(is_fixed || event["fails"] == false, "the call failed");
                sleep(SECOND).await;
                done.lock().unwrap().push(event);
                anyhow::Ok(())
            }
        });
        let service = Service::builder(self.disk.clone()).clock(self.disk.clock.clone());
        Replica(Running::start(service.consume(change(consumer.id_at("/id")), book)), health.await.unwrap())
    }

    fn fix(&self) {
        self.is_fixed.store(true, Ordering::Relaxed);
    }

    async fn dead_letter_all(&self) {
        self.operator.change_retries(QUEUE, None, RetryAction::DeadLetter, &ada()).await.unwrap();
    }

    /// Returns the heading of `einmal queue retries` and of the admin page.
    async fn listing(&self) -> String {
        self.operator.retries(QUEUE).await.unwrap().counts.to_string()
    }

    /// Returns the stranded messages in `einmal doctor --scope SCOPE`.
    async fn doctor(&self, scope: &str) -> String {
        let (findings, _) = check_stored_messages(&self.operator, &[scope.to_owned()]).await.unwrap();
        findings
            .iter()
            .filter(|finding| finding.severity != Severity::Passed)
            .map(ToString::to_string)
            .filter(|finding| !finding.contains("still reads their topics"))
            .collect()
    }

    async fn assert_recovers(&self, replica: Replica, done: usize) {
        sleep(90 * SECOND).await;
        assert_eq!((&*replica.health(), self.done.lock().unwrap().len()), ("", done));
        assert_eq!(self.doctor("books").await, "");
        replica.stop().await;
    }
}

fn ada() -> Actor {
    Actor::new("ada", "an incident")
}

#[track_caller]
fn assert_says(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "{parts:?} in {text:?}");
}

/// Adds up the series of `name` that have a label with this value.
fn gauge(recorder: &PrometheusRecorder, name: &str, value: &str) -> f64 {
    let (text, name, value) = (recorder.handle().render(), format!("{name}{{"), format!("={value:?}"));
    let series = text.lines().filter(|line| line.starts_with(&name) && line.contains(&value));
    series.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

#[tokio::test(start_paused = true)]
async fn backlog_without_errors_is_reported_until_more_handlers_clear_it() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _metrics = metrics::set_default_local_recorder(&recorder);
    let shop = Shop::with_backlog(300).await;
    shop.fix();
    let replica = shop.start("payments", |ledger| ledger.concurrency(1)).await;
    replica.1.set_lag(Some(1000), false);
    sleep(95 * SECOND).await;
    assert_says(
        &replica.health(),
        &["wait in the store", "ready (the oldest for", "a handler", "`concurrency`"],
    );
    let counts = json!(shop.operator.retries(QUEUE).await.unwrap().counts);
    let stored = shop.operator.overview().await.unwrap().queues[0].waiting;
    assert_eq!([&counts["retrying"], &counts["held"], &counts["ready"]], [0, 0, stored]);
    let ready = gauge(&recorder, "einmal_stored", "handler");
    assert!(ready > 200.0 && gauge(&recorder, "einmal_stored_oldest_seconds", "handler") > 90.0);
    assert_eq!(gauge(&recorder, "einmal_backlog", "ledger"), 1000.0 + ready);
    replica.stop().await;
    shop.assert_recovers(shop.start("payments", |ledger| ledger.concurrency(10)).await, 300).await;
    assert_eq!(gauge(&recorder, "einmal_backlog", "ledger"), 0.0);
}

#[tokio::test(start_paused = true)]
async fn stored_messages_are_reported_after_durable_retries_are_turned_off() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _metrics = metrics::set_default_local_recorder(&recorder);
    let shop = Shop::with_backlog(30).await;
    let replica = shop.start("payments", |ledger| ledger.durable_retries(None)).await;
    sleep(25 * SECOND).await;
    assert_says(&replica.health(), &["10 retrying", "20 held", "the circuit breaker to close"]);
    assert_eq!(gauge(&recorder, "einmal_stored", "circuit_breaker"), 30.0);
    replica.stop().await;
    let replica = shop.start("payments", |ledger| ledger.durable_retries(None).circuit_breaker(None)).await;
    sleep(25 * SECOND).await;
    assert_says(&replica.health(), &["10 retrying", "20 held", "the call failed"]);
    assert_eq!(
        ["ledger", "earlier_message"].map(|label| gauge(&recorder, "einmal_stored", label)),
        [30.0, 20.0]
    );
    shop.fix();
    shop.assert_recovers(replica, 30).await;
}

#[tokio::test(start_paused = true)]
async fn pause_or_mode_is_named_as_the_current_reason() {
    let (shop, scope) = (Shop::with_backlog(30).await, Scope::new("ledger").unwrap());
    shop.fix();
    let observing: fn(Ledger) -> Ledger = |ledger| ledger.mode(Mode::Observe);
    let switched_off: fn(Ledger) -> Ledger = |ledger| {
        let switch = PauseSwitch::default();
        switch.pause();
        ledger.pause_switch(switch)
    };
    for (change, reason) in [(observing, "the mode `Enforce`"), (switched_off, "the end of a pause")] {
        let replica = shop.start("payments", change).await;
        sleep(25 * SECOND).await;
        assert_says(&replica.health(), &[reason]);
        shop.operator.workers().await.unwrap();
        assert_says(&shop.listing().await, &[reason]);
        replica.stop().await;
    }
    shop.operator.pause(&scope, &ada()).await.unwrap();
    let replica = shop.start("payments", |ledger| ledger).await;
    sleep(60 * SECOND).await;
    assert_says(&shop.listing().await, &["the end of a pause"]);
    shop.operator.resume(&scope, &ada()).await.unwrap();
    shop.assert_recovers(replica, 30).await;
}

#[tokio::test(start_paused = true)]
async fn messages_of_a_renamed_consumer_are_reported_until_it_has_its_old_scope() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _metrics = metrics::set_default_local_recorder(&recorder);
    let shop = Shop::with_backlog(30).await;
    shop.fix();
    assert_says(&shop.doctor("books").await, &["30 messages", r#"`.scope("ledger")`"#]);
    assert_eq!(shop.doctor("ledger").await, "");
    let renamed = shop.start("payments", |ledger| ledger.scope("books")).await;
    let neighbour = shop.start("mails", |ledger| ledger.scope("mailer")).await;
    sleep(60 * SECOND).await;
    for replica in [&renamed, &neighbour] {
        assert_says(&replica.health(), &["30 messages", QUEUE, "the oldest for", r#"`.scope("ledger")`"#]);
    }
    assert_says(&shop.listing().await, &["a worker"]);
    assert_eq!(gauge(&recorder, "einmal_stored", "worker"), 30.0);
    renamed.stop().await;
    shop.assert_recovers(shop.start("payments", |ledger| ledger.scope("ledger")).await, 30).await;
    assert_eq!((&*neighbour.health(), gauge(&recorder, "einmal_stored", "worker")), ("", 0.0));
}

#[tokio::test(start_paused = true)]
async fn messages_of_a_removed_topic_are_reported_until_it_is_consumed_again() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _metrics = metrics::set_default_local_recorder(&recorder);
    let shop = Shop::with_backlog(30).await;
    shop.fix();
    let moved = shop.start("payments-v2", |ledger| ledger).await;
    sleep(90 * SECOND).await;
    let reason = r#"30 wait for a subscription to "payments""#;
    assert_says(&moved.health(), &[reason, "subscribe", "any handler of the scope"]);
    assert_says(&shop.doctor("ledger").await, &[reason, "subscribe"]);
    assert!(!moved.health().contains("the call failed"));
    assert_says(&shop.listing().await, &[reason]);
    assert_eq!(["ledger", "subscription"].map(|label| gauge(&recorder, "einmal_stored", label)), [30.0; 2]);
    assert_eq!(gauge(&recorder, "einmal_backlog", "ledger"), 0.0);
    shop.assert_recovers(shop.start("payments", |ledger| ledger).await, 30).await;
    assert_eq!(moved.health(), "");
}

#[tokio::test(start_paused = true)]
async fn store_outage_does_not_count_as_time_without_a_subscription() {
    let shop = Shop::with_backlog(30).await;
    let moved = shop.start("payments-v2", |ledger| ledger).await;
    sleep(25 * SECOND).await;
    shop.disk.is_standby.store(true, Ordering::Relaxed);
    sleep(300 * SECOND).await;
    shop.disk.is_standby.store(false, Ordering::Relaxed);
    sleep(20 * SECOND).await;
    assert!(!moved.health().contains("subscription"), "{}", moved.health());
    sleep(60 * SECOND).await;
    assert_says(&moved.health(), &["30 wait for a subscription"]);
}

#[tokio::test(start_paused = true)]
async fn messages_of_a_topic_that_is_gone_run_after_the_remedy() {
    let shop = Shop::with_backlog(30).await;
    shop.fix();
    let moved = shop.start("mirror.payments", |ledger| ledger).await;
    sleep(90 * SECOND).await;
    let commands = [
        "`einmal queue dead-letter consumer:ledger --all --without-worker`",
        r#"`einmal redrive --scope ledger --error "had no worker"`"#,
    ];
    assert_says(&moved.health(), &commands);
    moved.stop().await;
    assert_eq!(dead_letter_stranded(&shop.operator, QUEUE, &ada()).await.unwrap().changed, 30);
    let moved = shop.start("mirror.payments", |ledger| ledger).await;
    let all = shop.operator.select(&Filter::default()).await.unwrap();
    shop.operator.redrive(&all, &RedriveOptions::default(), &ada()).await.unwrap();
    shop.assert_recovers(moved, 30).await;
}

#[tokio::test(start_paused = true)]
async fn live_consumer_is_not_reported_as_missing_during_its_rollouts() {
    let shop = Shop::with_backlog(30).await;
    let neighbour = shop.start("mails", |ledger| ledger.scope("mailer")).await;
    let watch = async |seconds| {
        for _ in 0..seconds {
            sleep(SECOND).await;
            assert_eq!(neighbour.health(), "");
            assert!(!shop.listing().await.contains("subscription"));
        }
    };
    let mut others_of_the_scope = Vec::new();
    for _ in 0..3 {
        watch(40).await;
        let replica = shop.start("payments", |ledger| ledger).await;
        watch(200).await;
        replica.stop().await;
        others_of_the_scope.push(shop.start("refunds", |ledger| ledger).await);
    }
}

#[tokio::test(start_paused = true)]
async fn flood_of_dead_letters_is_reported_until_the_failure_is_fixed() {
    let shop = Shop::new();
    let three_attempts = |ledger: Ledger| ledger.policy(Policy::builder().max_attempts(3).build().unwrap());
    let replica = shop.start("payments", three_attempts).await;
    for id in 0..60 {
        shop.send(id, &id.to_string(), true);
        sleep(2 * SECOND).await;
    }
    sleep(10 * SECOND).await;
    assert_eq!(shop.disk.dead_letters().await, 60);
    assert_says(&replica.health(), &["were dead-lettered", "`max_attempts`", "`einmal redrive`"]);
    sleep(18 * SECOND).await;
    assert_eq!(replica.health(), "");
    shop.fix();
    let all = shop.operator.select(&Filter::default()).await.unwrap();
    shop.operator.redrive(&all, &RedriveOptions::default(), &ada()).await.unwrap();
    shop.assert_recovers(replica, 60).await;
}

#[tokio::test(start_paused = true)]
async fn empty_key_is_named_and_holds_no_new_messages_under_order_by_key() {
    for releases in [false, true] {
        let shop = Shop::new();
        let replica = shop.start("payments", |ledger| ledger).await;
        shop.send(0, "", true);
        sleep(SECOND).await;
        (1..10).for_each(|id| shop.send(id, "", false));
        sleep(34 * SECOND).await;
        assert_says(&replica.health(), &["9 held", r#"of "payments" that have no key, or an empty one"#]);
        replica.stop().await;
        let replica = shop.start("payments", |ledger| ledger.order_by_key()).await;
        (10..20).for_each(|id| shop.send(id, "", false));
        sleep(15 * SECOND).await;
        assert_eq!(shop.done.lock().unwrap().len(), 10);
        if releases {
            assert_says(&replica.health(), &["`einmal queue release consumer:ledger`"]);
            einmal::__private::release_held(&shop.operator, QUEUE, &ada()).await.unwrap();
            sleep(40 * SECOND).await;
            assert_eq!(shop.done.lock().unwrap().len(), 19);
            assert!(!replica.health().contains("an empty one"), "{}", replica.health());
        }
        shop.dead_letter_all().await;
        shop.assert_recovers(replica, 19).await;
    }
}

#[tokio::test(start_paused = true)]
async fn each_remedy_for_a_full_retry_queue_clears_the_issue() {
    fn limited(ledger: Ledger, messages: u64) -> Ledger {
        ledger.durable_retries(DurableRetries::default().limit(Bound { messages, ..Bound::default() }))
    }
    for remedy in ["fix the failure", "dead-letter", "raise `DurableRetries::limit`"] {
        let shop = Shop::new();
        let mut replica = shop.start("payments", |ledger| limited(ledger, 15)).await;
        (0..40).for_each(|id| shop.send(id, &(id % 10).to_string(), id < 10));
        sleep(35 * SECOND).await;
        assert_says(&replica.health(), &["reached its limit", remedy]);
        match remedy {
            "fix the failure" => shop.fix(),
            "dead-letter" => shop.dead_letter_all().await,
            _ => {
                replica.stop().await;
                replica = shop.start("payments", |ledger| limited(ledger, 100)).await;
            }
        }
        sleep(90 * SECOND).await;
        assert!(!replica.health().contains("reached its limit"), "{remedy}: {}", replica.health());
        let stored: u64 =
            shop.operator.overview().await.unwrap().queues.iter().map(|queue| queue.waiting).sum();
        let ended = shop.disk.dead_letters().await + shop.done.lock().unwrap().len();
        assert_eq!(stored + ended as u64, 40, "{remedy}");
    }
}

#[tokio::test(start_paused = true)]
async fn messages_of_a_removed_topic_can_be_redriven_after_their_deadline() {
    let shop = Shop::with_backlog(30).await;
    shop.fix();
    tokio::time::advance(einmal::__private::defaults::RETRY_DEADLINE + 3600 * SECOND).await;
    let moved = shop.start("payments-v2", |ledger| ledger).await;
    sleep(30 * SECOND).await;
    let all = shop.operator.select(&Filter::default()).await.unwrap();
    shop.operator.redrive(&all, &RedriveOptions::default(), &ada()).await.unwrap();
    shop.assert_recovers(moved, 30).await;
}

#[tokio::test(start_paused = true)]
async fn backlog_behind_a_rate_limit_clears_when_the_limit_is_raised() {
    let shop = Shop::with_backlog(100).await;
    shop.fix();
    let replica = shop.start("payments", |ledger| ledger.rate_limit(RateLimit::per_second(1))).await;
    sleep(45 * SECOND).await;
    assert_says(&replica.health(), &["raise `rate_limit`"]);
    replica.stop().await;
    let replica = shop.start("payments", |ledger| ledger.rate_limit(RateLimit::per_second(10))).await;
    sleep(25 * SECOND).await;
    assert_eq!((&*replica.health(), shop.done.lock().unwrap().len()), ("", 100));
}

#[test]
fn counts_in_the_reports_of_older_and_newer_workers_are_read() {
    let mut report = json!({
        "queue": QUEUE, "retrying": 1, "postponed": 0, "held": 2, "oldest_seconds": 30.0, "is_estimate": false
    });
    let read = |report: &Value| serde_json::from_value::<RetryCounts>(report.clone()).unwrap().to_string();
    assert_eq!(read(&report), "1 retrying (the oldest for 30 s), 2 held");
    report["waits_for"] = json!("a_future_reason");
    assert_eq!(read(&report), "1 retrying (the oldest for 30 s), 2 held");
}

#[tokio::test(start_paused = true)]
async fn messages_of_a_stopped_consumer_do_not_fail_a_strict_doctor() {
    let (findings, stranded) =
        check_stored_messages(&Shop::with_backlog(30).await.operator, &[]).await.unwrap();
    assert_eq!(stranded, 30);
    assert_eq!(Vec::from_iter(findings.iter().map(|finding| finding.severity)), [Severity::Unchecked]);
}

#[tokio::test(start_paused = true)]
async fn untried_jobs_are_reported_until_their_queue_has_a_worker() {
    let shop = Shop::new();
    let jobs = jobs_with(&shop.disk, &["a", "b"]).await;
    let neighbour = shop.start("payments", |ledger| ledger).await;
    sleep(60 * SECOND).await;
    for text in [neighbour.health(), shop.doctor("ledger").await] {
        assert_says(&text, &["2 messages", "jobs:work", "the oldest for", "run a worker"]);
    }
    let service = Service::builder(shop.disk.clone()).clock(shop.disk.clock.clone());
    let _worker = Running::start(service.consume(Consumer::jobs(&jobs), handler(|| async {})));
    shop.assert_recovers(neighbour, 0).await;
}

#[tokio::test(start_paused = true)]
async fn removed_topic_is_reported_soon_after_a_rolling_deploy() {
    let shop = Shop::with_backlog(30).await;
    let old = shop.start("payments", |ledger| ledger).await;
    let moved = shop.start("payments-v2", |ledger| ledger).await;
    sleep(60 * SECOND).await;
    old.stop().await;
    sleep(180 * SECOND).await;
    assert_says(&moved.health(), &["wait for a subscription"]);
}

#[tokio::test(start_paused = true)]
async fn snoozed_messages_are_reported_only_while_they_wait_for_handlers() {
    let shop = Shop::new();
    let replica = shop.start("payments", |ledger| ledger.concurrency(1)).await;
    (0..100).for_each(|id| shop.send(id, &id.to_string(), "snooze"));
    sleep(55 * SECOND).await;
    assert_eq!(replica.health(), "");
    shop.fix();
    sleep(50 * SECOND).await;
    assert_says(&replica.health(), &["postponed", "a handler", "`concurrency`"]);
    replica.stop().await;
    shop.assert_recovers(shop.start("payments", |ledger| ledger).await, 100).await;
}

#[tokio::test(start_paused = true)]
async fn ready_message_has_its_own_age_beside_failed_ones() {
    let (shop, queue) = (Shop::with_backlog(30).await, QueueName::new(QUEUE).unwrap());
    let entry =
        Entry { queue, id: EntryId::from_bytes([7; 16]), order: 7, delay: Duration::ZERO, body: "".into() };
    shop.disk.queue().unwrap().push(vec![entry]).await.unwrap();
    sleep(30 * SECOND).await;
    assert_says(&shop.listing().await, &["10 retrying", "1 ready (the oldest for 30 s)"]);
}

#[tokio::test(start_paused = true)]
async fn paused_or_observing_consumer_is_not_reported_as_missing() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _metrics = metrics::set_default_local_recorder(&recorder);
    let shop = Shop::with_backlog(30).await;
    let neighbour = shop.start("mails", |ledger| ledger.scope("mailer")).await;
    let reported = async || {
        sleep(75 * SECOND).await;
        (!neighbour.health().is_empty(), gauge(&recorder, "einmal_stored", "worker"))
    };
    let mut seen = Vec::new();
    for change in [|ledger: Ledger| ledger.mode(Mode::Observe), |ledger: Ledger| ledger.mode(Mode::Off)] {
        let replica = shop.start("payments", change).await;
        seen.push(reported().await);
        replica.stop().await;
    }
    seen.push(reported().await);
    shop.operator.pause(&Scope::new("ledger").unwrap(), &ada()).await.unwrap();
    seen.push(reported().await);
    assert_eq!(seen, [(false, 0.0), (false, 0.0), (true, 30.0), (false, 0.0)]);
}

#[tokio::test(start_paused = true)]
async fn stranded_messages_are_dead_lettered_without_a_worker_and_can_be_redriven_in_order() {
    // This is more than one page of entries.
    let shop = Shop::with_backlog(520).await;
    let retire = async |queue| dead_letter_stranded(&shop.operator, queue, &ada()).await;
    let old = shop.start("payments", |ledger| ledger).await;
    sleep(5 * SECOND).await;
    assert_says(&retire(QUEUE).await.unwrap_err().to_string(), &["still has a worker"]);
    assert_says(&retire("jobs:work").await.unwrap_err().to_string(), &["a consumer's queue"]);
    old.stop().await;
    // The dead letters of the first messages are then pending.
    shop.dead_letter_all().await;
    shop.fix();
    let renamed = shop.start("payments", |ledger| ledger.scope("books")).await;
    sleep(60 * SECOND).await;
    let command = "`einmal queue dead-letter consumer:ledger --all --without-worker`";
    assert_says(&renamed.health(), &[command, "if it has read them again, also archive"]);
    assert_eq!((retire(QUEUE).await.unwrap().changed, shop.disk.dead_letters().await), (520, 520));
    shop.assert_recovers(renamed, 0).await;

    let all = shop.operator.select(&Filter::default()).await.unwrap();
    shop.operator.redrive(&all, &RedriveOptions::default(), &ada()).await.unwrap();
    let old = shop.start("payments", |ledger| ledger).await;
    sleep(120 * SECOND).await;
    shop.assert_recovers(old, 520).await;
    assert_eq!(shop.disk.dead_letters().await, 0);
    let mut ids = Vec::from_iter(shop.done.lock().unwrap().iter().map(|event| event["id"].as_u64().unwrap()));
    ids.sort_by_key(|id| id % 10);
    assert!(ids.is_sorted_by_key(|id| (id % 10, id)), "{ids:?}");
}

//! `Consumer::from_loop`, on a paused clock. The examples `kafka_loop` and `lapin_mysql` have tests on real brokers.

mod cancellation;
mod durable_retries;
mod inbox;
mod order;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal_app::format::JsonArray;
use einmal_app::operator::{Actor, DeadLetterInfo, Filter, Operator, RedriveOptions};
use einmal_app::{
    Clock, Consumer, Context, CustomSource, DedupStore, Delivery, DurableRetries, Failure, IdSource,
    Identify, MemoryConfig, MemoryStore, Message, MessageId, MissingIdPolicy, Plain, Policy, Position,
    Processor, Service, Timestamp, handler,
};
use einmal_services::wait::{until, until_async};
use einmal_test_support::hooks::{Hooked, Hooks};
use einmal_test_support::logs::Logs;
use einmal_testkit::{Fault, FaultyStore, Method};
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout};

use crate::common::{Collect, Running, forward, refusal};

const SECOND: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_secs(300);

/// Tokio's paused clock, with the longest backoffs.
#[derive(Debug)]
pub(crate) struct PausedClock(pub(crate) Instant);

impl Clock for PausedClock {
    fn wall(&self) -> Timestamp {
        einmal_testkit::START.after(self.monotonic())
    }

    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(sleep(duration))
    }

    fn jitter(&self) -> f64 {
        0.999
    }
}

#[derive(Clone, Copy)]
enum Behaviour {
    Succeed,
    Fail,
    /// Fails the messages whose IDs begin with "bad".
    FailBad,
    Hang,
    Unavailable,
    Send,
}

type Store = Arc<FaultyStore<MemoryStore>>;
type Loop = Consumer<CustomSource>;

#[derive(Clone)]
struct Rig {
    store: Store,
    clock: Arc<dyn Clock>,
    behaviour: Arc<Mutex<Behaviour>>,
    /// The ID of each run that has started.
    runs: Arc<Mutex<Vec<String>>>,
}

impl Rig {
    fn new(behaviour: Behaviour) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(PausedClock(Instant::now()));
        let store = Arc::new(FaultyStore::new(MemoryStore::new(MemoryConfig::default(), clock.clone())));
        Self { store, clock, behaviour: Arc::new(Mutex::new(behaviour)), runs: Arc::default() }
    }

    fn service(&self, configure: impl FnOnce(Loop) -> Loop) -> (Service<Store>, Processor) {
        let ((payments, ledger), rig) = (Consumer::from_loop("ledger"), self.clone());
        let handler = Plain(move |context: Context| rig.clone().handle(context));
        let service = Service::builder(self.store.clone()).clock(self.clock.clone());
        (service.consume(configure(payments.id_at("/id")), handler), ledger)
    }

    fn start(&self, configure: impl FnOnce(Loop) -> Loop) -> (Running, Processor) {
        let (service, ledger) = self.service(configure);
        (Running::start(service), ledger)
    }

    async fn handle(self, context: Context) -> Result<(), Failure> {
        self.runs.lock().unwrap().push(context.key().id().as_str().to_owned());
        let behaviour = *self.behaviour.lock().unwrap();
        sleep(SECOND).await;
        match behaviour {
            Behaviour::FailBad if context.key().id().as_str().starts_with("bad") => {
                Err(Failure::retry("a bug"))
            }
            Behaviour::Succeed | Behaviour::FailBad => Ok(()),
            Behaviour::Fail => Err(Failure::retry("a bug")),
            Behaviour::Hang => std::future::pending().await,
            Behaviour::Unavailable => Err(Failure::unavailable("an outage")),
            Behaviour::Send => Ok(context.send(Message::to("out")).map(drop)?),
        }
    }

    fn fix(&self) {
        *self.behaviour.lock().unwrap() = Behaviour::Succeed;
    }

    fn runs(&self) -> Vec<String> {
        self.runs.lock().unwrap().clone()
    }

    fn operator(&self) -> Operator {
        Operator::new(self.store.clone()).with_clock(self.clock.clone())
    }

    async fn dead_letters(&self) -> Vec<DeadLetterInfo> {
        self.operator().dead_letters(&Filter::default(), 10).await.unwrap()
    }
}

fn delivery(payload: String) -> Delivery {
    Delivery::new(Position::in_log("payments", 0, 7), Some(payload.into()))
}

fn payment(id: &str) -> Delivery {
    delivery(format!(r#"{{"id": "{id}"}}"#))
}

/// Returns a record whose ID is its position, and which has a key of its own.
fn record_in(topic: &str, partition: i32, offset: i64) -> Delivery {
    let position = Position::in_log(topic, partition, offset);
    let id = position.to_string();
    Delivery::new(position, Some(format!(r#"{{"id": "{id}"}}"#).into())).with_key(Some(id.into()))
}

fn record(offset: i64) -> Delivery {
    record_in("t", 0, offset)
}

fn ids(offsets: impl IntoIterator<Item = i64>) -> Vec<String> {
    offsets.into_iter().map(|offset| record(offset).position().to_string()).collect()
}

fn five_attempts(payments: Loop) -> Loop {
    payments.durable_retries(None)
}

async fn process_within_poll_interval(ledger: &Processor, id: &str) {
    timeout(POLL_INTERVAL, ledger.process(payment(id))).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn duplicate_does_not_run_and_its_outcome_is_purged_while_the_loop_is_idle() {
    let rig = Rig::new(Behaviour::Succeed);
    let (running, ledger) =
        rig.start(|payments| payments.policy(Policy::builder().retention(60 * SECOND).build().unwrap()));
    for id in ["a", "b", "a"] {
        process_within_poll_interval(&ledger, id).await;
    }
    assert_eq!(rig.runs(), ["a", "b"]);
    assert_eq!(rig.store.stats().await.unwrap().keys, 2);
    drop(ledger);
    until_async("the purge", POLL_INTERVAL, async || rig.store.stats().await.unwrap().keys == 0).await;
    running.stop().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn hanging_message_is_dead_lettered_within_the_poll_interval_and_can_be_redriven() {
    let rig = Rig::new(Behaviour::Hang);
    let (_running, ledger) = rig.start(five_attempts);
    process_within_poll_interval(&ledger, "a").await;
    assert_eq!((rig.runs().len(), rig.dead_letters().await.len()), (5, 1));

    rig.fix();
    let all = rig.operator().select(&Filter::default()).await.unwrap();
    rig.operator().redrive(&all, &RedriveOptions::default(), &Actor::new("ada", "fixed")).await.unwrap();
    until_async("the redrive", POLL_INTERVAL, async || rig.dead_letters().await.is_empty()).await;
    assert_eq!(rig.runs().len(), 6);
    process_within_poll_interval(&ledger, "a").await;
    assert_eq!((rig.runs().len(), rig.dead_letters().await.len()), (6, 0));
}

#[tokio::test(start_paused = true)]
async fn consecutive_poison_messages_open_the_breaker_and_each_ends_within_the_poll_interval() {
    let rig = Rig::new(Behaviour::Fail);
    let (_running, ledger) = rig.start(five_attempts);
    for id in ["a", "b", "c"] {
        process_within_poll_interval(&ledger, id).await;
    }
    assert!(rig.runs().len() > 15, "probes count as no attempts");
    assert_eq!(rig.dead_letters().await.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn failing_message_outlasts_an_outage_in_place_if_the_store_is_not_durable() {
    let rig = Rig::new(Behaviour::Fail);
    let (_running, ledger) = rig.start(|payments| payments);
    let mut call = Box::pin(ledger.process(payment("a")));
    timeout(12 * POLL_INTERVAL, &mut call).await.unwrap_err();
    rig.fix();
    timeout(3 * POLL_INTERVAL, call).await.unwrap().unwrap();
    assert!(rig.runs().len() > 5 && rig.dead_letters().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn attempts_add_up_across_restarts() {
    let rig = Rig::new(Behaviour::Fail);
    for attempt in 1..=5 {
        let (running, ledger) = rig.start(five_attempts);
        let (result, ()) = tokio::join!(ledger.process(payment("a")), async {
            until("the attempt", POLL_INTERVAL, || rig.runs().len() == attempt).await;
            running.stop().await.unwrap();
        });
        assert_eq!(result.is_ok(), attempt == 5, "attempt {attempt}: {result:?}");
    }
    assert_eq!(rig.dead_letters().await[0].attempts, 5);
}

#[tokio::test(start_paused = true)]
async fn claim_of_a_killed_loop_blocks_the_next_for_ten_seconds() {
    let rig = Rig::new(Behaviour::Hang);
    let (service, ledger) = rig.service(|payments| payments);
    let service = tokio::spawn(service.run_until(std::future::pending::<()>()));
    timeout(SECOND, ledger.process(payment("a"))).await.unwrap_err();
    service.abort();
    rig.fix();
    let (_running, ledger) = rig.start(|payments| payments);
    let mut call = Box::pin(ledger.process(payment("a")));
    timeout(8 * SECOND, &mut call).await.unwrap_err();
    timeout(4 * SECOND, call).await.unwrap().unwrap();
    assert_eq!(rig.runs(), ["a", "a"]);
}

#[tokio::test(start_paused = true)]
async fn cancelled_call_lets_its_attempt_finish_and_starts_no_other() {
    for (behaviour, total_runs) in [(Behaviour::Succeed, 1), (Behaviour::Fail, 5), (Behaviour::Hang, 5)] {
        let rig = Rig::new(behaviour);
        let (_running, ledger) = rig.start(five_attempts);
        timeout(SECOND / 2, ledger.process(payment("a"))).await.unwrap_err();
        sleep(60 * SECOND).await;
        assert_eq!(rig.runs().len(), 1);
        process_within_poll_interval(&ledger, "a").await;
        assert_eq!(rig.runs().len(), total_runs);
    }
}

#[tokio::test(start_paused = true)]
async fn call_outlasts_an_outage_and_warns_before_the_poll_interval_ends() {
    for is_store_down in [false, true] {
        let (rig, logs) = (Rig::new(Behaviour::Unavailable), Logs::default());
        let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
        let (_running, ledger) = rig.start(|payments| payments);
        rig.store.faults().down(is_store_down);
        let mut call = Box::pin(ledger.process(payment("a")));
        timeout(POLL_INTERVAL, &mut call).await.unwrap_err();
        assert_eq!(logs.count(&["max.poll.interval.ms", "ledger", "payments[0]@7"]), 1);
        rig.fix();
        rig.store.faults().down(false);
        timeout(POLL_INTERVAL, call).await.unwrap().unwrap();
        assert!(rig.dead_letters().await.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn store_outage_is_logged_once_a_minute_with_a_count() {
    let (rig, logs) = (Rig::new(Behaviour::Succeed), Logs::default());
    let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
    let (_running, ledger) = rig.start(|payments| payments);
    rig.store.faults().down(true);
    let calls = (0..50).map(|partition| ledger.process(record_in("t", partition, 0)));
    timeout(110 * SECOND, futures_util::future::join_all(calls)).await.unwrap_err();
    let lines = logs.lines(&["the store failed; the message waits"]);
    assert!(lines.len() == 2 && lines[1].contains("suppressed="), "{lines:#?}");
}

#[tokio::test(start_paused = true)]
async fn call_returns_only_when_the_store_has_the_outcome() {
    let rig = Rig::new(Behaviour::Succeed);
    let (_running, ledger) = rig.start(|payments| payments);
    rig.store.faults().at(Method::SettleMany, 1, Fault::HangBefore);
    rig.store.faults().settles_down(true);
    let mut call = Box::pin(ledger.process(payment("a")));
    timeout(60 * SECOND, &mut call).await.unwrap_err();
    rig.store.faults().clear();
    timeout(POLL_INTERVAL, call).await.unwrap().unwrap();
    assert_eq!(rig.runs(), ["a"]);
}

#[tokio::test(start_paused = true)]
async fn events_of_a_message_and_concurrent_calls_keep_their_order_behind_a_retry() {
    let rig = Rig::new(Behaviour::Fail);
    let (_running, ledger) = rig.start(|payments| payments.format(JsonArray));
    let [first, second] = [r#"[{"id": "a"}, {"id": "b"}]"#, r#"[{"id": "c"}]"#]
        .map(|list| ledger.process(delivery(list.into())));
    let (first, second, ()) = tokio::join!(first, second, async {
        until("the first attempt", POLL_INTERVAL, || !rig.runs().is_empty()).await;
        rig.fix();
    });
    first.and(second).unwrap();
    assert_eq!(rig.runs(), ["a", "a", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn send_is_refused_without_a_destination_and_relayed_with_one() {
    let (rig, sent) = (Rig::new(Behaviour::Send), Collect::default());
    let (running, ledger) = rig.start(five_attempts);
    process_within_poll_interval(&ledger, "a").await;
    let error = rig.dead_letters().await[0].error.clone().unwrap();
    assert!(error.contains("call `destination`"), "{error}");
    running.stop().await.unwrap();

    let (service, ledger) = rig.service(|payments| payments);
    let running = Running::start(service.destination("out", sent.clone()));
    process_within_poll_interval(&ledger, "b").await;
    running.stop().await.unwrap();
    assert_eq!(sent.messages().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn fatal_error_fails_this_call_and_all_later_ones_with_its_cause() {
    let rig = Rig::new(Behaviour::Succeed);
    let (payments, ledger) = Consumer::from_loop("ledger");
    let payments =
        payments.identify(Identify::new([IdSource::json_pointer("/id")]).or(MissingIdPolicy::Fail));
    let service = Service::builder(rig.store.clone()).clock(rig.clock.clone());
    let shared = rig.clone();
    let service = service.consume(payments, Plain(move |context: Context| shared.clone().handle(context)));
    let _service = service.start().await.unwrap();
    for delivery in [delivery("{}".into()), payment("a")] {
        let error = ledger.process(delivery).await.unwrap_err().to_string();
        assert!(error.contains("ledger did not finish payments[0]@7") && error.contains("/id"), "{error}");
    }
    assert!(rig.runs().is_empty());
}

#[tokio::test(start_paused = true)]
async fn failure_of_another_part_fails_the_call_and_run_until_has_the_cause() {
    let (service, ledger) = Rig::new(Behaviour::Hang).service(|payments| payments);
    let (_, running) = service.task("mailer", |_| async { anyhow::bail!("no login") }).start().await.unwrap();
    let error = ledger.process(payment("a")).await.unwrap_err().to_string();
    assert!(error.contains("`RunningService::run_until`"), "{error}");
    let error = running.run_until(ledger.process(payment("a"))).await.unwrap_err();
    assert!(format!("{error:#}").contains("no login"), "{error:#}");
}

#[tokio::test(start_paused = true)]
async fn call_fails_without_a_started_service_and_no_later_call_overtakes_it() {
    let rig = Rig::new(Behaviour::Succeed);
    let (service, ledger) = rig.service(|payments| payments);
    let error = timeout(60 * SECOND, ledger.process(payment("a"))).await.unwrap().unwrap_err().to_string();
    assert!(error.contains("await `Service::start`"), "{error}");
    let _service = service.start().await.unwrap();
    ledger.process(payment("b")).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn shutdown_records_the_attempt_of_a_cancelled_call_and_relays_its_message() {
    let (rig, sent) = (Rig::new(Behaviour::Send), Collect::default());
    let (service, ledger) = rig.service(|payments| payments);
    let (_, running) = service.destination("out", sent.clone()).start().await.unwrap();
    running.run_until(timeout(SECOND / 2, ledger.process(payment("a")))).await.unwrap().unwrap_err();
    assert_eq!(sent.messages().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn batch_handler_gets_concurrent_calls_and_a_warning() {
    async fn book(batch: Vec<MessageId>) {
        assert_eq!(batch.len(), 2);
    }
    let (rig, logs) = (Rig::new(Behaviour::Succeed), Logs::default());
    let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
    let (payments, ledger) = Consumer::from_loop("ledger");
    let payments = payments.id_at("/id").policy(Policy::builder().batch(5000, 2 * SECOND).build().unwrap());
    let service = Service::builder(rig.store.clone()).clock(rig.clock.clone());
    let _running = Running::start(service.consume(payments, handler(book)));
    tokio::join!(process_within_poll_interval(&ledger, "a"), process_within_poll_interval(&ledger, "b"));
    assert_eq!((rig.dead_letters().await.len(), logs.count(&["concurrent `process` calls"])), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn durable_retries_wait_in_place_with_a_strict_order() {
    let rig = Rig::new(Behaviour::Fail);
    let (_running, ledger) =
        rig.start(|payments| payments.durable_retries(DurableRetries::default()).strict_partition_order());
    timeout(POLL_INTERVAL, ledger.process(payment("a"))).await.unwrap_err();
    assert!(rig.runs().len() > 5);
}

#[tokio::test]
async fn store_that_cannot_hold_dead_letters_is_refused() {
    #[derive(Clone, Debug)]
    struct NoQueue(MemoryStore);

    impl Hooks for NoQueue {
        fn wrapped(&self) -> &dyn DedupStore {
            &self.0
        }
    }

    let service = Service::builder(Hooked(NoQueue(MemoryStore::default())));
    let error = refusal(service.consume(Consumer::from_loop("ledger").0, Plain(forward))).await;
    assert!(error.contains("use a store that has a queue"), "{error}");
}

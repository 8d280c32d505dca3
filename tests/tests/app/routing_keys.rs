//! A router finds the route of a RabbitMQ routing key, wherever the message has waited.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal_app::amqp::{AmqpConfig, Delays, ExchangeKind, Queues};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Context, Failure, Policy, RabbitMq, Router, Service, State, Unknown, handler, store};
use einmal_services::wait::until_async;
use einmal_services::{Service as Server, address_or_skip};
use einmal_tests::amqp::Queue;

use crate::brokers::{dead_letters, unique_name};
use crate::common::{Running, TIMEOUT, until};
use crate::handler_common::delivery;

const DELAY: Duration = Duration::from_millis(300);

/// For each run, whether its message had passed through a delay queue.
type Runs = Arc<Mutex<Vec<bool>>>;

async fn fail_twice(context: Context, State(runs): State<Runs>) -> Result<(), Failure> {
    let mut runs = runs.lock().unwrap();
    runs.push(context.delivery().header("x-first-death-queue").next().is_some());
    match runs.len() {
        1 => Err(Failure::retry_after(DELAY * 3)),
        2 => Err(Failure::reject("no tax rate")),
        _ => Ok(()),
    }
}

async fn retry_and_redrive(uses_delay_queue: bool) {
    let Some(url) = address_or_skip(Server::RabbitMq, "routing_keys") else { return };
    let (name, folder, runs) = (unique_name(), tempfile::tempdir().unwrap(), Runs::default());
    let consumer = RabbitMq::new(&url).queue(&name).declare().bind(&name, "order.*");
    let mut consumer = consumer.declare_exchange(&name, ExchangeKind::Topic);
    if uses_delay_queue {
        let policy = Policy::builder().max_wait(DELAY / 3).build().unwrap();
        consumer = consumer
            .durable_retries(None)
            .policy(policy)
            .configure_client(|config| config.delays(Delays::new([DELAY])));
    } else {
        consumer = consumer.order_by_header("account");
    }
    let router = Router::by_routing_key().route("order.placed", handler(fail_twice).with_state(runs.clone()));
    let store = store::sled(&folder).await.unwrap();
    let running = Running::start(
        Service::builder(store.clone()).consume(consumer, router.unknown(Unknown::DeadLetter)),
    );
    let queue = Queue::watch(url, name.clone(), Queues::quorum()).await.unwrap();
    queue.until_has_consumer().await.unwrap();
    assert!(queue.route(&name, "order.placed").await.unwrap());
    until_async("the dead letter", TIMEOUT, async || dead_letters(&store).await == 1).await;
    assert_eq!(*runs.lock().unwrap(), [false, uses_delay_queue]);

    let operator = Operator::new(store);
    let all = operator.select(&Filter::default()).await.unwrap();
    operator.redrive(&all, &RedriveOptions::default(), &Actor::new("ada", "")).await.unwrap();
    until("the redrive", || runs.lock().unwrap().len() == 3).await;
    running.stop().await.unwrap();
}

#[tokio::test]
async fn route_holds_after_a_stored_retry_and_a_redrive() {
    Box::pin(retry_and_redrive(false)).await;
}

#[tokio::test]
async fn route_holds_after_a_delay_queue_and_a_redrive() {
    Box::pin(retry_and_redrive(true)).await;
}

#[tokio::test]
async fn patterns_match_the_same_keys_as_on_a_topic_exchange() {
    let Some(queue) = Queue::for_test("patterns", Queues::classic()).await.unwrap() else { return };
    for pattern in ["", "#", "*", "a.*", "a.#", "#.b", "a.#.b", "#.a.*.#", "#.#.*", "a*"] {
        let (exchange, config) = (unique_name(), AmqpConfig::builder(&queue.address, &queue.name));
        let config = config.declare_exchange(&exchange, ExchangeKind::Topic).bind(&exchange, pattern);
        config.build().unwrap().declare_queues(None).await.unwrap();
        let test = Harness::new(
            Router::by_routing_key().route(pattern, handler(|| async {})).unknown(Unknown::Skip),
        );
        for key in ["", "a", "ab", "a.", "a.b", "b.a", "a.b.b", "a.b.c"] {
            let outcome =
                test.process(&delivery(&format!("id-{key}"), "", &[("einmal-routing-key", key)])).await;
            assert_eq!(
                outcome == Outcome::Handled,
                queue.route(&exchange, key).await.unwrap(),
                "{pattern:?} {key:?}"
            );
        }
    }
}

#[tokio::test]
async fn exact_route_wins_and_then_the_first_pattern() {
    let rejects = || handler(|| async { Err::<(), _>(Failure::reject("no")) });
    let router = Router::by_routing_key().route("a.*", handler(|| async {})).route("#", rejects());
    let test = Harness::new(router.route("a.b", rejects()).unknown(Unknown::Skip));
    for (key, expected) in [("a.b", Outcome::DeadLettered), ("a.c", Outcome::Handled)] {
        assert_eq!(test.process(&delivery(key, "", &[("einmal-routing-key", key)])).await, expected);
    }
}

#[tokio::test]
async fn second_source_of_the_ordering_key_is_refused() {
    let address = format!("amqp://127.0.0.1:{}", einmal_services::free_port().unwrap());
    let by_account = || RabbitMq::new(&address).queue("orders").order_by_header("account");
    for (consumer, expected) in [
        (by_account().order_by_header("order"), "order_by_header is called for several headers"),
        (by_account().order_by_field("/order"), "order_by_field can't be combined with `order_by_header`"),
    ] {
        let service =
            Service::builder(einmal::MemoryStore::default()).consume(consumer, handler(|| async {}));
        let error = format!("{:#}", service.run_until(async {}).await.unwrap_err());
        assert!(error.contains(expected), "{error}");
    }
}

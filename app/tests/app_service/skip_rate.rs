//! How the messages that a router skips affect the rate limit and the circuit breaker. `--nocapture` prints the rates.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal_app::middleware::{Request, Response, from_fn};
use einmal_app::{
    CircuitBreaker, Consumer, CustomSource, Delivery, Failure, HandlerError, IntoHandler, Lanes,
    MemoryConfig, MemoryStore, Position, RateLimit, Router, Service, State, Unknown, handler,
};
use einmal_test_support::clock::SkippingClock;
use einmal_testkit::{SourceController, manual_source};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::common::Running;

const LIMIT: u32 = 10;
const MAILS: u32 = 8;
/// One of this many events is a mail.
const SHARE: u32 = 20;

/// The times at which the handler of mails was called.
#[derive(Clone, Default)]
struct Calls(Arc<Mutex<Vec<Instant>>>);

impl Calls {
    fn times(&self) -> Vec<Instant> {
        self.0.lock().unwrap().clone()
    }

    async fn wait_for(&self, count: u32) -> Vec<Instant> {
        for _ in 0..600 {
            if self.times().len() >= count as usize {
                return self.times();
            }
            sleep(Duration::from_secs(1)).await;
        }
        panic!("only {} of {count} mails were handled", self.times().len());
    }
}

async fn send(State(calls): State<Calls>) {
    calls.0.lock().unwrap().push(Instant::now());
    sleep(Duration::from_millis(30)).await;
}

async fn ignore() -> Result<(), Failure> {
    Err(Failure::ignore())
}

fn mails(calls: &Calls) -> impl IntoHandler<MemoryStore> + use<> {
    Router::by_json_field("/type")
        .route("mail", handler(send).with_state(calls.clone()))
        .unknown(Unknown::Skip)
}

/// Starts a consumer with a backlog of `MAILS` mails among the other events.
fn start(
    router: impl IntoHandler<MemoryStore>,
    configure: impl FnOnce(Consumer<CustomSource>) -> Consumer<CustomSource>,
) -> (Running, SourceController) {
    let (mut broker, source) = manual_source();
    for id in 0..MAILS * SHARE {
        let event =
            json!({ "id": id, "area": "users", "type": if id % SHARE == 0 { "mail" } else { "other" } });
        let delivery = Delivery::new(Position::in_queue("users"), Some(event.to_string().into()));
        broker.push(delivery.with_key(Some((id % 47).to_string().into())));
    }
    let consumer =
        Consumer::from_source(source, "mail").id_at("/id").rate_limit(RateLimit::per_second(LIMIT));
    let clock = SkippingClock::default().shared();
    let service = Service::builder(MemoryStore::new(MemoryConfig::default(), clock.clone()));
    (Running::start(service.clock(clock).consume(configure(consumer), router)), broker)
}

/// Asserts that the mails are handled at about `expected` a second, and that no window has more than the limit allows.
async fn assert_rate<H: IntoHandler<MemoryStore>>(expected: f64, router: impl Fn(&Calls) -> H) {
    for lanes in [Lanes::Key, Lanes::None] {
        for concurrency in [2, 64] {
            let calls = Calls::default();
            let (running, _broker) = start(router(&calls), |consumer| {
                consumer.configure(move |builder| builder.lanes(lanes)).concurrency(concurrency)
            });
            let times = calls.wait_for(MAILS).await;
            running.stop().await.unwrap();
            let rate = f64::from(MAILS - 1) / (*times.last().unwrap() - times[0]).as_secs_f64();
            let case = format!("{lanes:?} with a concurrency of {concurrency}: {rate:.2} mails a second");
            println!("{case}");
            assert!((0.85..1.15).contains(&(rate / expected)), "{case}");
            // The burst is one, so this bounds the windows of every length.
            let shortest_gap = times.windows(2).map(|pair| pair[1] - pair[0]).min().unwrap();
            assert!(shortest_gap >= Duration::from_secs(1) / LIMIT, "{case}, and a gap of {shortest_gap:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn handled_messages_reach_the_limit_among_skipped_ones_and_never_exceed_it() {
    assert_rate(f64::from(LIMIT), mails).await;
}

#[tokio::test(start_paused = true)]
async fn skip_of_a_nested_router_does_not_count() {
    let outer = || Router::by_json_field("/area");
    assert_rate(f64::from(LIMIT), |calls| outer().route("users", mails(calls)).unknown(Unknown::DeadLetter))
        .await;
    assert_rate(f64::from(LIMIT), |calls| outer().route("orders", handler(ignore)).fallback(mails(calls)))
        .await;
}

#[tokio::test(start_paused = true)]
async fn message_that_a_handler_ignores_counts() {
    let router =
        |calls: &Calls| Router::by_json_field("/type").route("mail", handler(send).with_state(calls.clone()));
    let expected = f64::from(LIMIT) / f64::from(SHARE);
    assert_rate(expected, |calls| router(calls).route("other", handler(ignore)).unknown(Unknown::Skip)).await;
    assert_rate(expected, |calls| router(calls).fallback(handler(ignore))).await;
}

#[tokio::test(start_paused = true)]
async fn skip_inside_a_layer_counts() {
    async fn pass(request: Request<'_>) -> Result<Response, HandlerError> {
        request.run().await
    }
    assert_rate(f64::from(LIMIT) / f64::from(SHARE), |calls| {
        let router = Router::by_json_field("/type").route("mail", handler(send).with_state(calls.clone()));
        router.unknown(Unknown::Skip).layer(from_fn(pass))
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn skipped_probe_makes_exactly_one_further_probe_due() {
    async fn fail(calls: State<Calls>) -> Result<(), Failure> {
        send(calls).await;
        Err(Failure::retry("the provider is unavailable"))
    }
    let interval = Duration::from_secs(5);
    let breaker = CircuitBreaker::default().failures(2).max_probe_interval(interval);
    for lanes in [Lanes::Key, Lanes::None] {
        let calls = Calls::default();
        let router = Router::by_json_field("/type").route("mail", handler(fail).with_state(calls.clone()));
        let (running, broker) = start(router.unknown(Unknown::Skip), |consumer| {
            consumer.configure(move |builder| builder.lanes(lanes)).circuit_breaker(breaker)
        });
        let times = calls.wait_for(MAILS).await;
        // Far more messages were skipped than there were probe intervals.
        assert!(broker.settled().len() >= 40, "{lanes:?}: {} were skipped", broker.settled().len());
        running.stop().await.unwrap();
        // Two failures open the breaker, and the interval reaches its maximum within three probes.
        let gaps: Vec<_> = times[4..].windows(2).map(|pair| pair[1] - pair[0]).collect();
        let expected = interval..interval + Duration::from_millis(500);
        assert!(gaps.iter().all(|gap| expected.contains(gap)), "{lanes:?}: {gaps:?}");
    }
}

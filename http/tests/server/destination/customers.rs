//! Tests of customer endpoints that are looked up by name, and of their isolation from each other.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;

use async_trait::async_trait;
use einmal::Backoff;
use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal::store::queue::{ListKind, QueueName};
use einmal_http::webhook::{Endpoints, EndpointsError, WebhookDestinationBuilder};

use super::*;

/// An in-memory `Endpoints`. Looking up `unavailable` fails, and looking up `hangs` never returns.
#[derive(Default)]
pub(super) struct EndpointRegistry {
    urls: Mutex<HashMap<String, String>>,
    gone_calls: AtomicUsize,
    cannot_write: AtomicBool,
}

impl EndpointRegistry {
    pub(super) fn new<const N: usize>(urls: [(&str, String); N]) -> Arc<Self> {
        let urls = Mutex::new(urls.into_iter().map(|(name, url)| (name.to_owned(), url)).collect());
        Arc::new(Self { urls, ..Self::default() })
    }
}

#[async_trait]
impl Endpoints for EndpointRegistry {
    async fn find(&self, name: &str) -> Result<Option<Endpoint>, EndpointsError> {
        match name {
            "unavailable" => Err("the database is unavailable".into()),
            "hangs" => std::future::pending().await,
            _ => {
                Ok(self.urls.lock().unwrap().get(name).map(|url| Endpoint::new(url, [SECRET])).transpose()?)
            }
        }
    }

    async fn gone(&self, _: &str) -> Result<(), EndpointsError> {
        self.gone_calls.fetch_add(1, Ordering::SeqCst);
        if self.cannot_write.load(Ordering::SeqCst) { Err("read only".into()) } else { Ok(()) }
    }
}

/// Returns a builder with this guard. It trusts only the test certificate, because loading the system's roots is
/// slow.
pub(super) fn builder_with_guard(
    registry: &Arc<EndpointRegistry>,
    guard: AddressGuard,
) -> WebhookDestinationBuilder {
    WebhookDestination::to_endpoints(Arc::clone(registry))
        .guard(guard)
        .tls(Tls::default().trust_only(CERTIFICATE))
}

fn customers(registry: &Arc<EndpointRegistry>) -> WebhookDestinationBuilder {
    builder_with_guard(registry, AddressGuard::default().allow("127.0.0.1").unwrap())
}

#[tokio::test]
async fn failure_of_one_endpoint_never_pauses_the_destination() {
    let (mock, clock) = (Mock::new().await, ManualClock::new());
    let destination =
        customers(&EndpointRegistry::new([("ann", mock.url())])).clock(clock.shared()).build().unwrap();
    for (name, text, expected) in [
        ("ann", "200", None),
        ("ann", "302", Some(ErrorClass::Failed)),
        ("ann", "429", Some(ErrorClass::Postponed)),
        ("ann", "503", Some(ErrorClass::Postponed)),
        ("ann", "200", None),
        ("unavailable", "200", Some(ErrorClass::Postponed)),
        ("nobody", "200", Some(ErrorClass::Rejected)),
    ] {
        assert_eq!(
            error_class(&destination, message_with(text).address(name)).await,
            expected,
            "{name} {text}"
        );
    }
    assert_eq!(
        error_class(&destination, message_with("200")).await,
        Some(ErrorClass::Rejected),
        "without an address"
    );
    let (silent, hanging, ()) = tokio::join!(
        error_class(&destination, message_with("silence").address("ann")),
        error_class(&destination, message_with("200").address("hangs")),
        async {
            mock.wait_for(6).await;
            clock.advance(14 * SECOND);
        }
    );
    assert_eq!((silent, hanging), (Some(ErrorClass::Postponed), Some(ErrorClass::Postponed)));

    // The endpoint is now marked unavailable, so it gets one request at a time.
    tokio::select! {
        result = error_class(&destination, message_with("silence").address("ann")) => panic!("{result:?}"),
        () = async {
            mock.wait_for(7).await;
            assert_eq!(error_class(&destination, message_with("200").address("ann")).await, Some(ErrorClass::Postponed));
        } => {}
    }
    assert_eq!(
        (error_class(&destination, message_with("200").address("ann")).await, mock.requests()),
        (None, 8)
    );
    assert_eq!(
        customers(&EndpointRegistry::new([])).per_endpoint(256).build().unwrap_err().field(),
        "per_endpoint"
    );
}

#[tokio::test]
async fn retry_after_pauses_only_its_own_endpoint() {
    let (mock, clock) = (Mock::new().await, ManualClock::new());
    let registry = EndpointRegistry::new([("ann", mock.url()), ("bob", mock.url())]);
    let destination = customers(&registry).per_endpoint(8).clock(clock.shared()).build().unwrap();
    let result = deliver(&destination, message_with("429 120").address("ann")).await.unwrap_err();
    assert_eq!(result, Undelivered::postponed(&result).retry_after(120 * SECOND));
    clock.advance(20 * SECOND);
    // Each postponed message gets a different retry time.
    for wait in [100_000, 100_050, 100_100].map(Duration::from_millis) {
        let result = deliver(&destination, message_with("200").address("ann")).await.unwrap_err();
        assert_eq!(result, Undelivered::postponed(&result).retry_after(wait));
    }
    assert_eq!(
        (error_class(&destination, message_with("200").address("bob")).await, mock.requests()),
        (None, 2)
    );
    clock.advance(100 * SECOND);
    assert_eq!(error_class(&destination, message_with("200").address("ann")).await, None);
}

#[tokio::test]
async fn endpoint_that_returned_410_is_reported_and_not_called_again() {
    let (mock, clock) = (Mock::new().await, ManualClock::new());
    let registry = EndpointRegistry::new([("ann", mock.url())]);
    let destination = customers(&registry).clock(clock.shared()).build().unwrap();
    let rejected = async |text: &str, gone_calls: usize, requests: usize| {
        assert_eq!(
            error_class(&destination, message_with(text).address("ann")).await,
            Some(ErrorClass::Rejected)
        );
        assert_eq!((registry.gone_calls.load(Ordering::SeqCst), mock.requests()), (gone_calls, requests));
    };
    registry.cannot_write.store(true, Ordering::SeqCst);
    rejected("410", 1, 1).await;
    clock.advance(3600 * SECOND);
    registry.cannot_write.store(false, Ordering::SeqCst);
    rejected("200", 2, 1).await;
    rejected("200", 2, 1).await;

    // The customer enables the endpoint again: first after a minute, then with a new URL.
    clock.advance(60 * SECOND);
    rejected("410", 3, 2).await;
    registry.urls.lock().unwrap().insert("ann".to_owned(), mock.url() + "2");
    assert_eq!(error_class(&destination, message_with("200").address("ann")).await, None);
}

#[tokio::test]
async fn hanging_endpoint_with_a_backlog_leaves_capacity_for_others() {
    let (silent, healthy) = (Mock::new().await, Mock::new().await);
    let registry = EndpointRegistry::new([("silent", silent.url()), ("sound", healthy.url())]);
    // The timeout is so long that it frees no delivery slot during this test.
    let policy = DeliveryPolicy { at_once: 8, time_limit: 600 * SECOND, ..WebhookDestination::POLICY };
    let mut messages = vec![message_with("silence").address("silent"); 500];
    messages.extend(vec![message_with("200").address("sound"); 2]);
    run_relay(
        customers(&registry).policy(policy).per_endpoint(2).build().unwrap(),
        messages,
        async |relay| {
            wait_sent(relay, 2).await;
            silent.wait_for(1).await;
            assert_eq!((silent.requests(), relay.summary()[0].buried), (1, 0));
        },
    )
    .await;
}

#[tokio::test]
async fn burst_for_one_endpoint_waits_for_permits_instead_of_backing_off() {
    let mock = Mock::new().await;
    let backoff = Backoff { initial: 3600 * SECOND, ..WebhookDestination::POLICY.backoff };
    let destination =
        customers(&EndpointRegistry::new([("ann", mock.url())])).clock(ManualClock::new().shared());
    let destination =
        destination.per_endpoint(8).policy(DeliveryPolicy { backoff, ..WebhookDestination::POLICY });
    let messages = vec![message_with("200").address("ann"); 200];
    run_relay(destination.build().unwrap(), messages, async |relay| wait_sent(relay, 200).await).await;
    assert!(mock.requests() == 200 && mock.connections() <= 8, "{} connections", mock.connections());
}

#[tokio::test]
async fn hundred_hanging_endpoints_leave_capacity_for_a_healthy_one() {
    let (silent, healthy) = (Mock::new().await, Mock::new().await);
    let (registry, mut messages) = (EndpointRegistry::new([("healthy", healthy.url())]), Vec::new());
    for name in (0..100).map(|number| number.to_string()) {
        messages.extend(vec![message_with("silence").address(&name); 12]);
        registry.urls.lock().unwrap().insert(name, silent.url());
    }
    messages.extend(vec![message_with("200").address("healthy"); 20]);
    let policy =
        DeliveryPolicy { time_limit: 600 * SECOND, ..customers(&registry).build().unwrap().policy() };
    run_relay(customers(&registry).policy(policy).build().unwrap(), messages, async |relay| {
        wait_sent(relay, 20).await;
        silent.wait_for(100).await;
        assert_eq!((silent.requests(), relay.summary()[0].failed), (100, 0));
    })
    .await;
}

#[tokio::test]
async fn redrive_after_a_410_calls_the_endpoint_again() {
    let (mock, clock) = (Mock::new().await, ManualClock::new());
    let store = MemoryStore::new(einmal::MemoryConfig::default(), clock.shared());
    let (queue, name) = (store.queue().unwrap(), QueueName::new("out").unwrap());
    queue.push(entries(["410", "200"].map(|text| message_with(text).address("ann"))).await).await.unwrap();
    clock.advance(SECOND);
    let destination =
        customers(&EndpointRegistry::new([("ann", mock.url())])).clock(clock.shared()).build().unwrap();
    let relay =
        Relay::builder(store.clone()).clock(clock.shared()).destination("out", destination).build().unwrap();
    let dead_letters = async || queue.list(&name, ListKind::Dead, None, 10).await.unwrap().entries;
    let tick = async || {
        clock.advance(SECOND / 1000);
        tokio::time::sleep(SECOND / 1000).await;
    };
    let redrive = async {
        while dead_letters().await.len() < 2 {
            tick().await;
        }
        assert_eq!(mock.requests(), 1, "a message that was already queued gets no request");
        queue.resend(&name, vec![dead_letters().await[1].number]).await.unwrap();
        while relay.summary()[0].sent + relay.summary()[0].buried < 3 {
            tick().await;
        }
    };
    tokio::select! {
        ended = relay.run(CancellationToken::new()) => panic!("{ended:?}"),
        () = redrive => assert_eq!((relay.summary()[0].sent, mock.requests()), (1, 2)),
    }
}

/// Returns what a relay logs about the first failure of `message`.
async fn failure_log(destination: WebhookDestination, message: Message) -> String {
    // Without the global subscriber, `tracing` would disable an event that another test reaches first.
    Logs::warnings();
    let logs = Logs::default();
    let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
    run_relay(destination, vec![message], async |relay| {
        while relay.summary()[0].failed == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    assert_eq!(logs.count(&["relay::attempt"]), 1, "{}", logs.text());
    logs.lines(&["relay::attempt"]).remove(0)
}

#[tokio::test]
async fn log_line_of_a_failure_names_the_customer() {
    let mock = Mock::new().await;
    let registry = EndpointRegistry::new([("ann", mock.url())]);
    let long = format!("shop-{}-end", "ä".repeat(120));
    let shortened = format!("shop-{} … {}-end", "ä".repeat(21), "ä".repeat(22));
    for (address, status, event, shown) in [
        ("ann", "401", "will be retried", "ann"),
        ("ann", "503", "will be retried", "ann"),
        ("ann", "410", "becomes a dead letter", "ann"),
        ("missing", "200", "becomes a dead letter", "missing"),
        ("a\n\"b\u{202e}", "200", "becomes a dead letter", r#"a\n\"b\u{202e}"#),
        (&long, "200", "becomes a dead letter", &shortened),
    ] {
        let line =
            failure_log(customers(&registry).build().unwrap(), message_with(status).address(address)).await;
        assert!(line.contains(event) && line.contains(&format!(r#" address="{shown}""#)), "{line}");
    }
}

#[tokio::test]
async fn log_line_leaves_out_an_address_that_may_be_secret_or_names_no_customer() {
    let mock = Mock::new().await;
    let registry = EndpointRegistry::new([]);
    let hidden_by_shortening = format!("{0}@{0}", "x".repeat(100));
    for address in ["https://example.com/hooks/token", "ann@example.com", &hidden_by_shortening] {
        let line =
            failure_log(customers(&registry).build().unwrap(), message_with("200").address(address)).await;
        assert!(!line.contains("address="), "{line}");
    }
    let single = WebhookDestination::to(Endpoint::new(mock.url(), [SECRET]).unwrap()).build().unwrap();
    let line = failure_log(single, message_with("500").address("ann")).await;
    assert!(!line.contains("address="), "{line}");
}

#[tokio::test]
async fn address_is_not_sent_as_a_header_after_a_redrive() {
    let mock = Mock::new().await;
    let registry = EndpointRegistry::new([]);
    let store = MemoryStore::default();
    store.queue().unwrap().push(entries([message_with("200").address("ann")]).await).await.unwrap();
    let destination = customers(&registry).build().unwrap();
    let relay = Relay::builder(store.clone()).destination("out", destination).build().unwrap();
    let operator = Operator::new(store);
    let filter = Filter { headers: vec![("einmal-address".into(), Some("ann".into()))], ..Filter::default() };
    let redrive = async {
        while operator.select(&Filter::default()).await.unwrap().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        registry.urls.lock().unwrap().insert("ann".into(), mock.url());
        let selection = operator.select(&filter).await.unwrap();
        assert_eq!(selection.len(), 1);
        operator.redrive(&selection, &RedriveOptions::default(), &Actor::new("ada", "added")).await.unwrap();
        wait_sent(&relay, 1).await;
    };
    tokio::select! {
        ended = relay.run(CancellationToken::new()) => panic!("{ended:?}"),
        () = redrive => assert!(!mock.received.borrow()[0].headers().contains_key("einmal-address")),
    }
}

#[tokio::test]
async fn busy_customer_hides_no_other_in_the_log_and_many_customers_are_limited() {
    // Without the global subscriber, `tracing` would disable an event that another test reaches first.
    Logs::warnings();
    for (quiet, expected_lines) in [(4, 5), (100, 60)] {
        let logs = Logs::default();
        let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
        let mock = Mock::new().await;
        let names = Vec::from_iter((0..=quiet).map(|number| format!("shop-{number}")));
        let registry = EndpointRegistry::new([]);
        registry.urls.lock().unwrap().extend(names.iter().map(|name| (name.clone(), mock.url())));
        let busy = std::iter::repeat_n(&names[0], 10);
        let messages = busy.chain(&names).map(|name| message_with("401").address(name)).collect();
        run_relay(customers(&registry).build().unwrap(), messages, async |relay| {
            while relay.summary()[0].failed < 11 + quiet {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await;
        assert_eq!(logs.count(&["will be retried", "address="]), expected_lines, "{}", logs.text());
        assert!(logs.count(&[r#"address="shop-0""#]) <= 1, "{}", logs.text());
    }
}

//! Endpoints that are looked up by name: none holds up another.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;

use async_trait::async_trait;
use einmal::Backoff;
use einmal_http::webhook::{Endpoints, EndpointsError, WebhookDestinationBuilder};

use super::*;

#[derive(Default)]
pub(super) struct Book {
    urls: Mutex<HashMap<String, String>>,
    told: AtomicUsize,
    cannot_write: AtomicBool,
}

impl Book {
    pub(super) fn of<const N: usize>(urls: [(&str, String); N]) -> Arc<Self> {
        let urls = Mutex::new(urls.into_iter().map(|(name, url)| (name.to_owned(), url)).collect());
        Arc::new(Self { urls, ..Self::default() })
    }
}

#[async_trait]
impl Endpoints for Book {
    async fn find(&self, name: &str) -> Result<Option<Endpoint>, EndpointsError> {
        match name {
            "away" => Err("the database is away".into()),
            "hangs" => std::future::pending().await,
            _ => {
                Ok(self.urls.lock().unwrap().get(name).map(|url| Endpoint::new(url, [SECRET])).transpose()?)
            }
        }
    }

    async fn gone(&self, _: &str) -> Result<(), EndpointsError> {
        self.told.fetch_add(1, Ordering::SeqCst);
        if self.cannot_write.load(Ordering::SeqCst) { Err("read only".into()) } else { Ok(()) }
    }
}

/// Without the system's roots, which take long to read.
pub(super) fn guarded(book: &Arc<Book>, guard: AddressGuard) -> WebhookDestinationBuilder {
    WebhookDestination::to_endpoints(Arc::clone(book))
        .guard(guard)
        .tls(Tls::default().trust_only(CERTIFICATE))
}

fn customers(book: &Arc<Book>) -> WebhookDestinationBuilder {
    guarded(book, AddressGuard::default().allow("127.0.0.1").unwrap())
}

#[tokio::test]
async fn nothing_of_one_endpoint_pauses_the_destination() {
    let (mock, clock) = (Mock::new().await, ManualClock::new());
    let destination = customers(&Book::of([("ann", mock.url())])).clock(clock.shared()).build().unwrap();
    for (name, text, expected) in [
        ("ann", "200", None),
        ("ann", "302", Some(Blame::Failed)),
        ("ann", "429", Some(Blame::Postponed)),
        ("ann", "503", Some(Blame::Postponed)),
        ("ann", "200", None),
        ("away", "200", Some(Blame::Postponed)),
        ("nobody", "200", Some(Blame::Rejected)),
    ] {
        assert_eq!(blame(&destination, saying(text).address(name)).await, expected, "{name} {text}");
    }
    assert_eq!(blame(&destination, saying("200")).await, Some(Blame::Rejected), "without an address");
    let (silent, hanging, ()) = tokio::join!(
        blame(&destination, saying("silence").address("ann")),
        blame(&destination, saying("200").address("hangs")),
        async {
            mock.wait_for(6).await;
            clock.advance(14 * SECOND);
        }
    );
    assert_eq!((silent, hanging), (Some(Blame::Postponed), Some(Blame::Postponed)));

    // Now that it is away, it gets one at a time.
    tokio::select! {
        answer = blame(&destination, saying("silence").address("ann")) => panic!("{answer:?}"),
        () = async {
            mock.wait_for(7).await;
            assert_eq!(blame(&destination, saying("200").address("ann")).await, Some(Blame::Postponed));
        } => {}
    }
    assert_eq!((blame(&destination, saying("200").address("ann")).await, mock.requests()), (None, 8));
    assert_eq!(customers(&Book::of([])).per_endpoint(64).build().unwrap_err().field(), "per_endpoint");
}

#[tokio::test]
async fn retry_after_holds_for_all_messages_of_its_endpoint_and_for_no_other() {
    let (mock, clock) = (Mock::new().await, ManualClock::new());
    let book = Book::of([("ann", mock.url()), ("bob", mock.url())]);
    let destination = customers(&book).clock(clock.shared()).build().unwrap();
    let answer = deliver(&destination, saying("429 120").address("ann")).await.unwrap_err();
    assert_eq!(answer, Undelivered::postponed(&answer).retry_after(120 * SECOND));
    clock.advance(20 * SECOND);
    // Each gets a time of its own.
    for wait in [100_000, 100_050, 100_100].map(Duration::from_millis) {
        let answer = deliver(&destination, saying("200").address("ann")).await.unwrap_err();
        assert_eq!(answer, Undelivered::postponed(&answer).retry_after(wait));
    }
    assert_eq!((blame(&destination, saying("200").address("bob")).await, mock.requests()), (None, 2));
    clock.advance(100 * SECOND);
    assert_eq!(blame(&destination, saying("200").address("ann")).await, None);
}

#[tokio::test]
async fn an_endpoint_that_is_gone_is_not_called_again_and_its_owner_is_told() {
    let (mock, clock) = (Mock::new().await, ManualClock::new());
    let book = Book::of([("ann", mock.url())]);
    let destination = customers(&book).clock(clock.shared()).build().unwrap();
    let rejected = async |text: &str, told: usize, requests: usize| {
        assert_eq!(blame(&destination, saying(text).address("ann")).await, Some(Blame::Rejected));
        assert_eq!((book.told.load(Ordering::SeqCst), mock.requests()), (told, requests));
    };
    book.cannot_write.store(true, Ordering::SeqCst);
    rejected("410", 1, 1).await;
    clock.advance(3600 * SECOND);
    book.cannot_write.store(false, Ordering::SeqCst);
    rejected("200", 2, 1).await;
    rejected("200", 2, 1).await;

    // Its customer turns it on again: later, or with another URL.
    clock.advance(60 * SECOND);
    rejected("410", 3, 2).await;
    book.urls.lock().unwrap().insert("ann".to_owned(), mock.url() + "2");
    assert_eq!(blame(&destination, saying("200").address("ann")).await, None);
}

#[tokio::test]
async fn a_silent_endpoint_with_a_backlog_leaves_places_for_others() {
    let (silent, sound) = (Mock::new().await, Mock::new().await);
    let book = Book::of([("silent", silent.url()), ("sound", sound.url())]);
    // No place is freed by the time limit while this test runs.
    let policy = DeliveryPolicy { at_once: 8, time_limit: 600 * SECOND, ..WebhookDestination::POLICY };
    let mut messages = vec![saying("silence").address("silent"); 500];
    messages.extend(vec![saying("200").address("sound"); 2]);
    relayed(customers(&book).policy(policy).per_endpoint(2).build().unwrap(), messages, async |relay| {
        wait_sent(relay, 2).await;
        silent.wait_for(2).await;
        assert_eq!((silent.requests(), relay.summary()[0].buried), (2, 0));
    })
    .await;
}

/// Time stands still for the destination, so that its patience does not end.
#[tokio::test]
async fn a_burst_for_one_endpoint_waits_for_its_places_and_not_for_a_back_off() {
    let mock = Mock::new().await;
    let backoff = Backoff { initial: 3600 * SECOND, ..WebhookDestination::POLICY.backoff };
    let destination = customers(&Book::of([("ann", mock.url())])).clock(ManualClock::new().shared());
    let destination = destination.policy(DeliveryPolicy { backoff, ..WebhookDestination::POLICY });
    let messages = vec![saying("200").address("ann"); 200];
    relayed(destination.build().unwrap(), messages, async |relay| wait_sent(relay, 200).await).await;
    assert!(mock.requests() == 200 && mock.connections() <= 8, "{} connections", mock.connections());
}

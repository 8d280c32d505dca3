//! Tests of `WebhookDestination` with a single URL, and the loopback mock server that all destination tests use.

mod customers;
mod guard;
mod idempotent;
mod proxy;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use crate::common::*;
use axum::Router;
use bytes::Bytes;
use einmal::outbox::{Bound, Message, Outbox};
use einmal::relay::{DeliveryPolicy, Destination, ErrorClass, Outgoing, Relay, Undelivered};
use einmal::store::queue::{Entry, EntryId};
use einmal::{
    Clock, Context, DedupKey, DedupStore, Failure, Idempotent, MemoryStore, MessageId, Scope, Settings, Tls,
};
use einmal_http::webhook::{AddressGuard, Endpoint, Provider, WebhookDestination, WebhookReceiver};
use einmal_test_support::logs::Logs;
use einmal_testkit::ManualClock;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

/// The secret from the example in the Standard Webhooks specification.
const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
const OTHER_SECRET: &str = "whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD";
const SECOND: Duration = Duration::from_secs(1);

/// A mock webhook endpoint. The request's payload selects the response: it is either a status with an optional
/// `retry-after`, or a keyword such as `silence`.
#[derive(Clone)]
struct Mock {
    address: SocketAddr,
    connections: Arc<AtomicUsize>,
    received: watch::Sender<Vec<Request<Bytes>>>,
}

impl Mock {
    async fn new() -> Self {
        Self::bind("127.0.0.1:0", None).await
    }

    async fn bind(address: &str, tls: Option<TlsAcceptor>) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let mock = Self { address, connections: Arc::default(), received: watch::Sender::default() };
        let serving = mock.clone();
        tokio::spawn(async move {
            loop {
                let (stream, mock) = (listener.accept().await.unwrap().0, serving.clone());
                mock.connections.fetch_add(1, Ordering::SeqCst);
                match tls.clone() {
                    None => tokio::spawn(mock.serve(stream)),
                    Some(tls) => {
                        tokio::spawn(async move { mock.serve(tls.accept(stream).await.ok()?).await })
                    }
                };
            }
        });
        mock
    }

    async fn serve(self, stream: impl AsyncRead + AsyncWrite + Unpin) -> Option<()> {
        let service = hyper::service::service_fn(|request| self.clone().respond(request));
        hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await.ok()
    }

    async fn respond(
        self,
        request: Request<hyper::body::Incoming>,
    ) -> std::io::Result<Response<axum::body::Body>> {
        use futures_util::stream;
        let (parts, body) = request.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        self.received.send_modify(|received| received.push(Request::from_parts(parts, body.clone())));
        let text = std::str::from_utf8(&body).unwrap();
        let (first, retry_after) = text.split_once(' ').unwrap_or((text, ""));
        let body = match first {
            "silence" => std::future::pending().await,
            "hang-up-once" if self.requests() == 2 => return Err(std::io::ErrorKind::Other.into()),
            "endless" => {
                axum::body::Body::from_stream(stream::repeat(Ok::<_, String>("private ".repeat(512))))
            }
            "unfinished" => axum::body::Body::from_stream(stream::pending::<Result<Bytes, String>>()),
            _ => "private".into(),
        };
        let response = Response::builder().status(first.parse().unwrap_or(200_u16));
        Ok(response.header("retry-after", retry_after).header("location", self.url()).body(body).unwrap())
    }

    fn url(&self) -> String {
        format!("http://{}/hooks/private?token=private", self.address)
    }

    fn requests(&self) -> usize {
        self.received.borrow().len()
    }

    fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }

    async fn wait_for(&self, requests: usize) {
        self.received.subscribe().wait_for(|received| received.len() >= requests).await.unwrap();
    }

    fn destination(&self, clock: &ManualClock) -> WebhookDestination {
        let endpoint = Endpoint::new(self.url(), [SECRET]).unwrap();
        WebhookDestination::to(endpoint).clock(clock.shared()).build().unwrap()
    }
}

fn message_with(text: &str) -> Message {
    Message::to("out").payload(text.to_owned())
}

/// Encodes `messages` as queue entries by sending them through an outbox.
async fn entries(messages: impl IntoIterator<Item = Message>) -> Vec<Entry> {
    let scope = Scope::new("test").unwrap();
    let settings = Settings::new(scope.clone()).outbox(Outbox::new(["out"]));
    let once = Idempotent::without_handler(MemoryStore::default(), settings).unwrap();
    let sender = once.sender_of(DedupKey::new(scope, MessageId::new("1").unwrap())).await.unwrap();
    for message in messages {
        sender.send(message).unwrap();
    }
    sender.close()
}

/// Delivers one message. The mock's URL and body contain the word "private", which must not appear in any error.
async fn deliver(
    destination: &(impl Destination + std::fmt::Debug),
    message: Message,
) -> Result<(), Undelivered> {
    let entry = entries([message]).await.remove(0);
    let result = destination.deliver(&Outgoing::decode(entry.id, &entry.body).unwrap()).await;
    let shown = format!("{result:?} {destination:?}").replace("(private)", "").replace("__private_", "");
    assert!(!shown.contains("private"), "part of the URL or response was leaked: {shown}");
    result
}

async fn error_class(
    destination: &(impl Destination + std::fmt::Debug),
    message: Message,
) -> Option<ErrorClass> {
    deliver(destination, message).await.err().map(|undelivered| undelivered.blame())
}

/// Runs a relay with `messages` until `done` completes.
async fn run_relay(destination: WebhookDestination, messages: Vec<Message>, done: impl AsyncFnOnce(&Relay)) {
    let store = MemoryStore::default();
    store.queue().unwrap().push(entries(messages).await).await.unwrap();
    let relay = Relay::builder(store).destination("out", destination).build().unwrap();
    tokio::select! {
        ended = relay.run(CancellationToken::new()) => panic!("{ended:?}"),
        () = done(&relay) => {}
        () = tokio::time::sleep(60 * SECOND) => panic!("not done: {:?}", relay.summary()),
    }
}

async fn wait_sent(relay: &Relay, messages: u64) {
    while relay.summary()[0].sent < messages {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn request_carries_the_message_and_one_signature_per_secret() {
    let (mock, clock) = (Mock::new().await, ManualClock::new());
    clock.set_wall(einmal::Timestamp::from_micros(1_614_265_330_000_000));
    let url = format!(" \"http://ann:p%40ss@{}/a?b=c#d\"\n", mock.address);
    let secrets = [format!(" {SECRET}\r\n"), format!("'{}'", &SECRET[6..]), "plain-text!".to_owned()];
    let endpoint = Endpoint::new(url, secrets).unwrap();
    assert_eq!(format!("{endpoint:?}"), format!("Endpoint(http://{})", mock.address));
    let destination = WebhookDestination::to(endpoint).clock(clock.shared()).build().unwrap();
    let message = Message::to("out").json(&[1]).unwrap().header("X-Own", "1").header("x-own", "2");
    let message = message.cloud_event("/shop", "paid").attribute("subject", "5 € \"%");
    let body = entries([message]).await.remove(0).body;
    destination.deliver(&Outgoing::decode(EntryId::from_bytes([0x11; 16]), &body).unwrap()).await.unwrap();

    let received = &mock.received.borrow()[0];
    assert_eq!((received.method().as_str(), received.uri().to_string().as_str()), ("POST", "/a?b=c"));
    assert_eq!(received.body(), "[1]");
    let id = "11111111-1111-1111-1111-111111111111";
    for (name, expected) in [
        ("webhook-id", id),
        ("webhook-timestamp", "1614265330"),
        // These signatures were computed with Python's `hmac` module.
        (
            "webhook-signature",
            "v1,X0uT5ZMmuFnQk3HwWQYQf/VhKeKiUch4sLYV6ZBSKSo= \
             v1,X0uT5ZMmuFnQk3HwWQYQf/VhKeKiUch4sLYV6ZBSKSo= \
             v1,HDMKojUOsAblzyWjXmR3+p6f/FqI0XG1DBmaLBF6zX8=",
        ),
        ("host", &mock.address.to_string()),
        ("authorization", "Basic YW5uOnBAc3M="),
        ("content-type", "application/json"),
        ("x-own", "1,2"),
        ("ce-specversion", "1.0"),
        ("ce-id", id),
        ("ce-source", "/shop"),
        ("ce-type", "paid"),
        ("ce-subject", "5%20%E2%82%AC%20%22%25"),
    ] {
        let values: Vec<_> = received.headers().get_all(name).iter().map(|it| it.to_str().unwrap()).collect();
        assert_eq!(values.join(","), expected, "{name}");
    }
}

#[tokio::test]
async fn single_endpoint_statuses_map_to_the_documented_error_classes() {
    let (mock, clock) = (Mock::new().await, ManualClock::new());
    let destination = mock.destination(&clock);
    let table = [
        (None, &["200", "202", "204"][..]),
        (Some(ErrorClass::Down), &["429", "502", "503", "504"]),
        (Some(ErrorClass::Failed), &["400", "422", "500"]),
        (Some(ErrorClass::Down), &["301", "302", "307", "308", "401", "403", "404", "405"]),
        (Some(ErrorClass::Rejected), &["410"]),
    ];
    for (expected, status) in table.iter().flat_map(|(class, all)| all.iter().map(move |one| (class, one))) {
        assert_eq!(error_class(&destination, message_with(status)).await, *expected, "{status}");
    }
    let after = deliver(&destination, message_with("200")).await.unwrap_err();
    assert!(after.blame() == ErrorClass::Down && after.to_string().contains("410"), "{after:?}");
    assert_eq!(
        (mock.requests(), mock.connections()),
        (19, 1),
        "redirects must not be followed, and no request may follow a 410"
    );
}

#[tokio::test]
async fn retry_after_makes_a_403_or_413_an_outage() {
    let (mock, clock) = (Mock::new().await, ManualClock::new());
    for response in ["403 30.0", "413 30"] {
        let error = deliver(&mock.destination(&clock), message_with(response)).await.unwrap_err();
        assert!(error.blame() == ErrorClass::Down && !error.to_string().contains("secret"), "{error:?}");
    }
    assert_eq!(error_class(&mock.destination(&clock), message_with("413")).await, Some(ErrorClass::Failed));
}

#[tokio::test]
async fn single_url_recovers_from_a_410_without_a_restart() {
    let (mock, clock) = (Mock::new().await, ManualClock::new());
    let destination = mock.destination(&clock);
    for (minutes, status, class, requests) in [
        (0, "410", Some(ErrorClass::Rejected), 1),
        (14, "200", Some(ErrorClass::Down), 1),
        (1, "410", Some(ErrorClass::Down), 2),
        (14, "200", Some(ErrorClass::Down), 2),
        (1, "200", None, 3),
        (0, "410", Some(ErrorClass::Rejected), 4),
    ] {
        clock.advance(minutes * 60 * SECOND);
        assert_eq!(
            (error_class(&destination, message_with(status)).await, mock.requests()),
            (class, requests)
        );
    }
}

#[tokio::test]
async fn error_after_a_410_says_when_the_url_is_tried_again() {
    let (mock, clock) = (Mock::new().await, ManualClock::new());
    // 2027-01-15T08:00:00Z.
    clock.set_wall(einmal::Timestamp::from_micros(1_800_000_000_000_000));
    let destination = mock.destination(&clock);
    let logs = Logs::default();
    let _logging = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
    deliver(&destination, message_with("410")).await.unwrap_err();
    assert_eq!(logs.count(&["410", "2027-01-15T08:15:00Z"]), 1, "{}", logs.text());
    for (minutes, end) in [(0, "08:15:00Z"), (14, "08:15:00Z"), (1, "08:30:00Z")] {
        clock.advance(minutes * 60 * SECOND);
        let error = deliver(&destination, message_with("410")).await.unwrap_err().to_string();
        assert!(error.contains(end), "{error}");
    }
}

#[tokio::test]
async fn retry_after_is_obeyed_in_seconds_and_as_a_date_for_up_to_a_day() {
    let (mock, clock) = (Mock::new().await, ManualClock::new());
    clock.set_wall(einmal::Timestamp::from_micros(1_800_000_000_000_000));
    let destination = mock.destination(&clock);
    let date =
        httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_micros(clock.wall().as_micros()) + 90 * SECOND);
    for (header, seconds) in [("120", 120), (&date, 90), ("18446744073709551615", 24 * 3600)] {
        let result = deliver(&destination, message_with(&format!("429 {header}"))).await.unwrap_err();
        assert_eq!(result, Undelivered::down(&result).retry_after(seconds * SECOND));
    }
    let result = deliver(&destination, message_with("500 7")).await.unwrap_err();
    assert_eq!(result, Undelivered::failed(&result).retry_after(7 * SECOND));
    let result = deliver(&destination, message_with("503 soon")).await.unwrap_err();
    assert_eq!(result, Undelivered::down(&result));
}

#[tokio::test]
async fn request_times_out_before_the_relay_does() {
    let (mock, clock) = (Mock::new().await, ManualClock::new());
    let destination = mock.destination(&clock);
    let policy = destination.policy();
    assert_eq!(
        (policy.time_limit, policy.__private_default_max_age, policy.max_attempts),
        (15 * SECOND, 259_200 * SECOND, u32::MAX)
    );
    let started = clock.monotonic();
    let (result, ()) = tokio::join!(error_class(&destination, message_with("silence")), async {
        mock.wait_for(1).await;
        clock.advance_to_next();
    });
    assert_eq!((result, clock.monotonic() - started), (Some(ErrorClass::Down), 14 * SECOND));
}

#[tokio::test]
async fn endless_body_or_closed_idle_connection_does_not_fail_a_delivery() {
    let (mock, clock) = (Mock::new().await, ManualClock::new());
    // The clock does not advance, so only the size limit can end the endless body.
    let destination = mock.destination(&clock);
    for text in ["200", "hang-up-once", "endless"] {
        assert_eq!(error_class(&destination, message_with(text)).await, None, "{text}");
    }
    assert_eq!((mock.requests(), mock.connections()), (4, 2));
    let destination = WebhookDestination::to(Endpoint::new(mock.url(), [SECRET]).unwrap()).build().unwrap();
    assert_eq!(error_class(&destination, message_with("unfinished")).await, None);
}

#[tokio::test]
async fn connection_refused_marks_the_destination_down() {
    // Bind without listening, so that no other process can take the port.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let endpoint =
        Endpoint::new(format!("http://{}/private", socket.local_addr().unwrap()), [SECRET]).unwrap();
    let destination = WebhookDestination::to(endpoint).build().unwrap();
    assert_eq!(error_class(&destination, message_with("200")).await, Some(ErrorClass::Down));
}

#[tokio::test]
async fn message_with_invalid_or_reserved_headers_is_rejected() {
    let mock = Mock::new().await;
    let destination = mock.destination(&ManualClock::new());
    for (name, value) in [("Host", "private"), ("webhook-id", "1"), ("a b", "1"), ("a", "private\r\nb: c")] {
        assert_eq!(
            error_class(&destination, message_with("200").header(name, value)).await,
            Some(ErrorClass::Rejected),
            "{name}"
        );
    }
    assert_eq!(mock.connections(), 0);
}

#[test]
fn invalid_settings_are_explained_without_leaking_their_values() {
    let url = "https://hooks.test/private";
    for (url, secrets, cause) in [
        ("hooks.test/private", &[SECRET][..], "must begin with `https://`"),
        ("hooks.test:8080/private", &[SECRET], "must begin with `https://`"),
        ("ftp://hooks.test/private", &[SECRET], "must begin with `https://`"),
        ("https://hooks.test/private\nand more", &[SECRET], "line break"),
        ("https://ann:private/x@hooks.test/", &[SECRET], "password"),
        ("https://", &[SECRET], "host"),
        (url, &[], "1 to 8"),
        (url, &[SECRET; 9], "1 to 8"),
        (url, &[" \n"], "empty"),
        (url, &["whsec_"], "empty"),
        (url, &["whsec_private!"], "base64"),
        (url, &["whsec_private\nAAAA"], "line break"),
        (url, &["whsk_private"], "ed25519"),
    ] {
        let message = Endpoint::new(url, secrets).unwrap_err().to_string();
        assert!(message.contains(cause) && !message.contains("private"), "{url} {secrets:?}: {message}");
    }
    let to = |url| WebhookDestination::to(Endpoint::new(url, [SECRET]).unwrap());
    for (builder, field) in [
        (to(url).proxy("socks5://proxy.test"), "proxy"),
        (to(url).proxy(""), "proxy"),
        (to(url).per_endpoint(1), "per_endpoint"),
        (to(url).policy(DeliveryPolicy { at_once: 0, ..WebhookDestination::POLICY }), "at_once"),
        (to(url).tls(Tls::default().trust_only("/etc/ca.pem")), "tls"),
        (to("http://hooks.test").tls(Tls::default().trust_only(CERTIFICATE)), "tls"),
        (to("http://hooks.test").guard(AddressGuard::default().https_only(true)), "url"),
    ] {
        assert_eq!(builder.build().unwrap_err().field(), field);
    }
}

/// A self-signed certificate for `hooks.test`, valid until 2119. Its private key is for tests only.
const CERTIFICATE: &str = include_str!("destination/hooks.test.pem");

async fn https_mock() -> Mock {
    let key = PrivateKeyDer::from_pem_slice(include_bytes!("destination/hooks.test.key")).unwrap();
    #[allow(deprecated, reason = "the client uses ring too")]
    let server = rustls::ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let server = server.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let server =
        server.with_single_cert(vec![CertificateDer::from_pem_slice(CERTIFICATE.as_bytes()).unwrap()], key);
    Mock::bind("127.0.0.1:0", Some(Arc::new(server.unwrap()).into())).await
}

#[tokio::test]
async fn https_requires_a_trusted_certificate_for_the_host() {
    let mock = https_mock().await;
    let (ip, port, ours) = (mock.address.ip(), mock.address.port(), Tls::default().trust_only(CERTIFICATE));
    let guard =
        AddressGuard::default().allow("127.0.0.1").unwrap().resolver(move |_| async move { Ok(vec![ip]) });
    for (host, tls, passes) in [
        ("hooks.test", ours.clone(), true),
        ("other.test", ours, false),
        ("hooks.test", Tls::default(), false),
    ] {
        let endpoint = Endpoint::new(format!("https://{host}:{port}/private"), [SECRET]).unwrap();
        let destination = WebhookDestination::to(endpoint).guard(guard.clone()).tls(tls).build().unwrap();
        match deliver(&destination, message_with("200")).await {
            Ok(()) => assert!(passes, "{host}"),
            Err(error) => assert!(!passes && error.to_string().contains("certificate"), "{host}: {error}"),
        }
    }
    assert_eq!(mock.requests(), 1);
}

#[tokio::test]
async fn certificate_error_is_logged_once_with_the_need_for_a_restart_and_its_stored_text_has_no_advice() {
    let [ours, stale] = [(); 2].map(|()| einmal_services::certificates::Certificates::new().unwrap());
    let [root, certificate, key] = ours.server_files();
    #[allow(deprecated, reason = "the client uses ring too")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(root).unwrap()).unwrap();
    let clients =
        rustls::server::WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
    let server =
        rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let server = server.with_client_cert_verifier(clients.build().unwrap()).with_single_cert(
        vec![CertificateDer::from_pem_file(certificate).unwrap()],
        PrivateKeyDer::from_pem_file(key).unwrap(),
    );
    let mock = Mock::bind("127.0.0.1:0", Some(Arc::new(server.unwrap()).into())).await;
    let logs = Logs::default();
    let _logging = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
    let read = |path| std::fs::read_to_string(path).unwrap();

    for (roots, identity, cause) in
        [(&stale, &ours, "the trusted roots"), (&ours, &stale, "whose issuer it trusts")]
    {
        let [root, ..] = roots.client_files();
        let [_, certificate, key] = identity.client_files();
        let tls = Tls::default().trust_only(read(root)).identity(read(certificate), read(key));
        let endpoint = Endpoint::new(format!("https://{}/private", mock.address), [SECRET]).unwrap();
        let destination = WebhookDestination::to(endpoint).tls(tls).build().unwrap();
        for _ in 0..3 {
            let error = deliver(&destination, message_with("200")).await.unwrap_err().to_string();
            assert!(!error.contains(cause) && !error.contains("restart"), "{error}");
        }
        assert_eq!(logs.count(&[cause, "needs a restart"]), 1, "{}", logs.text());
    }
    assert_eq!(logs.count(&["private"]), 0);
}

/// The receiver knows only the second secret, and forwards each event to its own outbox.
#[tokio::test]
async fn einmal_receiver_deduplicates_deliveries_and_forwards_them() {
    let store = MemoryStore::default();
    let forward = |event: Context| async move {
        event.send(Message::to("out").payload(event.payload().to_vec()))?;
        Ok::<_, Failure>(())
    };
    let outbox = Outbox::new(["out"]).total(Bound { messages: 1, bytes: 1 << 20 });
    let receiver =
        WebhookReceiver::builder(Provider::standard_webhooks([SECRET]).unwrap(), "in").outbox(outbox);
    let server =
        serve(Router::new().route_service("/in", receiver.build(store.clone(), forward).unwrap())).await;
    let to = |secrets: &[&str]| {
        WebhookDestination::to(Endpoint::new(format!("http://{server}/in"), secrets).unwrap())
            .build()
            .unwrap()
    };
    assert_eq!(error_class(&to(&[OTHER_SECRET]), message_with("paid")).await, Some(ErrorClass::Down), "401");
    run_relay(to(&[OTHER_SECRET, SECRET]), vec![message_with("paid")], async |relay| {
        wait_sent(relay, 1).await
    })
    .await;
    assert_eq!(
        error_class(&to(&[SECRET]), message_with("paid")).await,
        None,
        "a duplicate succeeds while the outbox is full"
    );
    assert_eq!(
        error_class(&to(&[SECRET]), message_with("paid").named("new")).await,
        Some(ErrorClass::Down),
        "503"
    );
    let forwarded = outbox_messages(&store).await;
    assert_eq!((forwarded.len(), &forwarded[0].payload().unwrap()[..]), (1, &b"paid"[..]));
}

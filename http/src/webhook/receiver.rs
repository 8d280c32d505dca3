//! The endpoint of webhooks.

use std::convert::Infallible;
use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use einmal::{
    Backoff, Clock, DeadLetters, Delivery, Disposition, FingerprintPolicy, Handler, Header, IdSource,
    Idempotent, Identify, InvalidSetting, Later, ModeSwitch, Policy, Position, Scope, Settings, Settled,
    SystemClock, TransactionalStore, TxHandler, Unsettled,
};
use futures_util::future::BoxFuture;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tower_service::Service;
use tracing::Instrument;

use super::cloud_events;
use super::events::Event;
use super::providers::Provider;
use super::verify::{Refused, Verified, Webhook};
use crate::body::{self, Body, Read};
use crate::problem::{self, Problem};
use crate::tasks::Tasks;

/// An endpoint for the webhooks of one [`Provider`]: it checks the signature, and then runs the [`Handler`] once for each
/// event, as a worker does for the messages of a queue.
///
/// It is a tower service that never fails; with axum, `Router::route_service` takes it. Cloning gives another handle of
/// the same.
///
/// | | answer |
/// |---|---|
/// | done, now or before | 200, with the stored result where the sender [reads](Provider::reading) it |
/// | given up, its dead letter published | 200 |
/// | another delivery of it is being worked on | 503 and `retry-after`, never 200: the other can still fail |
/// | its handler failed | 500; the next delivery reaches the handler |
/// | the store failed, the server stops | 503 and `retry-after` |
/// | signature or time don't fit | 401; nothing is claimed |
/// | too long, broken off | 413, 400; nothing is claimed |
///
/// The handler runs on a task of its own: a sender that does not wait for it cuts nothing off, and finds it done when it
/// comes again.
#[derive(Clone)]
pub struct WebhookReceiver(Arc<Endpoint>);

struct Endpoint {
    provider: Provider,
    position: Position,
    clock: Arc<dyn Clock>,
    max_body: usize,
    tasks: Tasks,
    running: Arc<Semaphore>,
    once: Arc<Once>,
}

/// An event, to the point where its sender can be told.
type Once = dyn Fn(Delivery) -> BoxFuture<'static, Disposition> + Send + Sync;

/// The id that the provider found, on its way to the settings that look for one.
struct EventId(String);

impl fmt::Debug for WebhookReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WebhookReceiver").field("provider", &self.0.provider).finish_non_exhaustive()
    }
}

impl WebhookReceiver {
    /// For the webhooks that `provider` sends to `endpoint`: a name of yours, 1 to 255 bytes, the same after a restart.
    /// Ids are compared within one endpoint only.
    pub fn builder(provider: Provider, endpoint: impl Into<String>) -> WebhookReceiverBuilder {
        let settings = Settings::default().fingerprint(FingerprintPolicy::Unchecked);
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        WebhookReceiverBuilder {
            provider,
            endpoint: endpoint.into(),
            settings,
            policy: None,
            has_letters: false,
            clock,
            max_body: 1024 * 1024,
            max_running: 1024,
        }
    }

    /// For a shutdown: see [`IdempotencyLayer::drain`](crate::IdempotencyLayer::drain).
    #[must_use = "what still runs is cut off when the process ends"]
    pub async fn drain(&self, most: Duration) -> usize {
        self.0.tasks.drain(&*self.0.clock, most).await
    }
}

fn default_policy(has_letters: bool) -> Policy {
    let backoff = Backoff { initial: Duration::ZERO, factor: 1.0, max: Duration::ZERO };
    let policy = Policy::builder().retention(WEEK).backoff(backoff);
    // Given up without a letter, an event would never reach its handler again.
    let policy = if has_letters { policy } else { policy.max_failures(1000).max_crashes(1000) };
    policy.build().unwrap_or_default()
}

const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);

/// Settings of a [`WebhookReceiver`].
#[derive(Debug)]
#[must_use]
pub struct WebhookReceiverBuilder {
    provider: Provider,
    endpoint: String,
    settings: Settings,
    /// Unless it is set.
    policy: Option<Policy>,
    has_letters: bool,
    clock: Arc<dyn Clock>,
    max_body: usize,
    max_running: usize,
}

impl WebhookReceiverBuilder {
    /// Where events go that are given up, have no id, or conflict. Without it they are answered by 503, and stay with their
    /// sender until that gives up too; an event that the handler fails at or rejects reaches it again as often as it is sent.
    pub fn dead_letters(mut self, dead_letters: impl DeadLetters) -> Self {
        self.has_letters = true;
        self.settings = self.settings.dead_letters(dead_letters);
        self
    }

    /// Times and limits of the handler. By default those of [`Policy`], with a retention of 7 days, for as long as most
    /// senders try or can be told to send again, and no back-off: the sender has its own. This takes the place of all of
    /// them. Without [`dead_letters`](Self::dead_letters) the limits of failures and crashes are as high as they can be.
    pub fn policy(mut self, policy: Policy) -> Self {
        self.policy = Some(policy);
        self
    }

    /// What must be equal in a true repeat. By default nothing: some senders render an event anew for each delivery.
    pub fn fingerprint(mut self, fingerprint: FingerprintPolicy) -> Self {
        self.settings = self.settings.fingerprint(fingerprint);
        self
    }

    /// How far the answers of the store are obeyed. Signatures are checked in every mode.
    pub fn mode(mut self, mode: impl Into<ModeSwitch>) -> Self {
        self.settings = self.settings.mode(mode);
        self
    }

    /// The longest body, in bytes, default 1 MiB.
    pub const fn max_body(mut self, bytes: usize) -> Self {
        self.max_body = bytes;
        self
    }

    /// The most webhooks that are worked on at once, default 1,024. Beyond it they are answered by 503.
    pub const fn max_running(mut self, webhooks: usize) -> Self {
        self.max_running = webhooks;
        self
    }

    /// Where time comes from.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.settings = self.settings.clock(Arc::clone(&clock));
        self.clock = clock;
        self
    }

    /// A receiver that runs `handler` and remembers in `store`.
    ///
    /// # Errors
    /// When a setting is out of its bounds or does not fit the store.
    pub fn build<S: einmal::DedupStore, H: Handler>(
        self,
        store: S,
        handler: H,
    ) -> Result<WebhookReceiver, InvalidSetting> {
        self.join(|settings| Idempotent::new(store, handler, settings))
    }

    /// A receiver that runs `handler` in the transaction of its outcome.
    ///
    /// # Errors
    /// As for [`build`](WebhookReceiverBuilder::build).
    pub fn build_in_tx<S: TransactionalStore, H: TxHandler<S>>(
        self,
        store: S,
        handler: H,
    ) -> Result<WebhookReceiver, InvalidSetting> {
        self.join(|settings| Idempotent::in_tx(store, handler, settings))
    }

    fn join<S: einmal::DedupStore, H: einmal::Run>(
        self,
        idempotent: impl FnOnce(Settings) -> Result<Idempotent<S, H>, InvalidSetting>,
    ) -> Result<WebhookReceiver, InvalidSetting> {
        InvalidSetting::unless_within("max_running", &self.max_running, 1..=Semaphore::MAX_PERMITS)?;
        let running = Arc::new(Semaphore::new(self.max_running));
        let name = &self.provider.name;
        if name.contains('/') {
            return Err(InvalidSetting::new("provider", "must have a name without `/`"));
        }
        let scope = Scope::with_prefix(&format!("webhook:{name}/"), &self.endpoint)
            .map_err(|problem| InvalidSetting::new("endpoint", format!("can't be used: {problem}")))?;
        let position = Position::in_queue(scope.as_str());
        let id = match self.provider.cloud_events {
            true => IdSource::cloud_events(),
            false => {
                IdSource::custom(|delivery| delivery.original::<EventId>().map(|EventId(id)| id.clone()))
            }
        };
        let policy = self.policy.unwrap_or_else(|| default_policy(self.has_letters));
        let settings = if self.has_letters { self.settings } else { self.settings.retry_rejected() };
        let idempotent = idempotent(settings.policy(policy).scope(scope).identify(Identify::new([id])))?;
        let once: Arc<Once> = Arc::new(move |delivery| {
            let idempotent = idempotent.clone();
            Box::pin(async move { idempotent.process(&delivery, &CancellationToken::new()).await })
        });
        let (provider, clock, max_body, tasks) = (self.provider, self.clock, self.max_body, Tasks::default());
        Ok(WebhookReceiver(Arc::new(Endpoint { provider, position, clock, max_body, tasks, running, once })))
    }
}

impl<B> Service<Request<B>> for WebhookReceiver
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
{
    type Response = Response<Body<B>>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body<B>>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let endpoint = Arc::clone(&self.0);
        Box::pin(async move {
            Ok(receive(endpoint, request).await.unwrap_or_else(|problem| problem.response(None)))
        })
    }
}

/// The path of one webhook, in reading order.
async fn receive<B>(endpoint: Arc<Endpoint>, request: Request<B>) -> Result<Response<Body<B>>, Problem>
where
    B: http_body::Body<Data = Bytes> + Send,
{
    let provider = &endpoint.provider;
    let (parts, body) = request.into_parts();
    if parts.method != Method::POST {
        let asks = provider.cloud_events && parts.method == Method::OPTIONS;
        return Ok(asks.then(|| cloud_events::handshake(&parts.headers)).flatten().unwrap_or_else(|| {
            let detail = "webhooks are taken by POST";
            let problem =
                Problem::new(StatusCode::METHOD_NOT_ALLOWED, "not-post", "Another method is needed", detail);
            let mut response = problem.response(None);
            response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("POST"));
            response
        }));
    }
    // 1. Its bytes, as they were signed.
    let body = match body::read(body, endpoint.max_body, pending()).await {
        Read::Whole { bytes, .. } => bytes,
        Read::TooLong(_) => return Err(problem::body_too_long(endpoint.max_body)),
        Read::Broken => return Err(problem::body_broken()),
    };
    // 2. Does it come from who it says?
    let webhook =
        Webhook { uri: &parts.uri, headers: &parts.headers, body: &body, at: endpoint.clock.wall() };
    let events = match provider.verify(&webhook) {
        Ok(Verified::Event(id)) => vec![Event::new(id, body)],
        Ok(Verified::Events(events)) => events,
        Ok(Verified::Challenge(text)) => return Ok(done(Some(Bytes::from(text)), Some("text/plain"))),
        Err(refused) => return Err(refuse(&endpoint, refused)),
    };
    // 3. Claim each event, run the handler and store the outcome.
    let headers = parts.headers.iter().filter(|(name, _)| !SECRET.contains(name));
    let headers: Vec<Header> = headers
        .map(|(name, value)| (name.as_str().into(), Some(Bytes::copy_from_slice(value.as_bytes()))))
        .collect();
    let position = endpoint.position.clone();
    let Some(entered) = endpoint.tasks.enter() else {
        return Err(problem::unavailable("draining", "this server is being stopped"));
    };
    let Ok(room) = Arc::clone(&endpoint.running).try_acquire_owned() else {
        return Err(problem::unavailable("busy", "as many events are being worked on as this server takes"));
    };
    let once = Arc::clone(&endpoint.once);
    let work = async move {
        let (mut result, mut not_done) = (None, None);
        for event in events {
            match told(once(delivery(event, &position, &headers)).await) {
                Ok(bytes) => result = bytes,
                Err(problem) => not_done = not_done.or(Some(problem)),
            }
        }
        drop((room, entered));
        not_done.map_or(Ok(result), Err)
    };
    // 4. Tell its sender.
    match tokio::spawn(work.instrument(tracing::Span::current())).await {
        Ok(told) => Ok(done(told?.filter(|_| provider.reads.is_some()), provider.reads)),
        Err(_) => Err(problem::unavailable("draining", "this server is being stopped")),
    }
}

fn delivery(event: Event, position: &Position, headers: &[Header]) -> Delivery {
    let mut headers = headers.to_vec();
    if let Some(own) = event.content_type {
        headers.retain(|(name, _)| **name != *header::CONTENT_TYPE.as_str());
        headers.push((header::CONTENT_TYPE.as_str().into(), Some(Bytes::from_static(own.as_bytes()))));
    }
    let delivery = Delivery::new(position.clone(), Some(event.payload)).with_headers(headers);
    match event.id {
        Some(id) => delivery.with_original(EventId(id)),
        None => delivery,
    }
}

/// Who is let in by these must not go on into dead letters.
const SECRET: [header::HeaderName; 3] = [header::AUTHORIZATION, header::COOKIE, header::PROXY_AUTHORIZATION];

fn refuse(endpoint: &Endpoint, refused: Refused) -> Problem {
    tracing::warn!(endpoint = %endpoint.position, problem = %refused, "a webhook is refused");
    if refused == Refused::Events {
        let title = "The events can't be read";
        return Problem::new(StatusCode::BAD_REQUEST, "batch-invalid", title, refused.to_string());
    }
    let title = "The webhook is not accepted";
    Problem::new(StatusCode::UNAUTHORIZED, "signature-invalid", title, refused.to_string())
}

/// What its sender is told of an event: the result when it need not come again.
fn told(disposition: Disposition) -> Result<Option<Bytes>, Problem> {
    match disposition {
        Disposition::Settle(Settled::Ran { result } | Settled::Passed { result }) => Ok(result),
        Disposition::Settle(Settled::Duplicate(outcome)) => Ok(outcome.result.bytes().cloned()),
        Disposition::Settle(_) => Ok(None),
        Disposition::Later { why: Later::Failed | Later::FailedUncharged, retry_after } => {
            Err(problem::failed("handler-failed", "the event was not handled; send it again")
                .after(retry_after))
        }
        Disposition::Later { retry_after, .. } => {
            let wait = retry_after.clamp(Duration::from_secs(1), Duration::from_secs(30));
            Err(problem::unavailable("in-progress", "another delivery of the event is being worked on")
                .after(wait))
        }
        Disposition::Unsettled(unsettled) => {
            match &unsettled {
                Unsettled::Store(problem) => tracing::error!(%problem, "an event could not be claimed"),
                problem => tracing::error!(%problem, "an event stays with its sender"),
            }
            Err(problem::unavailable("unsettled", "the event can't be taken now"))
        }
    }
}

fn done<B>(result: Option<Bytes>, content_type: Option<&'static str>) -> Response<Body<B>> {
    let content_type = content_type.filter(|_| result.is_some());
    let mut response = Response::new(Body::whole(result.unwrap_or_default()));
    if let Some(content_type) = content_type {
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    }
    response
}

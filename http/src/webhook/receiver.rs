//! `WebhookReceiver`, the tower service that verifies incoming webhooks and handles each event once.
//!
//! A duplicate of an event in progress gets 503, never 200. The first delivery can still fail, and a sender that got
//! 200 would not redeliver.
//!
//! Invariant: A webhook is claimed only after its signature is verified.
//! Tested by `forged_webhook_claims_nothing_and_the_real_one_is_handled`.

mod accept;
mod builder;
mod hook;
mod loss;
mod ordering;
mod origin;
mod received;
mod redrive;
mod refusals;
mod rejection;
mod signatures;
mod tenants;

use std::convert::Infallible;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use einmal::__private::{UnusableMessages, log_repeated};
use einmal::worker::HealthCell;
use einmal::{
    Clock, DeadLetter, DeadLetterReason, DeadLetters, Delivery, Disposition, Header, IdSource, Identify,
    Later, Mode, ModeSwitch, Origin, Position, Settled, Unsettled,
};
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use tokio::sync::Semaphore;
use tower_service::Service;
use tracing::Instrument;

use self::accept::Admission;
pub use self::builder::WebhookReceiverBuilder;
use self::received::Received;
pub use self::tenants::TENANT_HEADER;
use self::tenants::{Sender, Tenants};
use super::cloud_events;
use super::events::Event;
use super::providers::Provider;
use super::response::Answer;
use super::verify::{Refused, Verified, Webhook};
use crate::body::{self, Body, ReadResult, Timeout};
use crate::names;
use crate::problem::{self, Problem};
use crate::tasks::Tasks;

/// An endpoint for the webhooks of one [`Provider`]. It verifies the signature and then runs the
/// [handler](einmal::Handler) once per event, just as a worker does for queue messages.
///
/// It is an infallible tower service. With axum, pass it to `post_service`, or to `any_service` if its provider has a
/// [handshake](Provider::handshake) with another method. Clones share the same state.
///
/// Einmal warns if one endpoint name receives webhooks on two paths, but cannot tell two senders on one path apart. The
/// path is logged and stored for this check. Only segments of 16 bytes or more are hashed, so keep shorter secrets out
/// of it.
///
/// Both modes use the same event IDs, so you can switch to `accept` mode at any time. Before you switch back, let its
/// queue drain.
///
/// ```no_run
/// use axum::{Router, routing::post_service};
/// use einmal::{Context, Failure};
/// use einmal_http::webhook::{Provider, WebhookReceiver};
///
/// async fn on_event(context: Context) -> Result<(), Failure> {
///     let event: serde_json::Value = context.json()?;
///     println!("handling {}", event["type"]);
///     Ok(())
/// }
///
/// # let store = einmal::MemoryStore::default();
/// let stripe = Provider::stripe([std::env::var("STRIPE_WEBHOOK_SECRET")?])?;
/// let receiver = WebhookReceiver::builder(stripe, "payments").build(store, on_event)?;
/// let app: Router = Router::new().route("/hooks/stripe", post_service(receiver));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// | situation | response |
/// |---|---|
/// | the event is done, now or earlier | 200 or the provider's [acknowledgement](Provider::received); the stored result if the sender [reads](Provider::reading) it |
/// | the event failed permanently, is invalid or conflicts, and its dead letter is published | the acknowledgement |
/// | the event is invalid, conflicts with a completed one or has used up its attempts, and there is no dead-letter queue | 400 or 422, with the cause |
/// | another delivery of the event is in progress | 503 with `retry-after`; never 200, because that delivery can still fail |
/// | the handler failed | 500; the next delivery runs the handler again |
/// | the handler rejected the event, and [`on_reject`](WebhookReceiverBuilder::on_reject) is set | the response of that function |
/// | the store failed, or the server is shutting down | 503 with `retry-after` |
/// | the signature or timestamp is invalid | 401; nothing is claimed |
/// | a key cannot be fetched | 503 with `retry-after`; nothing is claimed |
/// | a handshake | the response that it expects; nothing is claimed |
/// | the body is too large or truncated | 413 or 400; nothing is claimed |
/// | the body makes no progress for a minute, in `Enforce` mode | 408; nothing is claimed |
///
/// The table describes `wait` mode. In [`accept`](WebhookReceiverBuilder::build_accepting) mode, an event is
/// acknowledged as soon as it is stored, and a full queue gives 503.
///
/// The handler runs on its own task. It is not cancelled if the sender disconnects, so a redelivery finds the event
/// done.
#[derive(Clone)]
pub struct WebhookReceiver(Arc<ReceiverState>);

/// The state shared by all clones of a receiver.
struct ReceiverState {
    provider: Arc<Provider>,
    tenants: Option<Arc<Tenants>>,
    position: Position,
    clock: Arc<dyn Clock>,
    max_body: usize,
    tasks: Tasks,
    running: Arc<Semaphore>,
    receiver_mode: ReceiverMode,
    unusable: Arc<UnusableMessages>,
    dead_letters: Option<Arc<dyn DeadLetters>>,
    mode: ModeSwitch,
    warned_at: Mutex<refusals::RecentWarnings>,
    failed_signatures: Mutex<Option<signatures::Streak>>,
}

impl ReceiverState {
    const fn accepts(&self) -> bool {
        matches!(self.receiver_mode, ReceiverMode::Accept(_))
    }
}

/// Whether the handler runs while the sender waits, or later in a worker.
enum ReceiverMode {
    Wait(Box<ProcessEvent>),
    Accept(Box<Admission>),
}

/// Claims an event, runs the handler and stores the outcome. The error is the user's response to a rejection.
type ProcessEvent = dyn Fn(Delivery) -> BoxFuture<'static, Result<Disposition, Answer>> + Send + Sync;

/// Carries the ID that the provider extracted to the `IdSource` that identifies the delivery.
struct EventId(String);

/// Returns where the events of `provider` have their ID.
fn id_sources(provider: &Provider) -> Identify {
    if let Some(fields) = &provider.id_fields {
        let choices = "check the fields in the provider's `id_from_fields`";
        let identify = Identify::new([IdSource::json_fields(fields)]).or(provider.missing_id);
        return einmal::__private::with_id_choices(identify, choices);
    }
    let source = match provider.cloud_events {
        true => IdSource::cloud_events(),
        false => IdSource::custom(|delivery| delivery.original::<EventId>().map(|EventId(id)| id.clone())),
    };
    let choices = if provider.cloud_events {
        "if these events have no ID, add `.or_at_least_once()` to the provider, which runs every delivery"
    } else {
        "if these events have no ID, add `.or_body_as_id()` to the provider, which drops equal bodies, or \
        `.or_at_least_once()`, which runs every delivery"
    };
    einmal::__private::with_id_choices(Identify::new([source]).or(provider.missing_id), choices)
}

impl fmt::Debug for WebhookReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WebhookReceiver").field("provider", &self.0.provider).finish_non_exhaustive()
    }
}

impl WebhookReceiver {
    /// Returns the receiver's health, which is degraded while nearly all verified events are unusable, for example
    /// because they have no ID, and after all signatures have failed for a minute. In `wait` mode, it is also degraded
    /// while the handler keeps failing. In `accept` mode, the worker's health has all these kinds of issue.
    #[must_use]
    pub fn health(&self) -> &HealthCell {
        self.0.unusable.health()
    }

    /// For `einmal-app`: returns whether this stores the events of a sender that never retries. A tenant may be one.
    #[doc(hidden)]
    #[must_use]
    pub fn __private_loses_refused_events(&self) -> bool {
        self.0.accepts() && (!self.0.provider.comes_back || self.0.tenants.is_some())
    }

    /// Shuts the receiver down gracefully, like [`IdempotencyLayer::drain`](crate::IdempotencyLayer::drain).
    #[must_use = "handlers that are still running are interrupted when the process exits"]
    pub async fn drain(&self, timeout: Duration) -> usize {
        self.0.tasks.drain(&*self.0.clock, timeout).await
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

/// Handles one webhook request from start to finish.
async fn receive<B>(endpoint: Arc<ReceiverState>, request: Request<B>) -> Result<Response<Body<B>>, Problem>
where
    B: http_body::Body<Data = Bytes> + Send,
{
    let (parts, body) = request.into_parts();
    if parts.method != Method::POST {
        return handle_other_method(&endpoint, &parts).await;
    }
    // 1. Buffer the body exactly as it was signed.
    let timeout = Timeout::for_request(endpoint.mode.get());
    let body = match body::read(body, endpoint.max_body, &*endpoint.clock, timeout).await {
        ReadResult::Whole { bytes, .. } => bytes,
        ReadResult::TooLong(_) => {
            refusals::report(&endpoint, None, "too_large", "the body is larger than `max_body`");
            return Err(problem::body_too_long(endpoint.max_body));
        }
        ReadResult::TimedOut(_) => {
            refusals::report(&endpoint, None, "stalled", "the body has made no progress for a minute");
            return Err(problem::body_stalled());
        }
        ReadResult::Broken => return Err(problem::body_broken()),
    };
    // 2. Verify the sender.
    let webhook =
        Webhook { uri: &parts.uri, headers: &parts.headers, body: &body, at: endpoint.clock.wall() };
    let sender = loss::find_sender(&endpoint, &webhook).await?;
    let provider = &*sender.provider;
    let tenant = sender.tenant.as_deref();
    // In `accept` mode, a webhook whose sender does not retry is lost if it is refused. Such a webhook is accepted
    // even during a drain.
    let is_only_delivery = !provider.comes_back && endpoint.accepts();
    let watch = is_only_delivery.then(|| loss::DisconnectWatch::new(&endpoint));
    let verified = provider.verify(&webhook, &*endpoint.clock).await;
    watch.into_iter().for_each(loss::DisconnectWatch::end);
    signatures::record(&endpoint, &verified);
    if matches!(verified, Ok(Verified::Event(_) | Verified::Events(_))) {
        metrics::counter!(names::WEBHOOKS_VERIFIED, "scope" => Arc::clone(endpoint.position.source()))
            .increment(1);
    }
    let events = match verified {
        Ok(Verified::Event(id)) => vec![Event::new(id, body)],
        Ok(Verified::Events(events)) => events,
        Ok(Verified::Challenge(text)) => return Ok(Answer::text(text).response()),
        Ok(Verified::Handshake(reply)) => return Ok(reply.response()),
        Err(Refused::Events) => {
            endpoint.unusable.record(&Refused::Events.to_string());
            let whole = delivery(Event::new(None, body), &endpoint.position, &sender.headers(&parts.headers));
            let published = dead_letter_whole_body(&endpoint, tenant, whole).await;
            let received = Received { sender: sender.clone(), events: Vec::new(), headers: Vec::new() };
            return loss::count(&endpoint, &received, published).map(|()| provider.received.response());
        }
        Err(Refused::Unavailable) if is_only_delivery => {
            let problem = refuse(&endpoint, tenant, Refused::Unavailable);
            loss::report_unverified(&endpoint);
            return Err(problem);
        }
        Err(refused) => {
            refusals::report_encoding(&endpoint, &parts.headers, refused);
            return Err(refuse(&endpoint, tenant, refused));
        }
    };
    // 3. Store or handle the events, and respond to the sender.
    let headers = sender.headers(&parts.headers);
    let origin = if tenant.is_some() { origin::of_tenants() } else { origin::from_request(&parts) };
    let received = Arc::new(Received { sender: sender.clone(), events, headers });
    let processed = process_events(Arc::clone(&endpoint), received, origin, is_only_delivery).await;
    Ok(processed?.response())
}

/// Stores or handles the events on a separate task, which a disconnect does not cancel.
async fn process_events(
    endpoint: Arc<ReceiverState>,
    received: Arc<Received>,
    origin: Origin,
    is_only_delivery: bool,
) -> Result<Answer, Problem> {
    let task_token = if is_only_delivery {
        endpoint.tasks.enter_even_if_draining()
    } else {
        loss::count(&endpoint, &received, endpoint.tasks.enter().ok_or_else(problem::draining))?
    };
    let Ok(permit) = Arc::clone(&endpoint.running).try_acquire_owned() else {
        let detail = "the server has reached its limit of concurrent webhooks; retry later";
        return loss::count(&endpoint, &received, Err(problem::unavailable("busy", detail)));
    };
    let state = Arc::clone(&endpoint);
    let webhook = Arc::clone(&received);
    let work = async move {
        let _guards = (permit, task_token);
        let sender = &received.sender;
        let events = received.events.clone();
        let events =
            events.into_iter().map(|event| received.delivery(&endpoint, event).with_origin(origin.clone()));
        let result = match &endpoint.receiver_mode {
            ReceiverMode::Wait(process) => handle(process, &sender.provider, events).await,
            ReceiverMode::Accept(admission) => {
                admission.accept(&endpoint, sender, events).await.map(|()| sender.provider.received.clone())
            }
        };
        // The loss is counted here, because the sender may have disconnected by now.
        loss::count(&endpoint, &received, result)
    };
    let ended = tokio::spawn(work.instrument(tracing::Span::current())).await;
    loss::count(&state, &webhook, ended.map_err(|_| problem::draining()))?
}

/// Claims each event, runs the handler and stores the outcome. A successful response has the last event's result.
async fn handle(
    process: &ProcessEvent,
    provider: &Provider,
    events: impl Iterator<Item = Delivery>,
) -> Result<Answer, Problem> {
    let mut result = None;
    let mut first_problem = None;
    let mut first_rejection = None;
    for event in events {
        match process(event).await.map(result_for_sender) {
            Ok(Ok(bytes)) => result = bytes,
            // A retryable problem takes precedence over a permanent one, so that the sender redelivers.
            Ok(Err(problem)) if first_problem.as_ref().is_none_or(Problem::is_permanent) => {
                first_problem = Some(problem)
            }
            Ok(Err(_)) => {}
            Err(response) => first_rejection = first_rejection.or(Some(response)),
        }
    }
    first_problem
        .map_or_else(|| Ok(first_rejection.unwrap_or_else(|| success_response(provider, result))), Err)
}

/// Responds to a request that is not a POST: either a handshake, or 405.
async fn handle_other_method<B>(
    endpoint: &ReceiverState,
    parts: &Parts,
) -> Result<Response<Body<B>>, Problem> {
    let body = &Bytes::new();
    let at = endpoint.clock.wall();
    let webhook = Webhook { uri: &parts.uri, headers: &parts.headers, body, at };
    let Sender { provider, tenant } = Sender::find(endpoint, &webhook).await?;
    if let Some((_, handshake)) = provider.handshakes.iter().find(|(method, _)| *method == parts.method) {
        return handshake(&webhook).map(|reply| reply.response()).map_err(|refused| {
            refusals::report(endpoint, tenant.as_deref(), "handshake", refused);
            refusal_problem(refused)
        });
    }
    let is_handshake = provider.cloud_events && parts.method == Method::OPTIONS;
    let grant = cloud_events::handshake(&parts.headers, StatusCode::NO_CONTENT).filter(|_| is_handshake);
    Ok(grant.map(|reply| reply.response()).unwrap_or_else(|| {
        let detail = "webhooks must use POST";
        let problem = Problem::new(StatusCode::METHOD_NOT_ALLOWED, "not-post", "Method not allowed", detail);
        let mut response = problem.response(None);
        response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("POST"));
        response
    }))
}

/// Converts an event to the `Delivery` that the core crate processes.
fn delivery(event: Event, position: &Position, headers: &[Header]) -> Delivery {
    let mut headers = headers.to_vec();
    if let Some(own) = event.content_type {
        headers.retain(|(name, _)| **name != *header::CONTENT_TYPE.as_str());
        headers.push((header::CONTENT_TYPE.as_str().into(), Some(Bytes::from_static(own.as_bytes()))));
    }
    let delivery =
        with_json_from_form(Delivery::new(position.clone(), Some(event.payload)).with_headers(headers));
    match event.id {
        Some(id) => delivery.with_original(EventId(id)),
        None => delivery,
    }
}

/// Extracts the JSON from a form with a single `payload` field, which GitHub and Slack can send.
fn json_from_form(delivery: &Delivery) -> Option<Bytes> {
    let form = delivery.payload().filter(|body| body.starts_with(b"payload="))?;
    form_urlencoded::parse(form).next().map(|(_, json)| json.into_owned().into())
}

fn with_json_from_form(delivery: Delivery) -> Delivery {
    match json_from_form(&delivery) {
        Some(json) => delivery.with_json(json),
        None => delivery,
    }
}

fn forwarded_headers(provider: &Provider, headers: &HeaderMap) -> Vec<Header> {
    let forwarded_headers = headers.iter().filter(|(name, value)| provider.may_forward(name, value));
    forwarded_headers
        .map(|(name, value)| (name.as_str().into(), Some(Bytes::copy_from_slice(value.as_bytes()))))
        .collect()
}

/// Dead-letters a whole webhook whose body cannot be split into events.
async fn dead_letter_whole_body(
    endpoint: &ReceiverState,
    tenant: Option<&str>,
    whole: Delivery,
) -> Result<(), Problem> {
    let dead_letters = endpoint.dead_letters.as_ref().filter(|_| endpoint.mode.get() == Mode::Enforce);
    let dead_letters = dead_letters.ok_or_else(|| refuse(endpoint, tenant, Refused::Events))?;
    let body = whole.payload().map(AsRef::as_ref).unwrap_or_default();
    // Lone surrogates have been ruled out as the cause.
    let repaired = einmal::__private::json::repaired(body);
    let reason = DeadLetterReason::BadId(
        match einmal::__private::json::unparsable(Some(repaired.as_deref().unwrap_or(body))) {
            Some(problem) => format!("{}, but the body can't be read: {problem}", Refused::Events),
            None => Refused::Events.to_string(),
        },
    );
    publish(endpoint, &**dead_letters, DeadLetter::from_message(whole, reason, endpoint.clock.wall())).await
}

async fn publish(
    endpoint: &ReceiverState,
    dead_letters: &dyn DeadLetters,
    dead_letter: DeadLetter,
) -> Result<(), Problem> {
    let scope = Arc::clone(endpoint.position.source());
    let reason = dead_letter.reason.clone();
    dead_letters
        .publish(dead_letter)
        .await
        .map_err(|error| unsettled_problem(&Unsettled::DeadLetter(error)))?;
    tracing::error!(endpoint = %endpoint.position, reason = reason.code(), problem = reason.detail(), "dead letter published");
    metrics::counter!(einmal::names::DEAD_LETTERED, "scope" => scope, "reason" => reason.code()).increment(1);
    Ok(())
}

fn refuse(endpoint: &ReceiverState, tenant: Option<&str>, refused: Refused) -> Problem {
    refusals::report(endpoint, tenant, refusals::reason(refused), refused);
    refusal_problem(refused)
}

fn refusal_problem(refused: Refused) -> Problem {
    if refused == Refused::Unavailable {
        return problem::unavailable("not-checked", "the webhook cannot be verified now; send it again")
            .with_retry_after(Duration::from_secs(5));
    }
    if refused == Refused::Events {
        let title = "The events cannot be read";
        return Problem::new(StatusCode::BAD_REQUEST, "batch-invalid", title, refused.to_string());
    }
    let title = "The webhook failed verification";
    Problem::new(StatusCode::UNAUTHORIZED, "signature-invalid", title, refused.to_string())
}

/// Converts a disposition to the handler's result if the event is settled, or else to the problem for the sender.
fn result_for_sender(disposition: Disposition) -> Result<Option<Bytes>, Problem> {
    match disposition {
        Disposition::Settle(Settled::Ran { result } | Settled::Passed { result }) => Ok(result),
        Disposition::Settle(Settled::Duplicate(outcome)) => Ok(outcome.result.bytes().cloned()),
        Disposition::Settle(_) => Ok(None),
        Disposition::Later { why: Later::Failed | Later::FailedUncharged, retry_after } => {
            Err(problem::internal_error("handler-failed", "the event was not handled; send it again")
                .with_retry_after(retry_after))
        }
        Disposition::Later { retry_after, .. } => Err(in_progress(retry_after)),
        Disposition::Unsettled(unsettled) => Err(unsettled_problem(&unsettled)),
    }
}

fn in_progress(retry_after: Duration) -> Problem {
    let wait = retry_after.clamp(Duration::from_secs(1), Duration::from_secs(30));
    problem::unavailable("in-progress", "another delivery of the event is in progress").with_retry_after(wait)
}

/// Returns the problem for an event that could not be settled.
fn unsettled_problem(unsettled: &Unsettled) -> Problem {
    let unpublished_reason = match unsettled {
        Unsettled::DeadLetter(error) => error.without_destination(),
        _ => None,
    };
    let (status, code, detail) = match unpublished_reason {
        Some(DeadLetterReason::BadId(reason)) => {
            (StatusCode::BAD_REQUEST, "event-invalid", rejection::describe_bad_id(reason))
        }
        Some(DeadLetterReason::Conflict) => (
            StatusCode::UNPROCESSABLE_ENTITY,
            "event-conflict",
            "this event ID was already used with different content".to_owned(),
        ),
        Some(DeadLetterReason::Failed(_)) => (
            StatusCode::UNPROCESSABLE_ENTITY,
            "given-up",
            "the event has reached its limit of failed attempts".to_owned(),
        ),
        _ => {
            log_repeated!(error, unsettled;
                problem = %unsettled, "cannot settle a webhook event; the sender must redeliver it");
            return problem::unavailable("unsettled", "the event cannot be processed now; send it again");
        }
    };
    Problem::new(status, code, "The event cannot be processed", detail)
}

fn success_response(provider: &Provider, result: Option<Bytes>) -> Answer {
    match provider.result_content_type.zip(result) {
        Some((content_type, result)) => Answer::with_body(content_type, result),
        None => provider.received.clone(),
    }
}

//! The endpoint of webhooks.
//!
//! An event in progress is a 503, never a 200: if the first delivery then fails, a sender that was told "done" does not
//! come again.

mod accept;
mod builder;
mod origin;

use std::convert::Infallible;
use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use einmal::{
    Clock, DeadLetter, DeadLetterReason, DeadLetters, Delivery, Disposition, Header, Later, Mode, ModeSwitch,
    Origin, Position, Settled, Unsettled,
};
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use tokio::sync::Semaphore;
use tower_service::Service;
use tracing::Instrument;

use self::accept::Admission;
pub use self::builder::WebhookReceiverBuilder;
use super::response::Answer;
use super::cloud_events;
use super::events::Event;
use super::providers::Provider;
use super::verify::{Refused, Verified, Webhook};
use crate::body::{self, Body, ReadResult};
use crate::problem::{self, Problem};
use crate::tasks::Tasks;

/// An endpoint for the webhooks of one [`Provider`]: it checks the signature, and then runs the [handler](einmal::Handler) once for each
/// event, as a worker does for the messages of a queue.
///
/// It is a tower service that never fails; with axum, `Router::route_service` takes it. Cloning gives another handle of
/// the same.
///
/// | | answer |
/// |---|---|
/// | done, now or before | 200, or what else counts as [received](Provider::received); with the stored result where the sender [reads](Provider::reading) it |
/// | given up or never to be taken, its dead letter published | received |
/// | the same without dead letters | 400 or 422, with the cause |
/// | another delivery of it is being worked on | 503 and `retry-after`, never 200: the other can still fail |
/// | its handler failed | 500; the next delivery reaches the handler |
/// | the store failed, the server stops | 503 and `retry-after` |
/// | signature or time don't fit | 401; nothing is claimed |
/// | a key can't be fetched | 503 and `retry-after`; nothing is claimed |
/// | a handshake | what it asks for; nothing is claimed |
/// | too long, broken off | 413, 400; nothing is claimed |
///
/// That is the mode `wait`. In the mode [`accept`](WebhookReceiverBuilder::build_accepting) an event counts as received once it
/// is stored, and a full queue is a 503.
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
    receiver_mode: ReceiverMode,
    dead_letters: Option<Arc<dyn DeadLetters>>,
    mode: ModeSwitch,
}

enum ReceiverMode {
    Wait(Box<ProcessEvent>),
    Accept(Admission),
}

/// An event, to the point where its sender can be told.
type ProcessEvent = dyn Fn(Delivery) -> BoxFuture<'static, Disposition> + Send + Sync;

/// The id that the provider found, on its way to the settings that look for one.
struct EventId(String);

impl fmt::Debug for WebhookReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WebhookReceiver").field("provider", &self.0.provider).finish_non_exhaustive()
    }
}

impl WebhookReceiver {
    /// For a shutdown: see [`IdempotencyLayer::drain`](crate::IdempotencyLayer::drain).
    #[must_use = "what still runs is cut off when the process ends"]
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

/// The path of one webhook, in reading order.
async fn receive<B>(endpoint: Arc<Endpoint>, request: Request<B>) -> Result<Response<Body<B>>, Problem>
where
    B: http_body::Body<Data = Bytes> + Send,
{
    let provider = &endpoint.provider;
    let (parts, body) = request.into_parts();
    if parts.method != Method::POST {
        return handle_other_method(&endpoint, &parts);
    }
    // 1. Its bytes, as they were signed.
    let body = match body::read(body, endpoint.max_body, pending()).await {
        ReadResult::Whole { bytes, .. } => bytes,
        ReadResult::TooLong(_) => return Err(problem::body_too_long(endpoint.max_body)),
        ReadResult::Broken => return Err(problem::body_broken()),
    };
    // 2. Does it come from who it says?
    let webhook =
        Webhook { uri: &parts.uri, headers: &parts.headers, body: &body, at: endpoint.clock.wall() };
    let events = match provider.verify(&webhook, &*endpoint.clock).await {
        Ok(Verified::Event(id)) => vec![Event::new(id, body)],
        Ok(Verified::Events(events)) => events,
        Ok(Verified::Challenge(text)) => return Ok(Answer::text(text).response()),
        Ok(Verified::Handshake(answer)) => return Ok(answer.response()),
        Err(Refused::Events) => {
            let whole = delivery(Event::new(None, body), &endpoint.position, &forwarded_headers(provider, &parts.headers));
            return dead_letter_whole_body(&endpoint, whole).await.map(|()| provider.received.response());
        }
        Err(refused) => return Err(refuse(&endpoint, refused)),
    };
    // 3. Have its events stored or handled, and 4. tell its sender.
    let is_last_chance = !provider.comes_back && matches!(endpoint.receiver_mode, ReceiverMode::Accept(_));
    let (headers, origin) = (forwarded_headers(provider, &parts.headers), origin::from_path(parts.uri.path()));
    let taken = process_events(Arc::clone(&endpoint), events, headers, origin, is_last_chance).await;
    if let (Err(problem), true) = (&taken, is_last_chance) {
        accept::lost(&endpoint, problem);
    }
    Ok(success_response(provider, taken?))
}

/// On a task of its own, which a sender that leaves does not end.
async fn process_events(
    endpoint: Arc<Endpoint>,
    events: Vec<Event>,
    headers: Vec<Header>,
    origin: Origin,
    is_last_chance: bool,
) -> Result<Option<Bytes>, Problem> {
    let entered = if is_last_chance {
        endpoint.tasks.enter_even_if_draining()
    } else {
        endpoint.tasks.enter().ok_or_else(problem::draining)?
    };
    let Ok(permit) = Arc::clone(&endpoint.running).try_acquire_owned() else {
        return Err(problem::unavailable("busy", "as many events are being worked on as this server takes"));
    };
    let work = async move {
        let _until_the_end = (permit, entered);
        let events = events
            .into_iter()
            .map(|event| delivery(event, &endpoint.position, &headers).with_origin(origin.clone()));
        match &endpoint.receiver_mode {
            ReceiverMode::Wait(process) => handle(process, events).await,
            ReceiverMode::Accept(admission) => admission.accept(&endpoint, events).await.map(|()| None),
        }
    };
    tokio::spawn(work.instrument(tracing::Span::current())).await.map_err(|_| problem::draining())?
}

/// Claims each event, runs the handler and stores the outcome. The result is that of the last.
async fn handle(process: &ProcessEvent, events: impl Iterator<Item = Delivery>) -> Result<Option<Bytes>, Problem> {
    let (mut result, mut first_problem) = (None, None);
    for event in events {
        match result_for_sender(process(event).await) {
            Ok(bytes) => result = bytes,
            // What can be done later must come again, whatever else can not.
            Err(problem) if first_problem.as_ref().is_none_or(Problem::is_final) => first_problem = Some(problem),
            Err(_) => {}
        }
    }
    first_problem.map_or(Ok(result), Err)
}

/// A handshake, or a mistake.
fn handle_other_method<B>(endpoint: &Endpoint, parts: &Parts) -> Result<Response<Body<B>>, Problem> {
    let provider = &endpoint.provider;
    if let Some((_, answer)) = provider.handshakes.iter().find(|(method, _)| *method == parts.method) {
        let (body, at) = (&Bytes::new(), endpoint.clock.wall());
        let answer = answer(&Webhook { uri: &parts.uri, headers: &parts.headers, body, at });
        return answer.map(|answer| answer.response()).map_err(|refused| refuse(endpoint, refused));
    }
    let is_handshake = provider.cloud_events && parts.method == Method::OPTIONS;
    let agreed = cloud_events::handshake(&parts.headers, StatusCode::NO_CONTENT).filter(|_| is_handshake);
    Ok(agreed.map(|answer| answer.response()).unwrap_or_else(|| {
        let detail = "webhooks are taken by POST";
        let problem =
            Problem::new(StatusCode::METHOD_NOT_ALLOWED, "not-post", "Another method is needed", detail);
        let mut response = problem.response(None);
        response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("POST"));
        response
    }))
}

fn delivery(event: Event, position: &Position, headers: &[Header]) -> Delivery {
    let mut headers = headers.to_vec();
    if let Some(own) = event.content_type {
        headers.retain(|(name, _)| **name != *header::CONTENT_TYPE.as_str());
        headers.push((header::CONTENT_TYPE.as_str().into(), Some(Bytes::from_static(own.as_bytes()))));
    }
    let delivery =
        with_json_of_form(Delivery::new(position.clone(), Some(event.payload)).with_headers(headers));
    match event.id {
        Some(id) => delivery.with_original(EventId(id)),
        None => delivery,
    }
}

/// GitHub and Slack can send their JSON as the one field of a form.
fn with_json_of_form(delivery: Delivery) -> Delivery {
    let form = delivery.payload().filter(|body| body.starts_with(b"payload="));
    match form.and_then(|form| form_urlencoded::parse(form).next()).map(|(_, json)| json.into_owned()) {
        Some(json) => delivery.with_json(json.into()),
        None => delivery,
    }
}

fn forwarded_headers(provider: &Provider, headers: &HeaderMap) -> Vec<Header> {
    let forwarded_headers = headers.iter().filter(|(name, value)| provider.may_forward(name, value));
    forwarded_headers.map(|(name, value)| (name.as_str().into(), Some(Bytes::copy_from_slice(value.as_bytes())))).collect()
}

/// Makes one dead letter of a webhook whose events can't be told apart.
async fn dead_letter_whole_body(endpoint: &Endpoint, whole: Delivery) -> Result<(), Problem> {
    let dead_letters = endpoint.dead_letters.as_ref().filter(|_| endpoint.mode.get() == Mode::Enforce);
    let dead_letters = dead_letters.ok_or_else(|| refuse(endpoint, Refused::Events))?;
    let reason = DeadLetterReason::BadId(Refused::Events.to_string());
    publish(endpoint, &**dead_letters, DeadLetter::of_message(whole, reason, endpoint.clock.wall())).await
}

async fn publish(endpoint: &Endpoint, dead_letters: &dyn DeadLetters, dead_letter: DeadLetter) -> Result<(), Problem> {
    let (scope, reason) = (Arc::clone(endpoint.position.source()), dead_letter.reason.clone());
    dead_letters.publish(dead_letter).await.map_err(|error| unsettled_problem(&Unsettled::DeadLetter(error)))?;
    tracing::warn!(endpoint = %endpoint.position, reason = reason.code(), problem = reason.detail(), "dead letter published");
    metrics::counter!(einmal::names::DEAD_LETTERED, "scope" => scope, "reason" => reason.code()).increment(1);
    Ok(())
}

fn refuse(endpoint: &Endpoint, refused: Refused) -> Problem {
    tracing::warn!(endpoint = %endpoint.position, problem = %refused, "a webhook is refused");
    if refused == Refused::Unavailable {
        return problem::unavailable("not-checked", "the webhook can't be checked now; send it again")
            .after(Duration::from_secs(5));
    }
    if refused == Refused::Events {
        let title = "The events can't be read";
        return Problem::new(StatusCode::BAD_REQUEST, "batch-invalid", title, refused.to_string());
    }
    let title = "The webhook is not accepted";
    Problem::new(StatusCode::UNAUTHORIZED, "signature-invalid", title, refused.to_string())
}

/// What its sender is told of an event: the result when it need not come again.
fn result_for_sender(disposition: Disposition) -> Result<Option<Bytes>, Problem> {
    match disposition {
        Disposition::Settle(Settled::Ran { result } | Settled::Passed { result }) => Ok(result),
        Disposition::Settle(Settled::Duplicate(outcome)) => Ok(outcome.result.bytes().cloned()),
        Disposition::Settle(_) => Ok(None),
        Disposition::Later { why: Later::Failed | Later::FailedUncharged, retry_after } => {
            Err(problem::failed("handler-failed", "the event was not handled; send it again")
                .after(retry_after))
        }
        Disposition::Later { retry_after, .. } => Err(in_progress(retry_after)),
        Disposition::Unsettled(unsettled) => Err(unsettled_problem(&unsettled)),
    }
}

fn in_progress(retry_after: Duration) -> Problem {
    let wait = retry_after.clamp(Duration::from_secs(1), Duration::from_secs(30));
    problem::unavailable("in-progress", "another delivery of the event is being worked on").after(wait)
}

/// Why an event stays with its sender.
fn unsettled_problem(unsettled: &Unsettled) -> Problem {
    let unpublished_reason = match unsettled {
        Unsettled::DeadLetter(error) => error.without_destination(),
        _ => None,
    };
    let (status, code, detail) = match unpublished_reason {
        Some(DeadLetterReason::BadId(reason)) => (StatusCode::BAD_REQUEST, "event-invalid", reason.as_str()),
        Some(DeadLetterReason::Conflict) => {
            (StatusCode::UNPROCESSABLE_ENTITY, "event-conflict", "its id came before, with another content")
        }
        Some(DeadLetterReason::Failed(_)) => {
            (StatusCode::UNPROCESSABLE_ENTITY, "given-up", "it has failed as often as it may")
        }
        _ => {
            tracing::error!(problem = %unsettled, "an event stays with its sender");
            return problem::unavailable("unsettled", "the event can't be taken now");
        }
    };
    Problem::new(status, code, "The event can't be taken", detail)
}

fn success_response<B>(provider: &Provider, result: Option<Bytes>) -> Response<Body<B>> {
    match provider.reads.zip(result) {
        Some((content_type, result)) => Answer::with_body(content_type, result).response(),
        None => provider.received.response(),
    }
}

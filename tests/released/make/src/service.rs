//! The example service whose work is left unfinished. The release runs it to write the data, and the tests run it to
//! finish the work.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use einmal::operator::{Filter, Operator, RedriveCounts};
use einmal::relay::Outgoing;
use einmal::store::queue::{ListKind, QueueName};
use einmal::worker::{Ack, Incoming, Worker, WorkerConfig};
use einmal::{DedupStore, Delivery, Handler, Idempotent, Policy, Position, Scope, Settings};
use einmal_http::{Accept, Body, IdempotencyLayer, Respond};
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tokio_util::sync::CancellationToken;
use tower::util::BoxCloneService;
use tower::{Layer, ServiceExt};

/// The longest retention and the longest delay that Einmal accepts.
pub const TEN_YEARS: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The effects of handlers and destinations, in order.
#[derive(Clone, Debug, Default)]
pub struct Effects(Arc<Mutex<Vec<String>>>);

impl Effects {
    pub fn add(&self, effect: String) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(effect);
    }

    #[allow(dead_code, reason = "only the tests read them")]
    pub fn all(&self) -> Vec<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

pub fn policy() -> Result<Policy> {
    Ok(Policy::builder().retention(TEN_YEARS).build()?)
}

pub fn delivery(topic: &str, offset: i64, id: &str) -> Delivery {
    Delivery::new(Position::in_log(topic, 3, offset), Some(format!("Betrag für {id}").into()))
        .with_key(Some("customer-7".into()))
        .with_headers(vec![("message-id".into(), Some(id.to_owned().into())), ("empty".into(), None)])
}

/// Builds the consumer `payments`, which stores its dead letters.
pub fn payments<S: DedupStore, H: Handler>(store: S, handler: H) -> Result<Idempotent<S, H>> {
    let settings = Settings::new(Scope::new("payments")?).policy(policy()?).store_dead_letters();
    Ok(Idempotent::new(store, handler, settings)?)
}

pub struct NoAck;

impl Ack for NoAck {
    fn settle(self) {}
}

/// Runs a worker whose broker has no messages, so that it only carries out redrives.
pub async fn run_idle(worker: Worker, stop: CancellationToken) -> Result<()> {
    let (_broker, source) = tokio::sync::mpsc::channel::<Incoming<NoAck>>(1);
    worker.run(source, stop).await?;
    Ok(())
}

pub fn payments_worker(store: impl DedupStore, handler: impl Handler) -> Result<Worker> {
    Ok(Worker::new(&payments(store, handler)?, WorkerConfig::default())?)
}

type Routes = BoxCloneService<Request<Full<Bytes>>, Response<Full<Bytes>>, Infallible>;

/// Builds the route `/exports`, which responds with 202 and leaves the request to a worker.
pub fn exports(store: impl DedupStore, effects: &Effects) -> Result<einmal_http::Accepting<Routes>> {
    let effects = effects.clone();
    let export = tower::service_fn(move |request: Request<Body<Full<Bytes>>>| {
        let effects = effects.clone();
        async move {
            let (parts, body) = request.into_parts();
            let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
            let (kind, caller) = (parts.headers.get("content-type"), parts.extensions.get::<String>());
            effects.add(format!("{} {} {kind:?} {caller:?} {body:?}", parts.method, parts.uri));
            Ok::<_, Infallible>(Response::new(Full::new(Bytes::from_static(b"exported"))))
        }
    });
    let accept = Accept::new("exports", "/operations")
        .respond(Respond::AtOnce)
        .caller(|request| request.extensions.get::<String>().cloned());
    let builder = IdempotencyLayer::builder(store).scope(|_| async { Ok("Bäckerei Müller".to_owned()) });
    Ok(builder
        .build_accepting(accept, |layer| BoxCloneService::new(layer.layer(export).then(buffer_body)))?)
}

async fn buffer_body<B: BodyExt<Data = Bytes>>(
    response: Result<Response<B>, Infallible>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (parts, body) = response?.into_parts();
    let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    Ok(Response::from_parts(parts, Full::new(body)))
}

pub async fn request_export(routes: &Routes) -> Result<Response<Full<Bytes>>> {
    let request = Request::post("/exports?year=2026").header("idempotency-key", "export-1");
    let request = request.header("content-type", "text/csv").extension("ada".to_owned());
    Ok(routes.clone().oneshot(request.body(Full::new(Bytes::from_static(b"a;b")))?).await?)
}

/// Formats everything that a destination can read from an outbox message. The line starts with the payload.
pub fn describe_message(message: &Outgoing) -> String {
    let payload = message.payload().map_or("tombstone".into(), |payload| String::from_utf8_lossy(payload));
    let (headers, event) = (message.headers().collect::<Vec<_>>(), message.cloud_event());
    let routing = (message.key(), message.partition(), message.address());
    format!("{payload}: {} {:?} {routing:?} {headers:?} {event:?}", message.id(), message.content_type())
}

/// Formats what an operator sees in the store, except for ages and leases, which change with time. The tests compare
/// this text with the release's `queues.txt`, so the format must not change.
pub async fn inspect<S: DedupStore + Clone>(store: &S) -> Result<String> {
    let (operator, queue) = (Operator::new(store.clone()), store.queue().context("the store has no queue")?);
    let mut lines = Vec::new();
    for stats in operator.overview().await?.queues {
        lines.push(format!(
            "queue {}: {} waiting, dead letters {:?}",
            stats.name, stats.waiting, stats.dead_letters
        ));
    }
    for list_kind in [ListKind::Waiting, ListKind::Dead] {
        for entry in queue.list(&QueueName::new("invoices")?, list_kind, None, 100).await?.entries {
            let message = Outgoing::from_listed(&entry).context("an outbox message is unreadable")?;
            let history = (entry.history.failures, entry.history.last_error, entry.reason);
            lines.push(format!("message {} after {history:?}", describe_message(&message)));
        }
    }
    for archived in [false, true] {
        for dead_letter in operator.dead_letters(&Filter { archived, ..Filter::default() }, 100).await? {
            let (key, reason) =
                (dead_letter.key.map(|key| key.to_string()), (dead_letter.reason, dead_letter.error));
            let content = dead_letter
                .delivery
                .as_ref()
                .map(|delivery| (delivery.payload(), delivery.key(), delivery.headers()));
            let location = (dead_letter.queue, dead_letter.position, dead_letter.is_archived);
            lines.push(format!("dead letter {key:?} {} {reason:?} {location:?} {content:?}", dead_letter.id));
        }
    }
    for redrive in operator.redrives().await? {
        let RedriveCounts { done, under_way, left, .. } = redrive.counts;
        let (id, queue, who) = (redrive.id, redrive.queue, redrive.actor.who);
        lines
            .push(format!("redrive {id} of {queue} by {who}: {done} done, {under_way} running, {left} left"));
    }
    lines.sort();
    for entry in operator.audit(100).await? {
        let (at, key) = (entry.at.as_micros(), entry.key.map(|key| key.to_string()));
        let (who, why) = (entry.actor.who, entry.actor.why);
        lines.push(format!("audit {at} {who} ({why}): {} {} {key:?}", entry.action, entry.what));
    }
    Ok(lines.join("\n") + "\n")
}

/// Polls until `condition` holds.
pub async fn until(description: &str, mut condition: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let poll = async {
        while !condition().await? {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    };
    tokio::time::timeout(Duration::from_secs(120), poll)
        .await
        .with_context(|| format!("waiting until {description}"))?
}

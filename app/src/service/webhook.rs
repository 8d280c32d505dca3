//! Mounts webhook receivers on a service's HTTP server, and drains their handlers at shutdown.

use std::any::{Any, TypeId};
use std::sync::Arc;

use anyhow::Context as _;
use axum::routing::post_service;
use einmal::__private::{Followed, Overrides, check_webhook};
use einmal::jobs::JobWorker;
use einmal::{DedupStore, InvalidSetting, Policy, SystemClock};
use einmal_http::webhook::{WebhookReceiver, WebhookReceiverBuilder};

use super::Service;
use super::environment::PartKind;
use super::http::Mount;
use super::scopes::ScopeUser;
use super::wiring::{BuildPart, Wiring};
use crate::handler::IntoHandler;
use crate::service::failure::without_repeats;

impl<S: DedupStore + Clone> Service<S> {
    /// Receives webhooks at `path` on the first address that the service [serves](Self::serve), and runs `handler`
    /// once for each event while the sender waits. For your own server, see [`start`](Self::start).
    ///
    /// An event that fails or is rejected gets a 500, so that its sender retries it. For another response to a
    /// rejection, see [`on_reject`](WebhookReceiverBuilder::on_reject). For retries and dead letters in the store, use
    /// [`accept_webhook`](Self::accept_webhook). The service refuses to start if the sender, like GitHub, neither retries
    /// nor reads the handler's result.
    ///
    /// The service's outbox is added to the receiver's own. Layers of your router do not apply to the receiver. Your
    /// router may have `path` too, for methods other than POST.
    ///
    /// ```no_run
    /// use einmal_app::webhook::{Provider, WebhookReceiver};
    /// use einmal_app::{Service, axum::Router, handler, store};
    ///
    /// async fn on_event() -> anyhow::Result<()> {
    ///     Ok(())
    /// }
    ///
    /// # async fn example() -> anyhow::Result<()> {
    /// let stripe = Provider::stripe([std::env::var("STRIPE_WEBHOOK_SECRET")?])?;
    /// Service::builder(store::sled("data").await?)
    ///     .webhook("/hooks/stripe", WebhookReceiver::builder(stripe, "billing"), handler(on_event))
    ///     .serve("0.0.0.0:8080", Router::new())
    ///     .run()
    ///     .await
    /// # }
    /// ```
    pub fn webhook(
        self,
        path: impl Into<String>,
        receiver: WebhookReceiverBuilder,
        handler: impl IntoHandler<S>,
    ) -> Self {
        let store = self.store.clone();
        let build = move |receiver: WebhookReceiverBuilder| {
            let run = handler.into_run(&store);
            receiver.build_run(store, run)
        };
        self.add(waiting(path.into(), receiver, Box::new(build)))
    }

    /// Like [`webhook`](Self::webhook), but in [`accept` mode](WebhookReceiverBuilder::build_accepting): the sender
    /// gets its response as soon as the event is stored, and a worker runs `handler` afterwards.
    ///
    /// That worker has the same [durable retries](crate::Consumer::durable_retries) and drain period as a consumer. If
    /// the sender never retries, its events are stored until the end of a shutdown, and run after the next start.
    ///
    /// Receivers with the same provider and endpoint name share one queue. If their handlers differ, the service
    /// refuses to start.
    pub fn accept_webhook(
        self,
        path: impl Into<String>,
        receiver: WebhookReceiverBuilder,
        handler: impl IntoHandler<S>,
    ) -> Self {
        let store = self.store.clone();
        let handler_type = Any::type_id(&handler);
        let build = move |receiver: WebhookReceiverBuilder, wiring: &Wiring| {
            let run = handler.into_run(&store);
            receiver.build_accepting_run(store, run, |worker| wiring.with_defaults(worker))
        };
        self.add(accepting(path.into(), receiver, handler_type, Box::new(build)))
    }
}

// Only these two functions are compiled for each store and handler.
type BuildWaiting = dyn FnOnce(WebhookReceiverBuilder) -> Result<WebhookReceiver, InvalidSetting> + Send;
type BuildAccepting = dyn FnOnce(WebhookReceiverBuilder, &Wiring) -> Result<(WebhookReceiver, JobWorker), InvalidSetting>
    + Send;

fn waiting(path: String, receiver: WebhookReceiverBuilder, build: Box<BuildWaiting>) -> BuildPart {
    mount(path, receiver, move |receiver, wiring, path| {
        let overrides = |scope: &str, policy| read_overrides(wiring, scope, policy, PartKind::WaitingWebhook);
        let receiver = build(receiver.with_overrides(overrides))?;
        wiring.add_health(format!("the webhook {path}"), receiver.health().clone());
        let refusal = "its sender keeps the events that are not handled yet: use `accept_webhook`";
        wiring.follows.candidates.push((path.to_owned(), Err(refusal)));
        Ok(receiver)
    })
}

fn accepting(
    path: String,
    receiver: WebhookReceiverBuilder,
    handler_type: TypeId,
    build: Box<BuildAccepting>,
) -> BuildPart {
    mount(path, receiver, move |receiver, wiring, path| {
        let overrides =
            |scope: &str, policy| read_overrides(wiring, scope, policy, PartKind::AcceptedWebhook);
        let receiver = receiver.with_overrides(overrides);
        let has_order = receiver.__private_has_ordering_key();
        let (receiver, worker) = build(receiver, wiring)?;
        let followed = match has_order {
            true => Followed::from_accepted(&worker),
            false => Err("its events have no ordering key: call `ordering_key_at` or `ordering_key` on it"),
        };
        wiring.follows.candidates.push((path.to_owned(), followed));
        let health = worker.health().clone();
        let stop = wiring.stop_serving.clone();
        let user = ScopeUser::webhook(path, worker.jobs().name(), handler_type);
        wiring.scopes.add(user)?;
        let run = Box::pin(async move { worker.run(stop).await.map_err(without_repeats) });
        wiring.add_worker(format!("the worker of the webhook {path}"), health, false, run);
        Ok(receiver)
    })
}

fn read_overrides(wiring: &mut Wiring, scope: &str, policy: Policy, kind: PartKind) -> Overrides {
    let rules = policy.rules();
    let mut overrides = wiring.variables.overrides(scope, rules.lease, kind);
    let min = wiring.variables.min_retention();
    if min > rules.retention {
        overrides.retention.get_or_insert(min);
    }
    overrides
}

fn mount<B>(path: String, mut receiver: WebhookReceiverBuilder, build: B) -> BuildPart
where
    B: FnOnce(WebhookReceiverBuilder, &mut Wiring, &str) -> Result<WebhookReceiver, InvalidSetting>,
    B: Send + 'static,
{
    Box::new(move |wiring| {
        receiver = receiver.add_outbox(wiring.outbox.as_ref());
        receiver = wiring.clock.clone().into_iter().fold(receiver, WebhookReceiverBuilder::clock);
        if let Some(traces) = wiring.traces {
            receiver = receiver.add_span_hook(move |span, delivery| {
                span.record("messaging.system", "webhook");
                (traces.on_delivery)(span, delivery);
            });
        }
        if let Some(ids) = receiver.__private_id_settings() {
            let clock = wiring.clock.clone().unwrap_or_else(|| Arc::new(SystemClock));
            let check = check_webhook(Arc::clone(&wiring.store), wiring.local.clone(), clock, ids);
            let check = async move { check.await.map_err(without_repeats) };
            wiring.checks.push((format!("the webhook {path}"), Box::pin(check)));
        }
        let built = check_path(&path, wiring).and_then(|()| build(receiver, wiring, &path));
        let receiver = built.with_context(|| format!("the webhook {path} can't start"))?;
        // In memory, a stored event would be lost too, and its sender would not even show a failure.
        let outlasts_process = wiring.store.capabilities().durable || wiring.store.capabilities().shared;
        if receiver.__private_loses_refused_events() && outlasts_process && !wiring.hands_out_routes {
            keep_serving(&path, receiver.clone(), wiring);
        }
        // This shares its path with the application's routes for other methods. A leftover POST route would take the
        // webhooks unnoticed, so that method is named, and axum refuses the overlap.
        let route = post_service(receiver.clone()).fallback_service(receiver.clone());
        wiring.mounts.push(Mount {
            purpose: "receive webhooks",
            add_to: Box::new(move |router| router.route(&path, route)),
            drain: Box::new(move |timeout| Box::pin(async move { receiver.drain(timeout).await })),
        });
        Ok(())
    })
}

/// Makes the service's server take this webhook until the store closes. Its receiver stores events even during a drain.
fn keep_serving(path: &str, receiver: WebhookReceiver, wiring: &mut Wiring) {
    let refuse = async || einmal_http::__private::draining::<axum::body::Body>();
    let routes = wiring.last_routes.take().unwrap_or_else(|| axum::Router::new().fallback(refuse));
    wiring.last_routes = Some(routes.route(path, post_service(receiver).fallback(refuse)));
}

fn check_path(path: &str, wiring: &mut Wiring) -> Result<(), InvalidSetting> {
    if !path.starts_with('/') {
        return Err(InvalidSetting::new("path", "must start with `/`"));
    }
    if path.split('/').any(|segment| segment.starts_with([':', '*'])) {
        let problem = "must write a parameter as `{name}` or `{*name}`, even if your own router uses `:name`";
        return Err(InvalidSetting::new("path", problem));
    }
    if !wiring.paths.insert(path.to_owned()) {
        return Err(InvalidSetting::new("path", "is used twice: give each webhook its own path"));
    }
    Ok(())
}

//! Mounts webhook receivers on a service's HTTP server, and drains their handlers at shutdown.

use anyhow::Context as _;
use einmal::{DedupStore, InvalidSetting};
use einmal_http::webhook::{WebhookReceiver, WebhookReceiverBuilder};

use super::Service;
use super::environment::PartKind;
use super::http::Mount;
use super::scopes::ScopeUser;
use super::wiring::Wiring;
use crate::handler::IntoHandler;
use crate::service::failure::without_repeats;

impl<S: DedupStore + Clone> Service<S> {
    /// Receives webhooks at `path` on the first address that the service [serves](Self::serve), and runs `handler`
    /// once for each event while the sender waits.
    ///
    /// An event that fails or is rejected gets a 500, so that its sender retries it. For retries and dead letters in
    /// the store, use [`accept_webhook`](Self::accept_webhook).
    ///
    /// The service's outbox is added to the receiver's own. Layers of your router do not apply to `path`, and your
    /// router must not have that path itself, because axum panics on overlapping routes.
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
        self.add_webhook(path.into(), receiver, move |receiver, wiring, path| {
            let overrides =
                |scope: &str, code| wiring.variables.overrides(scope, code, PartKind::WaitingWebhook);
            let receiver = receiver.with_defaults(wiring.defaults, overrides);
            let receiver = receiver.build_run(wiring.store.clone(), handler.into_run(&wiring.store))?;
            wiring.health.push((format!("the webhook {path}"), receiver.health().clone()));
            Ok(receiver)
        })
    }

    /// Like [`webhook`](Self::webhook), but in [`accept` mode](WebhookReceiverBuilder::build_accepting): the sender
    /// gets its response as soon as the event is stored, and a worker runs `handler` afterwards.
    ///
    /// That worker has the service's circuit breaker and drain period.
    ///
    /// Receivers with the same provider and endpoint name share one queue. If their handlers differ, the service
    /// refuses to start. Under [`Service::new`], it reports that in its health instead.
    pub fn accept_webhook(
        self,
        path: impl Into<String>,
        receiver: WebhookReceiverBuilder,
        handler: impl IntoHandler<S>,
    ) -> Self {
        self.add_webhook(path.into(), receiver, move |receiver, wiring, path| {
            let overrides =
                |scope: &str, code| wiring.variables.overrides(scope, code, PartKind::AcceptedWebhook);
            let receiver = receiver.with_defaults(wiring.defaults, overrides);
            let handler_type = std::any::Any::type_id(&handler);
            let (store, run) = (wiring.store.clone(), handler.into_run(&wiring.store));
            let (receiver, worker) =
                receiver.build_accepting_run(store, run, |worker| wiring.with_defaults(worker))?;
            let (health, stop) = (worker.health().clone(), wiring.stop_serving.clone());
            wiring.scopes.add(
                ScopeUser::webhook(path, worker.jobs().name(), handler_type),
                &health,
                wiring.defaults,
            )?;
            let run = async move { Box::pin(worker.run(stop)).await.map_err(without_repeats) };
            wiring.add_worker(format!("the worker of the webhook {path}"), health, run);
            Ok(receiver)
        })
    }

    fn add_webhook<B>(self, path: String, mut receiver: WebhookReceiverBuilder, build: B) -> Self
    where
        B: FnOnce(WebhookReceiverBuilder, &mut Wiring<S>, &str) -> Result<WebhookReceiver, InvalidSetting>,
        B: Send + 'static,
    {
        self.add(move |wiring| {
            receiver = receiver.add_outbox(wiring.outbox.as_ref(), wiring.defaults);
            receiver = wiring.clock.clone().into_iter().fold(receiver, WebhookReceiverBuilder::clock);
            if let Some(traces) = wiring.traces {
                receiver = receiver.add_span_hook(move |span, delivery| {
                    span.record("messaging.system", "webhook");
                    (traces.on_delivery)(span, delivery);
                });
            }
            let built = check_path(&path, wiring).and_then(|()| build(receiver, wiring, &path));
            let receiver = built.with_context(|| format!("the webhook {path} can't start"))?;
            let route = receiver.clone();
            wiring.mounts.push(Mount {
                purpose: "receive webhooks",
                add_to: Box::new(move |router| router.route_service(&path, route)),
                drain: Box::new(move |timeout| Box::pin(async move { receiver.drain(timeout).await })),
            });
            Ok(())
        })
    }
}

fn check_path<S>(path: &str, wiring: &mut Wiring<S>) -> Result<(), InvalidSetting> {
    if !path.starts_with('/') {
        return Err(InvalidSetting::new("path", "must start with `/`"));
    }
    if !wiring.paths.insert(path.to_owned()) {
        return Err(InvalidSetting::new("path", "is used twice: give each webhook its own path"));
    }
    Ok(())
}

//! [`Router`], which chooses a handler by the type of each message.

#[cfg(feature = "amqp")]
mod pattern;
mod selector;

use std::any::Any;
use std::error::Error;
use std::sync::{Arc, Once};
use std::time::Duration;

use async_trait::async_trait;
use einmal::__private::adapt::{
    AttemptTimer, Batch, Effects, LookupStore, NO_ROUTE, NO_TYPE, Routed, Running, run_routes, with_hint,
};
use einmal::__private::tx_capacity::TxCapacity;
use einmal::claim::Claim;
use einmal::{
    Context, DedupStore, Delivery, Failure, Handler, InvalidSetting, Policy, Reply, Run, TransactionalStore,
    TxHandler,
};

use self::selector::Selector;
use crate::error::Classifier;
use crate::handler::{Classify, IntoHandler};
use crate::middleware::{Layered, Next};

/// Chooses a handler by the type of each message: its topic, its routing key, a header, its event type, or a JSON field.
///
/// A router must end with [`unknown`](Router::unknown) or [`fallback`](Router::fallback), which decide about messages
/// whose type has no route. [`missing_type`](Router::missing_type) decides about messages that have no type at all.
///
/// ```
/// use einmal_app::{Json, Router, Unknown, handler};
///
/// async fn placed(Json(order): Json<serde_json::Value>) {}
/// async fn cancelled(Json(order): Json<serde_json::Value>) {}
///
/// let orders = Router::by_json_field("/type")
///     .route("order.placed", handler(placed))
///     .route("order.cancelled", handler(cancelled))
///     .missing_type(Unknown::DeadLetter)
///     .unknown(Unknown::Skip);
/// # einmal_app::testing::Harness::new(orders);
/// ```
///
/// Each route has its own state. Plain and transactional routes can be mixed, and in a `Service` only the
/// transactional routes begin a transaction. All routes share the worker's scope, so message IDs must be unique across
/// types. A router forms no batches.
///
/// With [`shared_tx`](einmal::PolicyBuilder::shared_tx), consecutive messages of a `Service`'s transactional routes
/// share a transaction, which continues past skipped messages. A route without a transaction, or with `prepare`, a
/// layer or batches, runs as it does without that setting, and so does a whole router that has a layer.
#[derive(Clone, Debug)]
#[must_use]
pub struct Router<Routes = NoRoutes, Fallback = NeedsUnknownOrFallback> {
    selector: Selector,
    /// The types of the routes, in the order in which they were added.
    types: Vec<String>,
    /// What happens to a message that has no type. With `None`, it goes to the fallback.
    missing: Option<Unknown>,
    routes: Routes,
    fallback: Fallback,
}

/// What happens to a message whose type is missing or has no route.
///
/// ```
/// use einmal_app::{Json, Router, Unknown, handler};
///
/// async fn placed(Json(order): Json<serde_json::Value>) {}
///
/// // The topic also has events that are meant for other consumers.
/// let orders = Router::by_header("type").route("order.placed", handler(placed)).unknown(Unknown::Skip);
/// # einmal_app::testing::Harness::new(orders);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Unknown {
    /// Settles the message without storing an outcome. In a `Service`, it needs no ID. It waits for its turn under a
    /// [rate limit](crate::Consumer::rate_limit), but does not count against it, unless a layer wraps the router.
    Skip,
    /// Retries the message, because a newer version of the program may know its type. As for an
    /// [unavailable](Failure::unavailable) dependency, no attempt is counted, and the consumer's health is degraded.
    /// Until it has a route or its retries end, the message delays the later messages of its key. Without
    /// [durable retries](crate::Consumer::durable_retries), it blocks its whole ordered lane.
    Retry,
    /// Dead-letters the message immediately.
    DeadLetter,
}

/// The start of a list of routes.
#[derive(Clone, Debug)]
pub struct NoRoutes;

/// A list of routes: the earlier ones, and the handler of the route with this index. The list is a nested type, so
/// that a router implements exactly the handler traits that all of its routes implement.
#[derive(Clone, Debug)]
pub struct Route<Earlier, H>(Earlier, usize, H);

/// The fallback of a router that is not complete yet. Its name appears in the compiler's error.
#[derive(Clone, Debug)]
pub struct NeedsUnknownOrFallback;

/// The fallback that [`Router::unknown`] sets.
#[derive(Clone, Debug)]
pub struct OnUnknown {
    choice: Unknown,
    selector: Selector,
    first_skip: Arc<Once>,
}

impl Router {
    const fn new(selector: Selector) -> Self {
        Self {
            selector,
            types: Vec::new(),
            missing: None,
            routes: NoRoutes,
            fallback: NeedsUnknownOrFallback,
        }
    }

    /// Routes by the name of the Kafka topic, or of the queue.
    pub const fn by_topic() -> Self {
        Self::new(Selector::Topic)
    }

    /// Routes by the routing key with which a RabbitMQ message was published, also after a retry or a redrive.
    ///
    /// A route can be a pattern, in which `*` stands for one word and `#` for any number of words. An exact route
    /// wins, and otherwise the first pattern that matches. In a [`Harness`](crate::testing::Harness), put the key in
    /// the header `einmal-routing-key`.
    #[cfg(feature = "amqp")]
    pub const fn by_routing_key() -> Self {
        Self::new(Selector::RoutingKey)
    }

    /// Routes by the last header with this name, which is case-insensitive.
    pub fn by_header(name: impl Into<String>) -> Self {
        Self::new(Selector::Header(name.into()))
    }

    /// Routes by the type that the consumer's [format](crate::Consumer::format) reports, such as the name of an Avro
    /// record or Debezium's operation. Without a format, no message has such a type.
    pub const fn by_event_type() -> Self {
        Self::new(Selector::EventType)
    }

    /// Routes by the CloudEvents attribute `type`, in binary or structured mode. In structured mode, a route's
    /// payload is the whole event, unless the consumer has the format [`CloudEvents`](crate::format::CloudEvents).
    pub const fn by_cloud_event_type() -> Self {
        Self::new(Selector::CloudEventType)
    }

    /// Routes by a string, number or boolean in the JSON payload. `field` is a JSON pointer such as `/event/type`, or
    /// the name of a top-level field. A payload that is not JSON is dead-lettered. With a
    /// [format](crate::Consumer::format), the field is read from the decoded data.
    pub fn by_json_field(field: impl Into<String>) -> Self {
        Self::new(Selector::JsonField(field.into()))
    }
}

impl<Routes> Router<Routes> {
    /// Sends messages of this type to `handler`. A `Service` refuses to start if a type has two routes.
    pub fn route<H>(self, message_type: impl Into<String>, handler: H) -> Router<Route<Routes, H>> {
        let Self { selector, mut types, missing, routes, fallback } = self;
        let routes = Route(routes, types.len(), handler);
        types.push(message_type.into());
        Router { selector, types, missing, routes, fallback }
    }

    /// Sends all other messages to `handler`, which can be another router.
    pub fn fallback<H>(self, handler: H) -> Router<Routes, H> {
        Router {
            selector: self.selector,
            types: self.types,
            missing: self.missing,
            routes: self.routes,
            fallback: handler,
        }
    }

    /// Skips, retries or dead-letters all other messages.
    pub fn unknown(mut self, unknown: Unknown) -> Router<Routes, OnUnknown> {
        self.missing.get_or_insert(Unknown::DeadLetter);
        let fallback =
            OnUnknown { choice: unknown, selector: self.selector.clone(), first_skip: Arc::new(Once::new()) };
        self.fallback(fallback)
    }
}

impl<Routes, Fallback> Router<Routes, Fallback> {
    /// Skips, retries or dead-letters the messages that have no type, for example because their producer has renamed
    /// the field. Choose [`Unknown::DeadLetter`] unless you expect such messages, so that you can redrive them.
    ///
    /// That is the default, unless the router has a fallback. A tombstone is treated like a message of an unknown type.
    /// A skip is
    /// logged, and the consumer's health is degraded while nearly all messages have no type.
    pub const fn missing_type(mut self, choice: Unknown) -> Self {
        self.missing = Some(choice);
        self
    }

    /// Adds a [classifier](crate::HandlerFn::classify) to every route and the fallback, after their own. Call this
    /// when the router is complete.
    pub fn classify(
        mut self,
        classifier: impl Fn(&(dyn Error + 'static)) -> Option<Failure> + Send + Sync + 'static,
    ) -> Self
    where
        Self: Classify,
    {
        self.add_classifier(&(Arc::new(classifier) as Classifier));
        self
    }

    /// Wraps the complete router in a `tower` layer. See [`middleware`](crate::middleware).
    pub fn layer<L: tower_layer::Layer<Next>>(self, layer: L) -> Layered<Self, L::Service> {
        Layered::new(self, &layer)
    }

    fn find(&self, delivery: &Delivery) -> Result<Found, Failure> {
        let message_type = self.selector.read(delivery)?;
        let route = message_type.as_ref().and_then(|found| self.selector.find(&self.types, found));
        let is_missing =
            route.is_none() && message_type.is_none_or(|found| found.is_empty()) && delivery.data().is_some();
        Ok(self.missing.filter(|_| is_missing).map_or(Found::Route(route), Found::NoType))
    }

    /// Returns the index of the message's route.
    fn select(&self, context: &Context) -> Result<Option<usize>, Failure> {
        match self.find(context.delivery())? {
            Found::NoType(choice) => Err(self.no_type(choice, context.delivery())),
            Found::Route(route) => Ok(route),
        }
    }

    fn no_type(&self, choice: Unknown, delivery: &Delivery) -> Failure {
        let reason = format!("{NO_TYPE} {} (see `Router::missing_type`)", self.selector);
        choice.failure(with_hint(reason, delivery))
    }
}

/// What a router has found for a message.
enum Found {
    /// The index of its route, or `None` for the fallback.
    Route(Option<usize>),
    /// It has no type, and this is what happens to it.
    NoType(Unknown),
}

impl Unknown {
    fn failure(self, reason: String) -> Failure {
        match self {
            Self::Skip => Failure::ignore().because(reason),
            // Five attempts would end within seconds, long before a rolling update does.
            Self::Retry => Failure::unsupported(reason),
            Self::DeadLetter => Failure::reject(reason),
        }
    }
}

#[async_trait]
impl Handler for OnUnknown {
    async fn handle(&self, _: Context) -> Result<Reply, Failure> {
        // The type itself is not shown, because it is part of the message's content.
        let Self { choice, selector, first_skip } = self;
        if *choice != Unknown::Skip {
            return Err(choice.failure(format!("{NO_ROUTE} {selector}: add a route or a fallback")));
        }
        // This is no fault, because a consumer may want only a few of a topic's types.
        first_skip
            .call_once(|| tracing::info!("{NO_ROUTE} {selector}, so the message is skipped (logged once)"));
        Err(Failure::ignore())
    }
}

#[async_trait]
impl<S: TransactionalStore> TxHandler<S> for OnUnknown {
    async fn handle(&self, context: Context, _: &mut S::Tx) -> Result<Reply, Failure> {
        Handler::handle(self, context).await
    }
}

impl<S: DedupStore> IntoHandler<S> for OnUnknown {
    type Run = Self;

    fn into_run(self, _: &S) -> Self {
        self
    }
}

impl Classify for OnUnknown {
    fn add_classifier(&mut self, _: &Classifier) {}
}

impl Classify for NoRoutes {
    fn add_classifier(&mut self, _: &Classifier) {}
}

impl<Earlier: Classify, H: Classify> Classify for Route<Earlier, H> {
    fn add_classifier(&mut self, classifier: &Classifier) {
        self.0.add_classifier(classifier);
        self.2.add_classifier(classifier);
    }
}

impl<Routes: Classify, Fallback: Classify> Classify for Router<Routes, Fallback> {
    fn add_classifier(&mut self, classifier: &Classifier) {
        self.routes.add_classifier(classifier);
        self.fallback.add_classifier(classifier);
    }
}

/// A list of routes that are all plain handlers.
pub trait PlainRoutes: Send + Sync + 'static {
    /// Returns the route with this index.
    fn get(&self, index: usize) -> Option<&dyn Handler>;
}

impl PlainRoutes for NoRoutes {
    fn get(&self, _: usize) -> Option<&dyn Handler> {
        None
    }
}

impl<Earlier: PlainRoutes, H: Handler> PlainRoutes for Route<Earlier, H> {
    fn get(&self, index: usize) -> Option<&dyn Handler> {
        if index == self.1 { Some(&self.2) } else { self.0.get(index) }
    }
}

#[async_trait]
impl<Routes: PlainRoutes, Fallback: Handler> Handler for Router<Routes, Fallback> {
    async fn handle(&self, context: Context) -> Result<Reply, Failure> {
        let route = self.select(&context)?.and_then(|index| self.routes.get(index));
        route.unwrap_or(&self.fallback).handle(context).await
    }
}

/// A list of routes that can all run in a transaction of `S`.
pub trait TxRoutes<S: TransactionalStore>: Send + Sync + 'static {
    /// Returns the route with this index.
    fn get(&self, index: usize) -> Option<&dyn TxHandler<S>>;
}

impl<S: TransactionalStore> TxRoutes<S> for NoRoutes {
    fn get(&self, _: usize) -> Option<&dyn TxHandler<S>> {
        None
    }
}

impl<S: TransactionalStore, Earlier: TxRoutes<S>, H: TxHandler<S>> TxRoutes<S> for Route<Earlier, H> {
    fn get(&self, index: usize) -> Option<&dyn TxHandler<S>> {
        if index == self.1 { Some(&self.2) } else { self.0.get(index) }
    }
}

#[async_trait]
impl<S: TransactionalStore, Routes: TxRoutes<S>, Fallback: TxHandler<S>> TxHandler<S>
    for Router<Routes, Fallback>
{
    async fn handle(&self, context: Context, tx: &mut S::Tx) -> Result<Reply, Failure> {
        let route = self.select(&context)?.and_then(|index| self.routes.get(index));
        route.unwrap_or(&self.fallback).handle(context, tx).await
    }

    fn __private_takes_steps(&self) -> bool {
        let routes = (0..self.types.len()).filter_map(|index| self.routes.get(index));
        routes.chain([&self.fallback as &dyn TxHandler<S>]).any(TxHandler::__private_takes_steps)
    }
}

/// A list of routes of any kind that can run on `S`.
pub trait IntoRoutes<S>: Send + 'static {
    /// Binds every route to `store`, and returns them in the order of their indexes.
    fn into_runs(self, store: &S) -> Vec<Box<dyn Run>>;
}

impl<S> IntoRoutes<S> for NoRoutes {
    fn into_runs(self, _: &S) -> Vec<Box<dyn Run>> {
        Vec::new()
    }
}

impl<S: DedupStore, Earlier: IntoRoutes<S>, H: IntoHandler<S>> IntoRoutes<S> for Route<Earlier, H> {
    fn into_runs(self, store: &S) -> Vec<Box<dyn Run>> {
        let mut runs = self.0.into_runs(store);
        runs.push(Box::new(self.2.into_run(store)));
        runs
    }
}

impl<S: DedupStore, Routes: IntoRoutes<S>, Fallback: IntoHandler<S>> IntoHandler<S>
    for Router<Routes, Fallback>
{
    type Run = RouterRun;

    fn into_run(self, store: &S) -> RouterRun {
        let routes = self.routes.into_runs(store);
        let fallback = Box::new(self.fallback.into_run(store));
        let unknown = (&*fallback as &dyn Any).downcast_ref::<OnUnknown>().map(|unknown| unknown.choice);
        RouterRun(
            Router { selector: self.selector, types: self.types, missing: self.missing, routes, fallback },
            unknown,
        )
    }
}

/// Adapts a [`Router`] to [`Run`].
#[allow(missing_debug_implementations, reason = "nobody outside can name it")]
pub struct RouterRun(
    Router<Vec<Box<dyn Run>>, Box<dyn Run>>,
    /// `None` if the fallback is a handler of the user's, which can have an effect.
    Option<Unknown>,
);

impl RouterRun {
    /// Returns the user's handlers.
    fn handlers(&self) -> impl Iterator<Item = &dyn Run> {
        self.0.routes.iter().chain(self.1.is_none().then_some(&self.0.fallback)).map(|handler| &**handler)
    }
}

#[async_trait]
impl Run for RouterRun {
    fn run_within<'a>(
        &'a self,
        context: Context,
        claim: &'a Claim,
        timer: &'a AttemptTimer<'a>,
    ) -> Running<'a> {
        Box::pin(async move {
            let route = self.0.select(&context)?.and_then(|index| self.0.routes.get(index));
            route.unwrap_or(&self.0.fallback).run_within(context, claim, timer).await
        })
    }

    fn batch(&self, policy: &Policy) -> Option<(usize, Duration)> {
        // A handler that begins with its transaction has no `prepare`, no layer and no batches of its own.
        let mut sharing =
            self.handlers().filter(|handler| handler.begins_immediately() || handler.has_routes());
        sharing.find_map(|handler| handler.batch(policy))
    }

    async fn run_batch(&self, batch: Batch<'_>) -> Result<Effects, Failure> {
        run_routes(self, batch).await
    }

    fn has_routes(&self) -> bool {
        true
    }

    fn route(&self, delivery: &Delivery) -> Routed<'_> {
        match self.0.find(delivery) {
            Ok(Found::NoType(Unknown::Skip)) => Routed::Skipped,
            Ok(Found::Route(None)) if self.1 == Some(Unknown::Skip) => Routed::Skipped,
            Ok(Found::Route(index)) => {
                let route = index.and_then(|index| self.0.routes.get(index));
                route.unwrap_or(&self.0.fallback).route(delivery)
            }
            Ok(Found::NoType(_)) | Err(_) => Routed::Single,
        }
    }

    fn skip(&self, delivery: &Delivery) -> Option<Failure> {
        match self.0.find(delivery).ok()? {
            Found::NoType(choice) => (choice == Unknown::Skip).then(|| self.0.no_type(choice, delivery)),
            Found::Route(None) if self.1 == Some(Unknown::Skip) => Some(Failure::ignore()),
            // A route or a fallback can be another router.
            Found::Route(index) => {
                index.and_then(|index| self.0.routes.get(index)).unwrap_or(&self.0.fallback).skip(delivery)
            }
        }
    }

    fn uses_transactions(&self) -> bool {
        self.handlers().any(|handler| handler.uses_transactions())
    }

    fn commits_on_server(&self) -> bool {
        !self.0.routes.is_empty() && self.0.routes.iter().all(|route| route.commits_on_server())
    }

    fn lookup_store(&self) -> Option<Arc<dyn LookupStore>> {
        self.handlers().map(|handler| handler.lookup_store()).collect::<Option<Vec<_>>>()?.pop()
    }

    fn begins_immediately(&self) -> bool {
        self.handlers().all(Run::begins_immediately)
    }

    fn __private_is_unrouted(&self, context: &Context) -> bool {
        let Ok(index) = self.0.select(context) else { return true };
        match index.and_then(|index| self.0.routes.get(index)) {
            // A route or a fallback can be another router.
            Some(route) => route.__private_is_unrouted(context),
            None => self.1.is_some() || self.0.fallback.__private_is_unrouted(context),
        }
    }

    fn tx_capacity(&self, context: &Context) -> Option<&TxCapacity> {
        // Selecting a route can parse the payload, so it is avoided if no route needs a slot.
        self.handlers().find_map(|handler| handler.tx_capacity(context))?;
        let route = self.0.select(context).ok()?.and_then(|index| self.0.routes.get(index));
        route.unwrap_or(&self.0.fallback).tx_capacity(context)
    }

    fn check(&self, policy: &Policy) -> Result<(), InvalidSetting> {
        let mut seen = std::collections::BTreeSet::new();
        if let Some(twice) = self.0.types.iter().find(|&message_type| !seen.insert(message_type)) {
            return Err(InvalidSetting::new(
                "route",
                format!("is set twice for {twice:?}: remove one of them"),
            ));
        }
        if self.handlers().any(|handler| handler.batch(&Policy::default()).is_some()) {
            tracing::warn!(
                routes = ?self.0.types,
                "a router forms no batches, so its batch handlers get one message at a time"
            );
        }
        self.0.routes.iter().chain([&self.0.fallback]).try_for_each(|route| route.check(policy))
    }
}

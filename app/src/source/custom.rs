//! Consumers of adapters and sources that other crates define.

use std::fmt;

use einmal::worker::{self, Adapter, Chosen, HealthCell, Lanes, Summary, Worker};
use einmal::{InvalidSetting, Settings};
use tokio_util::sync::CancellationToken;

use super::{Source, SpanFields, Started};
use crate::consumer::Consumer;
use crate::service::failure::without_repeats;

type Start = Box<dyn FnOnce(CancellationToken) -> Started + Send>;
type BuildWorker<'a> = Box<dyn FnOnce(Settings) -> Result<Worker, InvalidSetting> + 'a>;
type Join<L> = Box<dyn FnOnce(Chosen<L>, BuildWorker<'_>) -> anyhow::Result<Start> + Send>;

/// The [`Source`] of [`Consumer::from_adapter`], [`Consumer::from_source`] and [`Consumer::from_loop`]. `L` is the
/// adapter's setting for [dead letters](Adapter::Letters).
pub struct CustomSource<L = ()> {
    scope: String,
    join: Join<L>,
}

impl<L> fmt::Debug for CustomSource<L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CustomSource").field("scope", &self.scope).finish_non_exhaustive()
    }
}

/// # Your own source
impl Consumer<CustomSource> {
    /// Creates a consumer of any [source of deliveries](worker::Source), such as a channel or the test kit's
    /// `ManualSource`. Deliveries are [ordered](Self::order_by_key) by partition, and dead letters go to the store. If the
    /// source ends, the service fails.
    ///
    /// ```
    /// let (broker, source) = einmal_testkit::manual_source();
    /// let payments = einmal_app::Consumer::from_source(source, "ledger").id_at("/id");
    /// ```
    pub fn from_source(source: impl worker::Source + 'static, scope: impl Into<String>) -> Self {
        let join: Join<()> = Box::new(move |chosen, build| {
            let worker = build(chosen.settings)?;
            Ok(Box::new(move |shutdown| -> Started {
                let health = worker.health().clone();
                (health, Box::pin(async move { worker.run(source, shutdown).await.map_err(without_repeats) }))
            }))
        });
        Self::new(CustomSource { scope: scope.into(), join })
    }
}

/// # Another broker
impl<L: Default + Send + 'static> Consumer<CustomSource<L>> {
    /// Creates a consumer of a broker adapter from another crate. `run` runs the adapter's worker until the token is
    /// cancelled. Deliveries are [ordered](Self::order_by_key) by partition.
    ///
    /// ```
    /// # use einmal_app::Consumer;
    /// # fn example(adapter: einmal_app::Jobs) {
    /// let consumer = Consumer::from_adapter(adapter, |worker, shutdown| async move { worker.run(shutdown).await });
    /// # }
    /// ```
    pub fn from_adapter<A, F, Fut, E>(adapter: A, run: F) -> Self
    where
        A: Adapter<Letters = L, Worker: Send, Error: Into<anyhow::Error>> + Send + 'static,
        F: FnOnce(A::Worker, CancellationToken) -> Fut + Send + 'static,
        Fut: Future<Output = Result<Summary, E>> + Send + 'static,
        E: Into<anyhow::Error>,
    {
        let scope = adapter.scope().to_owned();
        let join: Join<L> = Box::new(move |chosen, build| {
            let mut health = HealthCell::default();
            let build = |settings| build(settings).inspect(|worker| health = worker.health().clone());
            let worker = adapter.join(chosen, build).map_err(Into::<anyhow::Error>::into)?;
            Ok(Box::new(move |shutdown| -> Started {
                (health, Box::pin(async move { run(worker, shutdown).await.map_err(Into::into) }))
            }))
        });
        Self::new(CustomSource { scope, join })
    }

    /// Also publishes dead letters to this destination of the adapter. By default they are only in the store.
    pub fn dead_letters_to(mut self, destination: L) -> Self {
        self.dead_letters = Some(destination);
        self
    }
}

impl<L: Default> Adapter for CustomSource<L> {
    type Letters = L;
    type Worker = Start;
    type Error = anyhow::Error;

    fn scope(&self) -> &str {
        &self.scope
    }

    /// Suppresses the warning about an embedded store, which a single replica can't act on. `Consumer` logs a note.
    fn has_broker(&self) -> bool {
        false
    }

    fn join(
        self,
        chosen: Chosen<L>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> anyhow::Result<Start> {
        (self.join)(chosen, Box::new(worker))
    }
}

impl<L: Default + Send + 'static> Source for CustomSource<L> {
    fn default_lanes(&self) -> Lanes {
        Lanes::Partition
    }

    fn describe(&self) -> String {
        format!("the consumer {}", self.scope)
    }

    fn span_fields(&self) -> SpanFields {
        Box::new(|_, _| {})
    }

    fn explain(error: anyhow::Error) -> anyhow::Error {
        error
    }

    fn start(start: Start, shutdown: CancellationToken) -> Started {
        start(shutdown)
    }
}

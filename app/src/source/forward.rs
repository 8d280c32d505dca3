//! The code by which a source forwards to its adapter's configuration and worker.
//!
//! These are macros, because each source is a public type of its own, and the adapters' builders and workers have
//! methods of the same names but no common trait.

/// Implements `Adapter` for a source whose field `config` is the builder of the broker's own adapter. `scope` is the
/// field with the default scope.
#[cfg(any(feature = "amqp", feature = "mqtt", feature = "nats", feature = "sqs"))]
macro_rules! adapter {
    ($source:ty, scope: $scope:ident, dead_letters: $dead_letters:ty, worker: $worker:ty) => {
        impl einmal::worker::Adapter for $source {
            type Letters = $dead_letters;
            type Worker = $worker;
            type Error = einmal::InvalidSetting;

            fn scope(&self) -> &str {
                &self.$scope
            }

            /// Suppresses the warning about an embedded store, which a single replica can't act on. `Consumer` logs
            /// a note.
            fn has_broker(&self) -> bool {
                false
            }

            fn join(
                self,
                chosen: einmal::worker::Chosen<$dead_letters>,
                worker: impl FnOnce(einmal::Settings) -> Result<einmal::worker::Worker, Self::Error>,
            ) -> Result<$worker, Self::Error> {
                einmal::worker::Adapter::join(self.config.build()?, chosen, worker)
            }
        }
    };
}
#[cfg(any(feature = "amqp", feature = "mqtt", feature = "nats", feature = "sqs"))]
pub(super) use adapter;

/// Defines `Source::start` for a worker that has the methods `health` and `run`.
macro_rules! start {
    () => {
        fn start(
            worker: Self::Worker,
            shutdown: tokio_util::sync::CancellationToken,
        ) -> $crate::source::Started {
            use $crate::service::failure::without_repeats;

            let health = worker.health().clone();
            (health, Box::pin(async move { worker.run(shutdown).await.map_err(without_repeats) }))
        }
    };
}
pub(super) use start;

//! [`Idempotent`], the wrapper that claims each message ID before its handler runs and records the outcome
//! afterwards.

mod call;
pub(crate) mod erased;
mod run;
mod send;
mod steps;

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::error::InvalidSetting;
use crate::flow::disposition::Disposition;
use crate::flow::{Flow, Observed};
use crate::handler::{BatchHandler, BatchTxHandler, Batched, BatchedInTx, Handler, InTx, Run, TxHandler};
use crate::message::delivery::Delivery;
use crate::settings::Settings;
use crate::store::DedupStore;
use crate::store::transactional::TransactionalStore;

pub use call::CallError;
pub use run::{Answer, RunError};

/// Runs your code, or a handler, once for each message ID.
///
/// To wrap one operation, with any queue library, create it with [`scoped`](Idempotent::scoped) and use
/// [`call`](Idempotent::call). Acknowledge the message if the result is `Ok` or [`CallError::AlreadyDone`].
///
/// To run a [`Handler`], whose attempts are counted, pass each delivery to [`process`](Idempotent::process), and settle
/// it with the broker only if the result is [`Disposition::Settle`]. A [`Worker`](crate::worker::Worker) does the same
/// for many deliveries concurrently.
///
/// Once work without a transaction has finished, the write of its outcome or rejection is retried until the store
/// accepts or refuses it, even if the caller drops the future of `call`, `run` or `process`.
///
/// # Examples
///
/// ```
/// use einmal::{CallError, Idempotent, MemoryStore};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// // A real program needs a durable store, such as `SledStore`.
/// let once = Idempotent::scoped(MemoryStore::default(), "billing")?;
///
/// let charge = || async { Ok::<u32, std::io::Error>(100) };
/// match once.call("invoice-4711", "100 cents", charge).await {
///     Ok(cents) => println!("charged {cents}, now or earlier: acknowledge the message"),
///     Err(CallError::AlreadyDone) => println!("charged earlier: acknowledge the message"),
///     Err(error) if error.is_fatal() => return Err(error.into()),
///     Err(error) => match error.retry_after() {
///         Some(delay) => println!("try the same message again after {delay:?}: {error}"),
///         None => println!("dead-letter it: {error}"),
///     },
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Idempotent<S, H = ()> {
    pub(crate) flow: Arc<Flow>,
    store: Arc<S>,
    pub(crate) handler: Arc<H>,
}

impl<S, H> Clone for Idempotent<S, H> {
    fn clone(&self) -> Self {
        let flow = Arc::clone(&self.flow);
        let store = Arc::clone(&self.store);
        Self { flow, store, handler: Arc::clone(&self.handler) }
    }
}

impl<S: DedupStore> Idempotent<S> {
    /// Creates an instance without a handler, for [`call`](Idempotent::call) and [`run`](Idempotent::run).
    ///
    /// # Errors
    /// When a setting is invalid, or the store does not support it.
    pub fn without_handler(store: S, settings: Settings) -> Result<Self, InvalidSetting> {
        Self::from_parts(Arc::new(store), (), settings)
    }
}

impl<S: DedupStore, H: Handler> Idempotent<S, H> {
    /// Wraps `handler`, and records its outcomes in `store`.
    ///
    /// # Errors
    /// When a setting is invalid, or the store does not support it.
    pub fn new(store: S, handler: H, settings: Settings) -> Result<Self, InvalidSetting> {
        Self::checked(Arc::new(store), handler, settings)
    }
}

impl<S: TransactionalStore, H: TxHandler<S>> Idempotent<S, InTx<S, H>> {
    /// Wraps `handler` so that it runs in the transaction of its outcome.
    ///
    /// # Errors
    /// When a setting is invalid, or the store does not support it.
    pub fn in_tx(store: S, handler: H, settings: Settings) -> Result<Self, InvalidSetting> {
        let store = Arc::new(store);
        Self::checked(Arc::clone(&store), InTx { store, handler }, settings)
    }
}

impl<S: DedupStore, H: BatchHandler> Idempotent<S, Batched<H>> {
    /// Wraps a batch handler. A [`Worker`](crate::worker::Worker) forms the batches, while
    /// [`process`](Idempotent::process) passes one message at a time.
    ///
    /// # Errors
    /// When a setting is invalid, or the store does not support it.
    pub fn batch(store: S, handler: H, settings: Settings) -> Result<Self, InvalidSetting> {
        Self::checked(Arc::new(store), Batched(handler), settings)
    }
}

impl<S: TransactionalStore, H: BatchTxHandler<S>> Idempotent<S, BatchedInTx<S, H>> {
    /// Like [`batch`](Idempotent::batch), with the handler running in the transaction of the batch's outcomes.
    ///
    /// # Errors
    /// When a setting is invalid, or the store does not support it.
    pub fn batch_in_tx(store: S, handler: H, settings: Settings) -> Result<Self, InvalidSetting> {
        let store = Arc::new(store);
        Self::checked(Arc::clone(&store), BatchedInTx(InTx { store, handler }), settings)
    }
}

impl<S: DedupStore, H> Idempotent<S, H> {
    pub(crate) fn from_parts(store: Arc<S>, handler: H, settings: Settings) -> Result<Self, InvalidSetting> {
        let flow = Arc::new(settings.flow(Arc::<S>::clone(&store))?);
        Ok(Self { flow, store, handler: Arc::new(handler) })
    }

    /// Returns the store.
    #[must_use]
    pub fn store(&self) -> &S {
        &self.store
    }

    /// For adapters that reject messages before they reach the handler.
    #[doc(hidden)]
    #[must_use]
    pub fn unusable_messages(&self) -> Arc<crate::flow::UnusableMessages> {
        Arc::clone(&self.flow.reports.unusable)
    }

    /// For `einmal-app`: returns the error of the latest attempt that has failed since the previous call.
    #[doc(hidden)]
    #[must_use]
    pub fn take_latest_error(&self) -> Option<String> {
        self.flow.dead_letters.take_latest_error()
    }

    /// For `einmal-app`: returns whether the mode uses the store, in which case `Settled::Passed` means a skip.
    #[doc(hidden)]
    #[must_use]
    pub fn uses_store(&self) -> bool {
        self.flow.mode.get().uses_store()
    }

    /// Returns the counters of [`Observe`](crate::Mode::Observe) mode.
    #[must_use]
    pub fn observed(&self) -> Observed {
        self.flow.reports.observer.observed()
    }
}

impl<S: DedupStore, H: Run> Idempotent<S, H> {
    fn checked(store: Arc<S>, handler: H, settings: Settings) -> Result<Self, InvalidSetting> {
        let handler = Arc::new(handler);
        let flow =
            erased::checked_flow(Arc::<S>::clone(&store), &(Arc::<H>::clone(&handler) as _), settings)?;
        Ok(Self { flow, store, handler })
    }

    /// For adapters that have their own kind of handler.
    #[doc(hidden)]
    pub fn from_run(store: S, handler: H, settings: Settings) -> Result<Self, InvalidSetting> {
        Self::checked(Arc::new(store), handler, settings)
    }

    /// Processes one delivery, and returns whether to settle it with the broker.
    ///
    /// If its [format](crate::format) yields several events, they run in order until one of them can't be settled.
    /// When all are settled, the result is that of a dead-lettered event, or else of one that ran.
    ///
    /// `cancel` stops a running handler and releases its claim, which does not count as an attempt.
    ///
    /// Once the handler has finished, this waits until the store accepts its outcome. After `cancel` has fired, it
    /// waits only until the lease ends. The outcome is then retried in the background for as long as the process
    /// lives.
    ///
    /// # Cancel safety
    /// Dropping the future stops a running handler. Its key can be claimed again when the lease has ended, and the
    /// next attempt is told about the interruption. The outcome of a finished handler is still stored in the
    /// background, unless it is part of a transaction, which is rolled back.
    pub async fn process(&self, delivery: &Delivery, cancel: &CancellationToken) -> Disposition {
        erased::process(&self.flow, &*self.handler, delivery, cancel).await
    }
}

//! [`handler`], which turns an async function into a handler, and [`IntoHandler`], which connects every kind of
//! handler to a store.

mod batch;
mod output;
mod prepare;
mod signature;
mod single;

use std::error::Error;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use einmal::{DedupStore, Failure, Handler, Run};

pub use self::output::IntoReply;
use self::signature::{Arguments, Function, Order};
use crate::error::{Classifier, classify};
use crate::middleware::{Layered, Next};

/// A handler that can run on the store `S`: the result of [`handler`], a [`Router`](crate::Router), or [`Plain`].
#[diagnostic::on_unimplemented(
    message = "this is not a handler for the store `{S}`",
    label = "not a handler for this store",
    note = "wrap an async function in `handler(..)`, and an `einmal::Handler` in `Plain(..)`",
    note = "a function that takes `Prepared<T>` needs `.prepare(..)`",
    note = "a router must end with `.unknown(..)` or `.fallback(..)`"
)]
pub trait IntoHandler<S: DedupStore>: Send + 'static {
    /// The form in which Einmal runs the handler.
    #[doc(hidden)]
    type Run: Run;

    /// Binds the handler to the store of its worker.
    #[doc(hidden)]
    fn into_run(self, store: &S) -> Self::Run;
}

/// Adapts an existing [`einmal::Handler`]. For a new handler, use [`handler`].
///
#[cfg_attr(all(doctest, not(feature = "kafka")), doc = "```text")]
#[cfg_attr(any(not(doctest), feature = "kafka"), doc = "```")]
/// use einmal_app::{Context, Failure, Kafka, Service, types::Plain};
///
/// async fn record(context: Context) -> Result<(), Failure> {
///     println!("{} bytes", context.payload().len());
///     Ok(())
/// }
///
/// # let store = einmal::MemoryStore::default();
/// let payments = Kafka::new("localhost:9092").subscribe("payments", "ledger");
/// let service = Service::builder(store).consume(payments, Plain(record));
/// ```
#[derive(Clone, Debug)]
pub struct Plain<H>(pub H);

impl<S: DedupStore, H: Handler> IntoHandler<S> for Plain<H> {
    type Run = H;

    fn into_run(self, _: &S) -> H {
        self.0
    }
}

/// Turns an async function into a handler.
///
/// The function's arguments decide which kind of handler it is:
///
/// | arguments | kind |
/// |---|---|
/// | up to eight [extractors](crate::extract) | plain |
/// | extractors, then `&mut Tx` | transactional |
/// | `Vec<extractor>`, optionally `State<T>` | batch |
/// | `Vec<extractor>`, optionally `State<T>`, then `&mut Tx` | transactional batch |
///
/// `Tx` is the store's transaction, such as `SledTx` or sqlx's `PgTransaction<'static>`. Writes to it are committed
/// together with the message's outcome. [`Service::consume`](crate::Service::consume) accepts every kind. Without a
/// service, a worker's builder takes them in `build`, `build_in_tx`, `build_batch` and `build_batch_in_tx`.
///
/// The function returns a `Result` of `()` or another [reply](IntoReply). Its error can be `anyhow::Error`, a boxed
/// error, any `Error`, or a [`Failure`]. An error is retried, unless it is [marked](crate::ResultExt) or
/// [classified](HandlerFn::classify).
///
/// ```
/// use einmal_app::{Json, Message, Sender, State, handler};
///
/// async fn charge(Json(cents): Json<i64>, State(fee): State<i64>, out: Sender) -> anyhow::Result<()> {
///     out.send(Message::to("receipts").json(&(cents - fee))?)?;
///     Ok(())
/// }
///
/// let charge = handler(charge).with_state(30);
/// ```
///
/// # Batches
///
/// A batch function takes one element for each message, such as `Vec<Json<Row>>` or `Vec<(MessageId, Json<Row>)>`.
/// It returns `Ok(())` if all messages succeeded, or a `Vec` with a `Result` for each message. If it returns an error,
/// the batch is bisected until the failing message is isolated. A message that can't be extracted fails by itself, and
/// the function never sees it. See [`BatchHandler`](einmal::BatchHandler) for the details.
pub fn handler<F, Args, Roles, Kind, St>(function: F) -> HandlerFn<F, Args, Kind, St>
where
    F: Function<Args>,
    Args: Arguments<Roles, St>,
    Roles: Order<Kind = Kind>,
{
    HandlerFn { function, state: (), classifiers: Vec::new(), signature: PhantomData }
}

/// An async function as a handler. See [`handler`].
///
/// The compiler infers the type parameters. `St` is the state that the function needs, and `Given` is the state that
/// it has been given. To return a handler from a function, write `impl IntoHandler<YourStore>`.
#[must_use]
pub struct HandlerFn<F, Args, Kind, St, Given = ()> {
    function: F,
    state: Given,
    classifiers: Vec<Classifier>,
    signature: Types<(Args, Kind, St)>,
}

/// Names types without owning values of them, so they don't affect `Send` and `Sync`.
type Types<T> = PhantomData<fn() -> T>;

impl<F, Args, Kind, St> HandlerFn<F, Args, Kind, St> {
    /// Provides the value for the function's [`State`](crate::State) argument.
    pub fn with_state(self, state: St) -> HandlerFn<F, Args, Kind, St, St> {
        HandlerFn { function: self.function, state, classifiers: self.classifiers, signature: PhantomData }
    }
}

impl<F, Args, Kind, St, Given> HandlerFn<F, Args, Kind, St, Given> {
    /// Decides what happens to errors that would otherwise be retried.
    ///
    /// `classifier` is called with the error and then with each of its causes, until it returns a [`Failure`]. That
    /// failure ends the attempt, with the whole error as its cause. Errors of the commit itself, such as a deferred
    /// constraint, are not classified.
    ///
    #[cfg_attr(all(doctest, not(feature = "sqlx")), doc = "```text")]
    #[cfg_attr(any(not(doctest), feature = "sqlx"), doc = "```")]
    /// # use einmal_app::{Failure, handler};
    /// # async fn record(tx: &mut sqlx::PgTransaction<'static>) -> anyhow::Result<()> { Ok(()) }
    /// let record = handler(record).classify(|error| {
    ///     let error = error.downcast_ref::<sqlx::Error>()?.as_database_error()?;
    ///     error.is_foreign_key_violation().then(|| Failure::reject("the account does not exist"))
    /// });
    /// # fn check(_: impl einmal_app::IntoHandler<einmal_app::postgres::Inbox<sqlx::PgPool>>) {}
    /// # check(record);
    /// ```
    pub fn classify(
        mut self,
        classifier: impl Fn(&(dyn Error + 'static)) -> Option<Failure> + Send + Sync + 'static,
    ) -> Self {
        self.classifiers.push(Arc::new(classifier));
        self
    }

    /// Wraps the handler in a `tower` layer. Call this last. See [`middleware`](crate::middleware).
    pub fn layer<L: tower_layer::Layer<Next>>(self, layer: L) -> Layered<Self, L::Service> {
        Layered::new(self, &layer)
    }

    fn classified(&self, failure: Failure) -> Failure {
        classify(&self.classifiers, failure)
    }
}

impl<F: Clone, Args, Kind, St, Given: Clone> Clone for HandlerFn<F, Args, Kind, St, Given> {
    fn clone(&self) -> Self {
        let function = self.function.clone();
        let state = self.state.clone();
        Self { function, state, classifiers: self.classifiers.clone(), signature: PhantomData }
    }
}

impl<F, Args, Kind, St, Given> fmt::Debug for HandlerFn<F, Args, Kind, St, Given> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HandlerFn({})", std::any::type_name::<F>())
    }
}

/// A handler whose functions can be given a classifier. They apply it themselves, because the store replaces its
/// client's errors as soon as a function has returned.
pub trait Classify {
    /// Adds `classifier` after those that the functions have already.
    fn add_classifier(&mut self, classifier: &Classifier);
}

impl<F, Args, Kind, St, Given> Classify for HandlerFn<F, Args, Kind, St, Given> {
    fn add_classifier(&mut self, classifier: &Classifier) {
        self.classifiers.push(Arc::clone(classifier));
    }
}

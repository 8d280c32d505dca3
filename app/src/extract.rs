//! Extractors, the arguments of a [handler function](crate::handler()).
//!
//! | argument | provides |
//! |---|---|
//! | [`Json<T>`] | The payload, deserialized. |
//! | [`Form<T>`] | The payload, deserialized from a URL-encoded form. |
//! | [`Bytes`] | The raw payload, which is empty for a tombstone. |
//! | [`State<T>`] | A clone of the value passed to [`with_state`](crate::HandlerFn::with_state). |
//! | [`MessageId`] | The ID by which duplicates are recognized. |
//! | [`Headers`] | The message's headers. |
//! | [`Attempt`] | The number of this attempt. |
//! | [`Sender`] | The outbox. |
//! | [`Steps`] | Steps, whose results are stored so that a retry skips them. |
//! | [`Context`] | All of the above, and more. |
//! | [`FailedMessage`] | The message that was dead-lettered, in a job from [`on_dead_letter`](crate::Consumer::on_dead_letter). |
//!
//! If the consumer has a [format](crate::Consumer::format), `Json<T>`, `Form<T>` and `Bytes` read the decoded data.
//!
//! With the feature `http`, axum's `Json`, `Form` and `State` work in the same way.
//!
//! Implement [`FromContext`] to write your own.

mod form;

use std::ops::Deref;

use bytes::Bytes;
use einmal::outbox::Sender;
use einmal::{Context, Delivery, Failure, Header, MessageId};
use serde::de::DeserializeOwned;

use crate::error::to_failure;

pub use einmal::jobs::FailedMessage;
pub use form::Form;

/// An extractor: a value that is taken from the message, or from the handler's state of type `S`.
///
/// Extractors are synchronous, because they can run while a transaction is open. Make slow calls in a
/// [`prepare`](crate::HandlerFn::prepare) function.
///
/// ```
/// use einmal_app::extract::{FromContext, Headers};
/// use einmal_app::{Context, Failure};
///
/// struct Tenant(String);
///
/// impl<S> FromContext<S> for Tenant {
///     fn from_context(context: &Context, state: &S) -> Result<Self, Failure> {
///         let headers = Headers::from_context(context, state)?;
///         let tenant = headers.get("tenant").ok_or_else(|| Failure::reject("the header `tenant` is missing"))?;
///         Ok(Self(tenant.to_owned()))
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an extractor",
    note = "use `einmal_app::Json<T>` for the payload and `einmal_app::State<T>` for shared state (a handler has one state type)",
    note = "axum's `Json` and `State` need the feature `http` of einmal-app and axum 0.8; otherwise, and for actix-web's `Json` and `Data`, use `einmal_app::Json` and `einmal_app::State`",
    note = "the other extractors are `Form`, `Bytes`, `MessageId`, `Headers`, `Attempt`, `Sender`, `Steps`, `Context`, and your implementations of `FromContext`",
    note = "a handler takes a transaction as `&mut Tx`, and a batch as a `Vec` of extractors"
)]
pub trait FromContext<S>: Sized + Send + 'static {
    /// Whether this is or contains [`Steps`], so that a transactional handler that takes it can be refused.
    #[doc(hidden)]
    const __PRIVATE_HAS_STEPS: bool = false;

    /// Extracts the value.
    ///
    /// # Errors
    /// The failure ends the attempt, and the handler is not called. Return [`Failure::reject`] if a retry would not
    /// help.
    fn from_context(context: &Context, state: &S) -> Result<Self, Failure>;
}

/// The payload, deserialized from JSON. As a handler's result, the value is stored as JSON for duplicates.
///
/// A payload that is not JSON of type `T` is dead-lettered immediately. The reason has the path of the faulty field,
/// and the expected and the found type, but none of the content.
///
/// ```
/// use einmal_app::{Json, handler};
///
/// #[derive(serde::Deserialize)]
/// struct Order {
///     prices: Vec<i64>,
/// }
///
/// async fn total(Json(order): Json<Order>) -> anyhow::Result<Json<i64>> {
///     Ok(Json(order.prices.iter().sum()))
/// }
///
/// let total = handler(total);
/// # einmal_app::testing::Harness::new(total);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Json<T>(pub T);

impl<S, T: DeserializeOwned + Send + 'static> FromContext<S> for Json<T> {
    fn from_context(context: &Context, _: &S) -> Result<Self, Failure> {
        context.json().map(Self)
    }
}

#[cfg(feature = "http")]
impl<S, T: DeserializeOwned + Send + 'static> FromContext<S> for axum::Json<T> {
    fn from_context(context: &Context, _: &S) -> Result<Self, Failure> {
        context.json().map(Self)
    }
}

/// The value passed to [`with_state`](crate::HandlerFn::with_state).
///
/// It is cloned for every message, so put large state in an `Arc`.
///
/// ```
/// use std::sync::Arc;
///
/// use einmal_app::{Json, State, handler};
///
/// struct Pricing {
///     fee: i64,
/// }
///
/// async fn charge(Json(cents): Json<i64>, State(pricing): State<Arc<Pricing>>) {
///     println!("charging {} cents", cents + pricing.fee);
/// }
///
/// let charge = handler(charge).with_state(Arc::new(Pricing { fee: 30 }));
/// # einmal_app::testing::Harness::new(charge);
/// ```
#[derive(Clone, Copy, Debug)]
pub struct State<T>(pub T);

impl<T: Clone + Send + 'static> FromContext<T> for State<T> {
    fn from_context(_: &Context, state: &T) -> Result<Self, Failure> {
        Ok(Self(state.clone()))
    }
}

#[cfg(feature = "http")]
impl<T: Clone + Send + 'static> FromContext<T> for axum::extract::State<T> {
    fn from_context(_: &Context, state: &T) -> Result<Self, Failure> {
        Ok(Self(state.clone()))
    }
}

/// The result of the [`prepare`](crate::HandlerFn::prepare) function. It must be the first argument.
#[derive(Clone, Copy, Debug)]
pub struct Prepared<T>(pub T);

/// The number of this attempt, starting at 1.
///
/// ```
/// use einmal_app::{extract::Attempt, handler};
///
/// async fn notify(Attempt(attempt): Attempt) {
///     let gateway = if attempt < 3 { "primary" } else { "backup" };
///     println!("sending through the {gateway} gateway");
/// }
///
/// let notify = handler(notify);
/// # einmal_app::testing::Harness::new(notify);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt(pub u32);

impl<S> FromContext<S> for Attempt {
    fn from_context(context: &Context, _: &S) -> Result<Self, Failure> {
        Ok(Self(context.attempt()))
    }
}

/// The message's headers. Names are case-insensitive, and if a name occurs several times, the last one counts.
///
/// ```
/// use einmal_app::{Failure, extract::Headers};
///
/// async fn import(headers: Headers) -> Result<(), Failure> {
///     let tenant = headers.get("tenant").ok_or_else(|| Failure::reject("the tenant header is missing"))?;
///     println!("importing for {tenant}");
///     Ok(())
/// }
/// # einmal_app::testing::Harness::new(einmal_app::handler(import));
/// ```
#[derive(Clone, Debug)]
pub struct Headers(Delivery);

impl Headers {
    /// Returns the value of the header `name`, or `None` if it is missing or not UTF-8.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        std::str::from_utf8(self.bytes(name)?).ok()
    }

    /// Returns the raw value of the header `name`.
    #[must_use]
    pub fn bytes(&self, name: &str) -> Option<&Bytes> {
        last_header(&self.0, name)
    }

    /// Returns all headers, in order.
    #[must_use]
    pub fn all(&self) -> &[Header] {
        self.0.headers()
    }
}

pub(crate) fn last_header<'a>(delivery: &'a Delivery, name: &str) -> Option<&'a Bytes> {
    delivery.headers().iter().rfind(|(other, _)| other.eq_ignore_ascii_case(name))?.1.as_ref()
}

impl<S> FromContext<S> for Headers {
    fn from_context(context: &Context, _: &S) -> Result<Self, Failure> {
        Ok(Self(context.delivery().clone()))
    }
}

impl<S> FromContext<S> for Bytes {
    fn from_context(context: &Context, _: &S) -> Result<Self, Failure> {
        Ok(context.delivery().data().cloned().unwrap_or_default())
    }
}

impl<S> FromContext<S> for MessageId {
    fn from_context(context: &Context, _: &S) -> Result<Self, Failure> {
        Ok(context.key().id().clone())
    }
}

impl<S> FromContext<S> for Sender {
    fn from_context(context: &Context, _: &S) -> Result<Self, Failure> {
        Ok(context.sender()?)
    }
}

/// Runs parts of a handler as steps, whose results are stored so that a retry skips them.
///
/// [`einmal::Steps`] has the rules.
///
/// This is also an axum extractor for the routes of an `Api`. Steps can't run in a transaction, so a transactional
/// handler runs them in its [`prepare`](crate::HandlerFn::prepare) function, and a route before `LazyTx::begin`. A
/// handler that takes both `Steps` and a transaction is refused when the service is built.
///
/// ```
/// use einmal_app::{Json, Steps};
///
/// # async fn charge(_: u64, _: &str) -> std::io::Result<String> { Ok(String::new()) }
/// # async fn send_receipt(_: &str) -> std::io::Result<()> { Ok(()) }
/// async fn fulfil(Json(cents): Json<u64>, steps: Steps) -> anyhow::Result<()> {
///     let charge_id = steps.run("charge", async |step| charge(cents, step.key()).await).await?;
///     // If this step fails, the retry does not charge again.
///     steps.run("receipt", async |_| send_receipt(&charge_id).await).await?;
///     Ok(())
/// }
/// # einmal_app::testing::Harness::new(einmal_app::handler(fulfil));
/// ```
#[derive(Clone, Debug)]
pub struct Steps(einmal::Steps);

impl From<einmal::Steps> for Steps {
    fn from(steps: einmal::Steps) -> Self {
        // Boxing an `anyhow::Error`, as the core crate would, hides the type of its error from classifiers.
        Self(steps.converting(|error| {
            #[cfg(any(feature = "sqlx", feature = "sqlx-0_9"))]
            crate::step_table::redact::redact(error);
            error.downcast_mut::<Option<anyhow::Error>>()?.take().map(to_failure)
        }))
    }
}

impl Deref for Steps {
    type Target = einmal::Steps;

    fn deref(&self) -> &einmal::Steps {
        &self.0
    }
}

impl<S> FromContext<S> for Steps {
    const __PRIVATE_HAS_STEPS: bool = true;

    fn from_context(context: &Context, _: &S) -> Result<Self, Failure> {
        Ok(context.steps().into())
    }
}

impl<S> FromContext<S> for Context {
    fn from_context(context: &Context, _: &S) -> Result<Self, Failure> {
        Ok(context.clone())
    }
}

macro_rules! tuple {
    ($($name:ident)*) => {
        /// Combines extractors, for example for the elements of a batch.
        impl<S, $($name: FromContext<S>),*> FromContext<S> for ($($name,)*) {
            const __PRIVATE_HAS_STEPS: bool = $($name::__PRIVATE_HAS_STEPS)||*;

            fn from_context(context: &Context, state: &S) -> Result<Self, Failure> {
                Ok(($($name::from_context(context, state)?,)*))
            }
        }
    };
}

tuple!(A B);
tuple!(A B C);
tuple!(A B C D);

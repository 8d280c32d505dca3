//! The axum extractors for the transaction, the outbox, steps, JSON and forms.

use std::any::type_name;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use anyhow::anyhow;
use async_trait::async_trait;
use axum::Extension;
use axum::extract::rejection::{FormRejection, JsonRejection};
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use einmal::outbox::Sender;
use einmal::{StoreError, TransactionalStore};
use einmal_http::{DoNotKeep, Inbox};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Error;
use crate::{Form, Json, Steps};

/// The transaction that stores the response, in a route of [`Service::api_in_tx`](crate::Service::api_in_tx). `T` is
/// the store's transaction, such as `SledTx` or sqlx's `PgTransaction<'static>`.
///
/// Einmal commits it with a response below 400, and otherwise rolls it back; [`Writes`](super::Writes) overrides that.
/// It begins before the handler runs. To make a slow call or run [`Steps`] first, take [`LazyTx`].
///
/// A panic, `DoNotKeep`, or a response that the policy does not select also rolls back. A success whose body is too
/// large to store commits, and its duplicates don't run.
///
/// PostgreSQL aborts a transaction at its first error. To succeed after an error, use a savepoint or `ON CONFLICT`, or
/// call `LazyTx::roll_back`.
///
/// If the transaction loses its connection or deadlocks, no response is stored, and a retry runs again. With your own
/// pool, Einmal can't tell a deadlock from other SQL errors, so under `ResponsePolicy::Everything`, add `DoNotKeep`
/// to that response.
pub struct Tx<T>(Box<dyn DerefMut<Target = T> + Send>);

impl<T> Deref for Tx<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for Tx<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T> fmt::Debug for Tx<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tx").finish_non_exhaustive()
    }
}

impl<S: Send + Sync, T: 'static> FromRequestParts<S> for Tx<T> {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Error> {
        let lazy = LazyTx::<T>::from_request_parts(parts, state).await?;
        lazy.begin().await.map_err(reject)
    }
}

/// Like [`Tx`], but it takes no database connection until the handler calls [`begin`](Self::begin).
pub struct LazyTx<T>(Arc<dyn Transactions<T>>);

impl<T> LazyTx<T> {
    /// Returns the request's transaction, and begins it on first use.
    ///
    /// # Errors
    /// Fails if the store can't begin it, another [`Tx`] exists, a [step](Steps) is running, or the handler has
    /// already responded.
    pub async fn begin(&self) -> Result<Tx<T>, StoreError> {
        self.0.begin().await
    }

    /// Discards the writes and messages so far, for example to continue after a failed statement.
    ///
    /// # Errors
    /// Fails if a [`Tx`] still exists.
    pub fn roll_back(&self) -> Result<(), StoreError> {
        self.0.discard()
    }
}

impl<T> Clone for LazyTx<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> fmt::Debug for LazyTx<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LazyTx").finish_non_exhaustive()
    }
}

impl<S: Send + Sync, T: 'static> FromRequestParts<S> for LazyTx<T> {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Error> {
        parts.extensions.get().cloned().ok_or_else(|| {
            reject(anyhow!(
                "this {} request has no transaction of the type `{}`: pass its route to `Service::api_in_tx`, take the \
                 transaction type of the service's store, and use a method that needs a key (POST or PATCH by default)",
                parts.method,
                type_name::<T>()
            ))
        })
    }
}

/// Hides the store's type, so that a handler names only its transaction.
#[async_trait]
trait Transactions<T>: Send + Sync {
    async fn begin(&self) -> Result<Tx<T>, StoreError>;
    fn discard(&self) -> Result<(), StoreError>;
}

#[async_trait]
impl<S: TransactionalStore> Transactions<S::Tx> for Inbox<S> {
    async fn begin(&self) -> Result<Tx<S::Tx>, StoreError> {
        self.owned_tx().await.map(Tx)
    }

    fn discard(&self) -> Result<(), StoreError> {
        self.roll_back()
    }
}

pub(super) async fn offer_tx<S: TransactionalStore>(mut request: Request) -> Request {
    if let Some(inbox) = request.extensions().get::<Inbox<S>>().cloned() {
        request.extensions_mut().insert(LazyTx::<S::Tx>(Arc::new(inbox)));
    }
    request
}

/// The [`Sender`] of a request to an [`Api`](super::Api). Its messages and jobs are stored with the response, and
/// discarded if that is an error.
///
/// While a job queue that the API has sent to is full, a route that takes this responds with 503.
#[derive(Clone, Debug)]
pub struct Out(pub Sender);

impl Deref for Out {
    type Target = Sender;

    fn deref(&self) -> &Sender {
        &self.0
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Out {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Error> {
        let sender = parts.extensions.get::<Sender>().ok_or_else(|| {
            reject(anyhow!(
                "this {} request has no outbox: pass its route to `Service::api`, give the service a destination or a \
                 job queue, and use a method that needs a key (POST or PATCH by default)",
                parts.method
            ))
        })?;
        sender.check_job_queues().map_err(reject)?;
        Ok(Self(sender.clone()))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Steps {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Error> {
        parts.extensions.get::<einmal::Steps>().cloned().map(Self::from).ok_or_else(|| {
            reject(anyhow!(
                "this {} request has no steps: pass its route to `Service::api`, and use a method that needs a key \
                 (POST or PATCH by default)",
                parts.method
            ))
        })
    }
}

/// The handler has not run, so no response policy may store this response.
fn reject(cause: impl Into<anyhow::Error>) -> Error {
    Error::respond((Extension(DoNotKeep), Error::from(cause)))
}

/// Works like axum's `Json`, so that a program with both kinds of handler needs only one type of that name.
impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Json<T> {
    type Rejection = JsonRejection;

    async fn from_request(request: Request, state: &S) -> Result<Self, JsonRejection> {
        <axum::Json<T> as FromRequest<S>>::from_request(request, state).await.map(|json| Self(json.0))
    }
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        axum::Json(self.0).into_response()
    }
}

/// Works like axum's `Form`.
impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Form<T> {
    type Rejection = FormRejection;

    async fn from_request(request: Request, state: &S) -> Result<Self, FormRejection> {
        <axum::Form<T> as FromRequest<S>>::from_request(request, state).await.map(|form| Self(form.0))
    }
}

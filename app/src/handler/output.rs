//! What a handler function can return.

use bytes::Bytes;
use einmal::__private::adapt::AnyError;
use einmal::{Answers, Failure, Reply};
use serde::Serialize;

use crate::error::to_failure;
use crate::extract::Json;

/// The output of a handler function's future.
#[diagnostic::on_unimplemented(
    message = "a handler can't return `{Self}`",
    note = "return a `Result`, such as `anyhow::Result<()>`"
)]
pub trait Returned {
    /// The value on success.
    type Value;

    /// Converts the error into a failure.
    fn into_result(self) -> Result<Self::Value, Failure>;
}

impl<T, E: AnyError> Returned for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, Failure> {
        self.map_err(to_failure)
    }
}

impl Returned for () {
    type Value = ();

    fn into_result(self) -> Result<(), Failure> {
        Ok(())
    }
}

/// The result of a successful handler, which is stored and replayed to duplicates.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be stored as the result of a handler",
    note = "return `Ok(())`, or `Ok(einmal_app::Json(value))` to store a value for duplicates"
)]
pub trait IntoReply {
    /// Converts the value.
    ///
    /// # Errors
    /// When the value can't be serialized.
    fn into_reply(self) -> Result<Reply, Failure>;
}

impl IntoReply for () {
    fn into_reply(self) -> Result<Reply, Failure> {
        Ok(Reply::none())
    }
}

impl IntoReply for Reply {
    fn into_reply(self) -> Result<Reply, Failure> {
        Ok(self)
    }
}

impl IntoReply for Bytes {
    fn into_reply(self) -> Result<Reply, Failure> {
        Ok(Reply::bytes(self))
    }
}

impl IntoReply for String {
    fn into_reply(self) -> Result<Reply, Failure> {
        Ok(Reply::bytes(self))
    }
}

impl<T: Serialize> IntoReply for Json<T> {
    fn into_reply(self) -> Result<Reply, Failure> {
        Reply::json(&self.0)
    }
}

#[cfg(feature = "http")]
impl<T: Serialize> IntoReply for axum::Json<T> {
    fn into_reply(self) -> Result<Reply, Failure> {
        Reply::json(&self.0)
    }
}

/// The result of a successful batch handler.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be the result of a batch handler",
    note = "return `Ok(())`, or `Ok` with a `Vec` that has a `Result` for each message"
)]
pub trait IntoResults {
    /// Whether the messages of one batch can have different results.
    #[doc(hidden)]
    const IS_FOR_EACH_MESSAGE: bool = true;

    /// Returns the results for a batch of this many `messages`.
    fn into_results(self, messages: usize) -> Answers;
}

impl IntoResults for () {
    const IS_FOR_EACH_MESSAGE: bool = false;

    fn into_results(self, messages: usize) -> Answers {
        (0..messages).map(|_| Ok(Reply::none())).collect()
    }
}

impl<T: IntoReply, E: AnyError> IntoResults for Vec<Result<T, E>> {
    fn into_results(self, _: usize) -> Answers {
        self.into_iter().map(|result| result.into_result()?.into_reply()).collect()
    }
}

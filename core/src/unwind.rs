//! Catches panics in the user's code, so that a panic fails only its own message.
//!
//! Besides the handler itself, that code includes `Drop` and `Display` implementations, and functions that extract
//! IDs.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;

use crate::error::without_secrets;
use crate::message::delivery::Position;

/// Returns the result of `call`, or `None` if it panics. Use it inside the span of a message.
pub(crate) fn caught<T>(call: impl FnOnce() -> T) -> Option<T> {
    catch(None, call)
}

/// Like [`caught`], outside a span. The log line names `position`.
pub(crate) fn caught_at<T>(position: &Position, call: impl FnOnce() -> T) -> Option<T> {
    catch(Some(position), call)
}

fn catch<T>(position: Option<&Position>, call: impl FnOnce() -> T) -> Option<T> {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(value) => Some(value),
        Err(panic) => {
            let position = position.map(tracing::field::display);
            tracing::error!(position, panic = panic_text(&*panic), "the user's code panicked");
            drop_caught(panic);
            None
        }
    }
}

/// Drops `value`, and catches a panic in its `Drop`.
pub(crate) fn drop_caught<T>(value: T) {
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| drop(value))) {
        tracing::error!(panic = panic_text(&*panic), "the user's code panicked while it was dropped");
        // Dropping the panic's payload could panic again.
        std::mem::forget(panic);
    }
}

pub(crate) fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    without_secrets(text.unwrap_or("no text").to_owned())
}

/// A future that catches panics, both when it is polled and when it is dropped.
pub(crate) struct Caught<'a, T>(Option<BoxFuture<'a, T>>);

impl<'a, T> Caught<'a, T> {
    pub(crate) const fn new(future: BoxFuture<'a, T>) -> Self {
        Self(Some(future))
    }
}

impl<T> Future for Caught<'_, T> {
    type Output = std::thread::Result<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.0 {
            Some(future) => catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(context)))?.map(Ok),
            None => Poll::Pending,
        }
    }
}

impl<T> Drop for Caught<'_, T> {
    fn drop(&mut self) {
        drop_caught(self.0.take());
    }
}

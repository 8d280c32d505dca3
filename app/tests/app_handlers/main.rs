//! Tests of handler functions, their errors, routing and middleware.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "test helpers")]

mod batches;
mod common;
mod errors;
mod extractors;
mod middleware;
mod routing;
mod transactions;

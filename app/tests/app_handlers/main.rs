//! Tests of handler functions, their errors, routing and middleware.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "test helpers")]

mod batches;
mod cloud_formats;
mod debezium;
mod decoding;
mod errors;
mod extractors;
mod forms;
mod middleware;
mod routing;
mod transactions;

use einmal_test_support::handlers as common;

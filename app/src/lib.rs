//! Einmal's application layer: handlers as async functions with extractors, and a runner for them.

// Handlers
mod handler;

// The runner

pub use einmal;
pub use handler::{IntoHandler, Plain};

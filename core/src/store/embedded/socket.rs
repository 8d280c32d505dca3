//! The socket in an open store's directory, by which its owner's tools reach the store while a worker has it open.
//!
//! `file` is who may connect, `wire` what is said, `server` the worker's end and `client` the tool's. Both ends block, on
//! threads of their own: a store can be opened without a runtime, and outlive the one that opened it.

mod client;
mod file;
mod server;
#[cfg(test)]
mod tests;
mod protocol;

pub use client::SocketStore;
pub(super) use server::SocketServer;

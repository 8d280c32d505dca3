//! The Unix socket through which tools, such as the `einmal` command, access a store while a worker has it open.
//!
//! - `file` creates the socket file with safe permissions.
//! - `protocol` defines the messages.
//! - `server` is the worker's side.
//! - `client` is the tool's side.
//!
//! Both sides use blocking I/O on separate threads, because a store can be opened without an async runtime and can
//! outlive the runtime that opened it.

mod client;
mod file;
mod protocol;
mod server;
#[cfg(test)]
mod tests;

pub use client::SocketStore;
pub(super) use server::SocketServer;

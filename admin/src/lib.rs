//! Einmal's page for operators: what stands in a store, and buttons that put dead letters back safely.
//!
//! It is an axum router, at the root of a server or under any path. All that it needs is inside this crate.
//!
//! ```no_run
//! use std::net::SocketAddr;
//!
//! use einmal::MemoryStore;
//! use einmal::operator::Operator;
//! use einmal_admin::Admin;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let store = MemoryStore::default();
//! let admin = Admin::new(Operator::new(store.clone()), "orders, production")
//!     .token(std::env::var("EINMAL_ADMIN_TOKEN")?)
//!     .router()?;
//! let app = axum::Router::new().nest_service("/admin", admin);
//! let listener = tokio::net::TcpListener::bind("127.0.0.1:7411").await?;
//! axum::serve(listener, app.into_make_service_with_connect_info::<SocketAddr>()).await?;
//! # Ok(())
//! # }
//! ```
//!
//! `nest` works too, but axum then leaves `/admin/` with its last slash to the outer router.
//!
//! # Who gets in
//!
//! Nobody, unless there is a [token](Admin::token) or [your own middleware](Admin::behind_middleware). Only loopback is
//! answered until [hosts are named](Admin::host). Payloads and the values of headers are hidden until they are
//! [allowed](Admin::show_payloads_to). No `GET` changes a message, and a `POST` must come from the page itself.
//!
//! The page speaks no TLS. Beyond loopback, put it behind something that does.

// A request passes `middleware`, which asks `origin` and `tokens`, and becomes a `context`. `pages` look and `actions` change. Both
// are written with `layout`, `components` and `text`.
mod access;
mod actions;
mod admin;
mod filter;
mod middleware;
mod layout;
mod login;
mod origin;
mod pages;
mod params;
mod components;
mod problem;
mod routes;
mod text;
mod tokens;
mod context;

pub use access::{Access, Role};
pub use admin::{Admin, MIN_TOKEN_LEN};

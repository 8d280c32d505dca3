//! Einmal's admin web UI: inspect a store, and redrive dead letters safely.
//!
//! It is an axum router that works at the root of a server or under any path. All assets are embedded in this crate.
//!
//! ```no_run
//! use std::net::SocketAddr;
//!
//! use einmal::MemoryStore;
//! use einmal::operator::Operator;
//! use einmal_admin::Admin;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // In your service, use a clone of the workers' store.
//!     let store = MemoryStore::default();
//!     let admin = Admin::new(Operator::new(store), "orders, production")
//!         .token(std::env::var("EINMAL_ADMIN_TOKEN")?)
//!         .router()?;
//!     let app = axum::Router::new().nest_service("/admin", admin);
//!     let listener = tokio::net::TcpListener::bind("127.0.0.1:7411").await?;
//!     axum::serve(listener, app.into_make_service_with_connect_info::<SocketAddr>()).await?;
//!     Ok(())
//! }
//! ```
//!
//! `nest` also works, but axum then routes `/admin/`, with the trailing slash, to the outer router.
//!
//! # Access control
//!
//! Access requires a [token](Admin::token) or [your own middleware](Admin::behind_middleware). Only loopback is
//! served until you [allow other hosts](Admin::host). Payloads and header values are hidden until you [enable
//! them](Admin::show_payloads_to). A `GET` never changes a message, and a `POST` must come from the same origin.
//!
//! The router does not provide TLS. To serve it beyond loopback, put it behind a proxy that does.

#![cfg_attr(docsrs, feature(doc_cfg))]

// The main modules:
//
// - `middleware` checks each request, using `origin` and `tokens`, and creates its `RequestContext`.
// - `pages` contains the handlers that read the store, and `actions` those that change it.
// - `layout`, `components`, `chart` and `text` render the HTML.
mod access;
mod actions;
mod admin;
mod chart;
mod components;
mod context;
mod cookies;
mod filter;
mod layout;
mod login;
mod logouts;
mod middleware;
mod notice;
mod origin;
mod pages;
mod params;
mod problem;
mod routes;
mod text;
mod tokens;

pub use access::{Access, Role};
pub use admin::{Admin, MIN_TOKEN_LEN};

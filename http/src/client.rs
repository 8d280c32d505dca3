//! The other side: a client that sends one operation as often as it must, under one key.
//!
//! ```
//! use einmal_http::client::{OperationKey, SameKey};
//! use reqwest_middleware::{ClientBuilder, ClientWithMiddleware};
//!
//! # async fn pay(order: String) -> Result<(), Box<dyn std::error::Error>> {
//! let client = ClientBuilder::new(reqwest::Client::new()).with(SameKey::default()).build();
//! // What the operation is in your own books. Left out, it is a random key for each call of `send`.
//! let key = OperationKey::new("order-1041-invoice")?;
//! let receipt = client.post("https://bank.example/payments").with_extension(key).body(order).send().await?;
//! # drop(receipt);
//! # Ok(())
//! # }
//! # drop::<ClientWithMiddleware>(ClientBuilder::new(reqwest::Client::new()).build());
//! ```
//!
//! A process that dies between sending and reading the answer does not know whether there was an effect. It has to send
//! the same key again: one out of its books, or a random one that [`KeptKeys`] has kept.
//!
//! A server that answers 202 and works on is [asked until it has the final response](SameKey#long-operations).

mod accepted;
mod retryable;
mod follow;
mod stored_keys;
mod key;
mod poll;
mod same_key;

pub use stored_keys::KeptKeys;
pub use key::OperationKey;
pub use same_key::SameKey;

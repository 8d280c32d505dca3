//! The client side: a reqwest middleware that retries a request with the same idempotency key.
//!
//! ```
//! use einmal_http::client::{OperationKey, SameKey};
//! use reqwest_middleware::{ClientBuilder, ClientWithMiddleware};
//!
//! # async fn pay(order: String) -> Result<(), Box<dyn std::error::Error>> {
//! let client = ClientBuilder::new(reqwest::Client::new()).with(SameKey::default()).build();
//! // Your own identifier for the operation. Without it, each call of `send` gets a random key.
//! let key = OperationKey::new("order-1041-invoice")?;
//! let receipt = client.post("https://bank.example/payments").with_extension(key).body(order).send().await?;
//! # drop(receipt);
//! # Ok(())
//! # }
//! # drop::<ClientWithMiddleware>(ClientBuilder::new(reqwest::Client::new()).build());
//! ```
//!
//! If a process dies between sending a request and reading the response, it cannot know whether the effect happened.
//! After a restart it must send the same key again: either a key derived from its own records, or a random key stored
//! by [`KeptKeys`].
//!
//! If the server responds with 202, the middleware [polls for the final response](SameKey#long-operations).

mod accepted;
mod follow;
mod key;
mod retryable;
mod same_key;
mod stored_keys;
mod unknown;

pub use key::OperationKey;
pub use same_key::SameKey;
pub use stored_keys::KeptKeys;
pub use unknown::OutcomeUnknown;

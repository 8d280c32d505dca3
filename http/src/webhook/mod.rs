//! Receiving and sending webhooks.
//!
//! [`WebhookReceiver`] verifies a webhook's signature, claims its event ID, and runs the handler.
//! `WebhookDestination` sends signed webhooks for a relay.

mod cloud_events;
mod comparison;
#[cfg(feature = "webhook-destination")]
mod destination;
mod events;
#[cfg(feature = "webhook-keys")]
mod fetch;
mod providers;
mod receiver;
mod response;
mod verify;

#[cfg(feature = "webhook-fetch")]
pub use destination::HttpsFetcher;
#[cfg(feature = "webhook-destination")]
pub use destination::{
    AddressGuard, Endpoint, Endpoints, EndpointsError, RefusedUrl, WebhookDestination,
    WebhookDestinationBuilder,
};
pub use events::Event;
#[cfg(feature = "webhook-keys")]
pub use fetch::{Fetch, FetchError};
pub use providers::Provider;
pub use receiver::{TENANT_HEADER, WebhookReceiver, WebhookReceiverBuilder};
pub use response::Answer;
pub use verify::{Refused, Verified, Webhook};

#[cfg(test)]
mod tests;

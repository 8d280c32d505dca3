//! Webhooks: signature first, then claim, then handler. And, for a relay, the destination that sends them.

mod cloud_events;
#[cfg(feature = "webhook-destination")]
mod destination;
mod events;
mod providers;
mod receiver;
mod verify;

#[cfg(feature = "webhook-destination")]
pub use destination::{
    AddressGuard, Endpoint, Endpoints, EndpointsError, RefusedUrl, WebhookDestination,
    WebhookDestinationBuilder,
};
pub use events::Event;
pub use providers::Provider;
pub use receiver::{WebhookReceiver, WebhookReceiverBuilder};
pub use verify::{Refused, Verified, Webhook};

#[cfg(test)]
mod tests;

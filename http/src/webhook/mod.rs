//! Webhooks: signature first, then claim, then handler.

mod cloud_events;
mod events;
mod providers;
mod receiver;
mod verify;

pub use events::Event;
pub use providers::Provider;
pub use receiver::{WebhookReceiver, WebhookReceiverBuilder};
pub use verify::{Refused, Verified, Webhook};

#[cfg(test)]
mod tests;

//! The presets for Google Pub/Sub push subscriptions. A token authenticates the sender; the body is not signed.

#[cfg(feature = "webhook-keys")]
mod jwt;

use einmal::InvalidSetting;
use serde::Deserialize;

use super::token::{TOKEN_PARAMETER, Tokens};
use super::{DAY, Provider, ids};
use crate::webhook::{Verified, Webhook};

impl Provider {
    /// Creates a provider for a Google Pub/Sub push subscription without authentication. Its URL must end in
    /// `?token=…` with one of `tokens`, which you choose. For an authenticated subscription, use `pubsub` (feature
    /// `webhook-keys`).
    ///
    /// The event ID is `messageId`, qualified by the subscription. The handler gets the body unchanged, so
    /// `message.data` is base64. A subscription with payload unwrapping must enable "write metadata", or its messages
    /// have no ID.
    ///
    /// # Errors
    /// Fails if there is no token, or a token is empty.
    pub fn pubsub_with_token<T: AsRef<str>>(
        tokens: impl IntoIterator<Item = T>,
    ) -> Result<Self, InvalidSetting> {
        let tokens = Tokens::new("tokens", tokens)?;
        let check =
            move |_: &Self, webhook: &Webhook<'_>| tokens.verify(webhook).map(|()| identify_message(webhook));
        Ok(Self::with_check("pubsub", check).with_pubsub_defaults())
    }

    fn with_pubsub_defaults(self) -> Self {
        // Allows for 10 MB of data in base64, plus attributes.
        Self { max_body: 16 << 20, ..self }.repeats_for(7 * DAY).secret_query(TOKEN_PARAMETER)
    }
}

#[derive(Deserialize)]
struct Wrapped {
    message: Message,
    #[serde(default)]
    subscription: String,
}

#[derive(Deserialize)]
struct Message {
    // Pub/Sub sends both spellings, which a serde alias would reject as a duplicate field.
    #[serde(rename = "messageId")]
    id: Option<String>,
    message_id: Option<String>,
}

/// Extracts the event ID from the headers of an unwrapped message, or else from the JSON envelope.
fn identify_message(webhook: &Webhook<'_>) -> Verified {
    if let Ok(id) = webhook.header("x-goog-pubsub-message-id") {
        let subscription = webhook.header("x-goog-pubsub-subscription-name").unwrap_or_default();
        return Verified::Event(ids::qualified(subscription, id));
    }
    let wrapped = einmal::__private::json::read::<Wrapped>(webhook.body).ok();
    Verified::Event(
        wrapped.and_then(|it| ids::qualified(&it.subscription, &it.message.id.or(it.message.message_id)?)),
    )
}

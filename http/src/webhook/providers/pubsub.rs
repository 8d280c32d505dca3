//! Push subscriptions of Google Pub/Sub. What shows the sender is a token beside the body, which is not signed.

#[cfg(feature = "webhook-keys")]
mod jwt;

use einmal::InvalidSetting;
use serde::Deserialize;

use super::token::{TOKEN, Tokens};
use super::{DAY, Provider, ids};
use crate::webhook::{Verified, Webhook};

impl Provider {
    /// A push subscription of Google Pub/Sub without authentication, whose URL ends with `?token=…`: one of `tokens`, which
    /// you choose. For one with authentication take `pubsub` (feature `webhook-keys`).
    ///
    /// The id is `messageId`, within its subscription. The handler gets the body as it came: `message.data` is base64. A
    /// subscription that unwraps its payloads must write their metadata, or they have no id.
    ///
    /// # Errors
    /// When there is no token, or an empty one.
    pub fn pubsub_with_token<T: AsRef<str>>(
        tokens: impl IntoIterator<Item = T>,
    ) -> Result<Self, InvalidSetting> {
        let tokens = Tokens::new("tokens", tokens)?;
        let check =
            move |_: &Self, webhook: &Webhook<'_>| tokens.verify(webhook).map(|()| message(webhook));
        Ok(Self::with_check("pubsub", check).with_pubsub_defaults())
    }

    fn with_pubsub_defaults(self) -> Self {
        // 10 MB in base64, and attributes.
        Self { max_body: 16 << 20, ..self }.repeats_for(7 * DAY).secret_query(TOKEN)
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
    // It sends both spellings, which an alias would take for one member twice.
    #[serde(rename = "messageId")]
    id: Option<String>,
    message_id: Option<String>,
}

fn message(webhook: &Webhook<'_>) -> Verified {
    if let Ok(id) = webhook.header("x-goog-pubsub-message-id") {
        let subscription = webhook.header("x-goog-pubsub-subscription-name").unwrap_or_default();
        return Verified::Event(ids::qualified(subscription, id));
    }
    let wrapped = einmal::json::read::<Wrapped>(webhook.body).ok();
    Verified::Event(
        wrapped.and_then(|it| ids::qualified(&it.subscription, &it.message.id.or(it.message.message_id)?)),
    )
}

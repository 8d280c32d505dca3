//! Discord, which signs by ed25519, and sends wrong signatures on purpose to see a 401.

use std::time::Duration;

use ed25519_dalek::VerifyingKey;
use einmal::InvalidSetting;
use http::{HeaderValue, StatusCode, header};

use super::{Provider, decoded, ids};
use crate::webhook::verify::hex;
use crate::webhook::{Answer, Refused, Verified, Webhook};

const REPEATS_FOR: Duration = Duration::from_secs(600);

impl Provider {
    /// Discord's webhook events. `public_keys` are the application's, in hex. An event has no id: its content, which holds
    /// its time, is taken for one. `PING` is answered without a handler. A signature may be 15 min old, since a repeat may
    /// keep the first.
    ///
    /// # Errors
    /// When there is no key, or one is none of ed25519.
    pub fn discord<T: AsRef<str>>(public_keys: impl IntoIterator<Item = T>) -> Result<Self, InvalidSetting> {
        // It asks for a content type, though there is no content.
        let received = Answer::empty(StatusCode::NO_CONTENT)
            .header(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        let pong = received.clone();
        let discord =
            signed("discord", public_keys, move |webhook| match webhook.id_at("/type").as_deref() {
                Some("0") => Verified::Handshake(pong.clone()),
                _ => Verified::Event(ids::from_object(webhook, &[])),
            })?;
        Ok(discord.received(received).repeats_for(REPEATS_FOR).tolerance(Duration::from_secs(900)))
    }

    /// Discord's interactions, such as commands: the id is the member `id` of the body. It reads the answer, and does not
    /// send again. `PING` is answered without a handler.
    ///
    /// # Errors
    /// As for [`discord`](Provider::discord).
    pub fn discord_interactions<T: AsRef<str>>(
        public_keys: impl IntoIterator<Item = T>,
    ) -> Result<Self, InvalidSetting> {
        let classify = |webhook: &Webhook<'_>| match webhook.id_at("/type").as_deref() {
            Some("1") => Verified::Handshake(Answer::json(r#"{"type":1}"#)),
            _ => Verified::Event(webhook.id_at("/id")),
        };
        let discord = signed("discord-interactions", public_keys, classify)?;
        Ok(discord.reading("application/json").repeats_for(Duration::ZERO).comes_back(false))
    }
}

fn signed<T: AsRef<str>>(
    name: &str,
    public_keys: impl IntoIterator<Item = T>,
    classify: impl Fn(&Webhook<'_>) -> Verified + Send + Sync + 'static,
) -> Result<Provider, InvalidSetting> {
    let mut discord = Provider::with_check(name, move |provider, webhook| {
        let time = webhook.header("x-signature-timestamp")?;
        webhook.signed_at(time, "x-signature-timestamp", provider.tolerance)?;
        let signature = hex(webhook.header("x-signature-ed25519")?).unwrap_or_default();
        let is_valid = provider.keys.signed_ed25519(&[time.as_bytes(), webhook.body], &signature);
        if is_valid { Ok(classify(webhook)) } else { Err(Refused::Signature) }
    });
    let problem = "must be the application's public keys, 64 hex digits each, not its token or its secret";
    let read = |text: &str| VerifyingKey::from_bytes(&hex(text)?.try_into().ok()?).ok();
    discord.keys.public = decoded("public_keys", public_keys, problem, read)?;
    Ok(discord)
}

//! The Zoom preset. Zoom's handshake requires the receiver to sign a token.

use std::time::Duration;

use einmal::InvalidSetting;
use serde_json::json;

use super::{HOUR, Provider, ids};
use crate::webhook::verify::decode_hex;
use crate::webhook::{Answer, Refused, Verified, Webhook};

impl Provider {
    /// Creates a provider for Zoom, from the app's secret tokens.
    ///
    /// Events have no ID, so they are identified by their content, which includes a timestamp.
    /// `endpoint.url_validation` is handled without calling the handler. A signature may be 2 h old, because a
    /// redelivery may reuse the original signature.
    ///
    /// # Errors
    /// Fails if there is no secret, or a secret is empty.
    pub fn zoom<T: AsRef<str>>(secret_tokens: impl IntoIterator<Item = T>) -> Result<Self, InvalidSetting> {
        let zoom = Self::with_secrets("zoom", secret_tokens, check)?;
        Ok(zoom.repeats_for(Duration::from_secs(85 * 60)).tolerance(2 * HOUR))
    }
}

fn check(provider: &Provider, webhook: &Webhook<'_>) -> Result<Verified, Refused> {
    let time = webhook.header("x-zm-request-timestamp")?;
    webhook.signed_at(time, "x-zm-request-timestamp", provider.tolerance)?;
    let signature =
        webhook.header("x-zm-signature")?.strip_prefix("v0=").and_then(decode_hex).unwrap_or_default();
    let signed: [&[u8]; 4] = [b"v0:", time.as_bytes(), b":", webhook.body];
    // Verify handshakes too. Otherwise an attacker could use the handshake to get any text signed, including a forged
    // event.
    let secret = provider.keys.secrets.iter().find(|secret| Webhook::is_signed(secret, &signed, &signature));
    let secret = secret.ok_or(Refused::Signature)?;
    if webhook.member("event").is_some_and(|event| event == "endpoint.url_validation") {
        let plain = webhook.id_at("/payload/plainToken").ok_or(Refused::Events)?;
        let encrypted = hex::encode(Webhook::sign(secret, &[plain.as_bytes()]));
        let body = json!({ "plainToken": plain, "encryptedToken": encrypted });
        return Ok(Verified::Handshake(Answer::json(body.to_string())));
    }
    Ok(Verified::Event(ids::from_object(webhook, &["download_token"])))
}

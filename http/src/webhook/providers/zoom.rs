//! Zoom, whose handshake asks for a signature of ours.

use std::time::Duration;

use einmal::InvalidSetting;
use serde_json::json;

use super::{HOUR, Provider, ids};
use crate::webhook::verify::hex;
use crate::webhook::{Answer, Refused, Verified, Webhook};

impl Provider {
    /// Zoom. `secret_tokens` are the app's. An event has no id: its content, which holds its time, is taken for one.
    /// `endpoint.url_validation` is answered without a handler. A signature may be 2 h old, since a repeat may keep the
    /// first.
    ///
    /// # Errors
    /// When there is no secret, or an empty one.
    pub fn zoom<T: AsRef<str>>(secret_tokens: impl IntoIterator<Item = T>) -> Result<Self, InvalidSetting> {
        let zoom = Self::with_secrets("zoom", secret_tokens, check)?;
        Ok(zoom.repeats_for(Duration::from_secs(85 * 60)).tolerance(2 * HOUR))
    }
}

fn check(provider: &Provider, webhook: &Webhook<'_>) -> Result<Verified, Refused> {
    let time = webhook.header("x-zm-request-timestamp")?;
    webhook.signed_at(time, "x-zm-request-timestamp", provider.tolerance)?;
    let signature = webhook.header("x-zm-signature")?.strip_prefix("v0=").and_then(hex).unwrap_or_default();
    let signed: [&[u8]; 4] = [b"v0:", time.as_bytes(), b":", webhook.body];
    // Before the handshake too: it would sign any text for a stranger, a forged event among them.
    let secret = provider.keys.secrets.iter().find(|secret| Webhook::is_signed(secret, &signed, &signature));
    let secret = secret.ok_or(Refused::Signature)?;
    if webhook.member("event").is_some_and(|event| event == "endpoint.url_validation") {
        let plain = webhook.id_at("/payload/plainToken").ok_or(Refused::Events)?;
        let encrypted = ids::to_hex(&Webhook::sign(secret, &[plain.as_bytes()]));
        let answer = json!({ "plainToken": plain, "encryptedToken": encrypted });
        return Ok(Verified::Handshake(Answer::json(answer.to_string())));
    }
    Ok(Verified::Event(ids::from_object(webhook, &["download_token"])))
}

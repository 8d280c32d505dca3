//! Adyen, which signs some fields of each item of a payment's webhook, and the whole body of its others.

use einmal::InvalidSetting;
use serde_json::Value;

use super::{DAY, Provider, decoded, ids};
use crate::webhook::verify::{base64, hex};
use crate::webhook::{Answer, Refused, Verified, Webhook};

/// In the order in which they are signed.
const SIGNED: [&str; 8] = [
    "/pspReference",
    "/originalReference",
    "/merchantAccountCode",
    "/merchantReference",
    "/amount/value",
    "/amount/currency",
    "/eventCode",
    "/success",
];

impl Provider {
    /// Adyen, in JSON. `keys` are HMAC keys, in hex. The handler gets one element of `notificationItems` at a time.
    ///
    /// Of an item only these are signed, and they are its id: `pspReference`, `originalReference`, `merchantAccountCode`,
    /// `merchantReference`, `amount`, `eventCode` and `success`. Webhooks with the header `hmacsignature` (platforms,
    /// management, tokens) are signed as a whole, and their content is their id.
    ///
    /// # Errors
    /// When there is no key, or one is not hex.
    pub fn adyen<T: AsRef<str>>(keys: impl IntoIterator<Item = T>) -> Result<Self, InvalidSetting> {
        let mut adyen = Self::with_check("adyen", check);
        let problem = "must be Adyen's HMAC keys, in hex: is one cut off, or an API key?";
        adyen.keys.secrets = decoded("keys", keys, problem, hex)?;
        // An endpoint that was set up before any 2xx was enough still needs this body.
        Ok(adyen.repeats_for(30 * DAY).received(Answer::text("[accepted]")))
    }
}

fn check(provider: &Provider, webhook: &Webhook<'_>) -> Result<Verified, Refused> {
    if let Ok(signature) = webhook.header("hmacsignature") {
        provider.check_hmac(base64(signature), &[webhook.body])?;
        return Ok(Verified::Event(ids::from_object(webhook, &[])));
    }
    // Without an item nothing is signed: a stranger must get no dead letter out of it.
    let mut events = webhook.split_events("/notificationItems").unwrap_or_default();
    if events.is_empty() {
        return Err(Refused::Signature);
    }
    for event in &mut events {
        let element: Value = einmal::json::read(&event.payload).map_err(|_| Refused::Signature)?;
        let field = |pointer: &str| match element.pointer(&format!("/NotificationRequestItem{pointer}")) {
            Some(Value::String(text)) => text.clone(),
            None | Some(Value::Null) => String::new(),
            Some(other) => other.to_string(),
        };
        let signed = SIGNED.map(field).join(":");
        provider.check_hmac(base64(&field("/additionalData/hmacSignature")), &[signed.as_bytes()])?;
        // Of the signed text alone: a colon that is moved from one field to the next makes no new event.
        let reference = signed.split(':').next().unwrap_or_default();
        event.id = ids::qualified(reference, &ids::hash(signed.as_bytes()));
    }
    Ok(Verified::Events(events))
}

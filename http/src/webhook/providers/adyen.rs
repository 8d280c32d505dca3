//! The Adyen preset. Adyen signs selected fields of each item in a payment webhook, and the whole body of other
//! webhooks.

use einmal::InvalidSetting;
use serde_json::Value;

use super::{DAY, Provider, decode_all, ids};
use crate::webhook::verify::{decode_base64, decode_hex};
use crate::webhook::{Answer, Refused, Verified, Webhook};

/// The signed fields of an item, in signing order.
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
    /// Creates a provider for Adyen's JSON webhooks, from HMAC keys in hex. The handler gets one element of
    /// `notificationItems` at a time.
    ///
    /// Only these fields of an item are signed, and together they form its ID: `pspReference`, `originalReference`,
    /// `merchantAccountCode`, `merchantReference`, `amount`, `eventCode` and `success`. Webhooks with an
    /// `hmacsignature` header (platforms, management, tokens) are signed as a whole, and are identified by their
    /// content.
    ///
    /// The acknowledgement has the body `[accepted]`.
    ///
    /// # Errors
    /// Fails if there is no key, or a key is not hex.
    pub fn adyen<T: AsRef<str>>(keys: impl IntoIterator<Item = T>) -> Result<Self, InvalidSetting> {
        let mut adyen = Self::with_check("adyen", check);
        let problem = "must be Adyen's HMAC keys in hex; check that none is truncated or is an API key";
        adyen.keys.secrets = decode_all("keys", keys, problem, decode_hex)?;
        // Endpoints that were configured before Adyen accepted any 2xx still require this body.
        Ok(adyen.repeats_for(30 * DAY).received(Answer::text("[accepted]")))
    }
}

fn check(provider: &Provider, webhook: &Webhook<'_>) -> Result<Verified, Refused> {
    if let Ok(signature) = webhook.header("hmacsignature") {
        provider.check_hmac(decode_base64(signature), &[webhook.body])?;
        return Ok(Verified::Event(ids::from_object(webhook, &[])));
    }
    // A body without items has no signature. Refuse it, so that an unauthenticated request cannot create a
    // dead letter. It is refused as unsigned, because a wrong signature would count against the health.
    let mut events = webhook.split_events("/notificationItems").unwrap_or_default();
    if events.is_empty() {
        return Err(Refused::Header("hmacsignature"));
    }
    for event in &mut events {
        // Half an emoji in an unsigned field must not hide the signature.
        let repaired = einmal::__private::json::repaired(&event.payload);
        let element: Value = einmal::__private::json::read(repaired.as_deref().unwrap_or(&event.payload))
            .map_err(|_| Refused::Signature)?;
        let field = |pointer: &str| match element.pointer(&format!("/NotificationRequestItem{pointer}")) {
            Some(Value::String(text)) => text.clone(),
            None | Some(Value::Null) => String::new(),
            Some(other) => other.to_string(),
        };
        let signed = SIGNED.map(field).join(":");
        provider.check_hmac(decode_base64(&field("/additionalData/hmacSignature")), &[signed.as_bytes()])?;
        // Derive the ID from the signed text only, so that moving a colon between fields cannot create a new event.
        let reference = signed.split(':').next().unwrap_or_default();
        event.id = ids::qualified(reference, &ids::hash(signed.as_bytes()));
    }
    Ok(Verified::Events(events))
}

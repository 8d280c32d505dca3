//! The Twilio preset. Twilio signs the URL and the form fields.

use einmal::InvalidSetting;
use einmal::connect::unquoted;
use http::Uri;
use sha2::{Digest, Sha256};

use super::{HOUR, Provider};
use crate::webhook::verify::{Refused, Verified, decode_base64, decode_hex};

impl Provider {
    /// Creates a provider for Twilio. The event ID is `i-twilio-idempotency-token`, or else `MessageSid` with
    /// `MessageStatus`.
    ///
    /// The handler's result is sent to Twilio as TwiML, and duplicates get the same result. Only POST is supported.
    ///
    /// `url` must be the URL configured in Twilio, with or without its port. Twilio includes that URL in the
    /// signature. It can't be taken from the request, because a reverse proxy changes it.
    ///
    /// # Errors
    /// Fails if there is no token, a token is empty, or `url` is not an absolute URL.
    pub fn twilio<T: AsRef<str>>(
        tokens: impl IntoIterator<Item = T>,
        url: impl Into<String>,
    ) -> Result<Self, InvalidSetting> {
        let problem = "must be the full URL configured in Twilio, such as https://example.com/hook";
        let urls = variants(&url.into()).ok_or_else(|| InvalidSetting::new("url", problem))?;
        let twilio = Self::with_secrets("twilio", tokens, move |provider, webhook| {
            let signature = decode_base64(webhook.header("x-twilio-signature")?);
            let query = webhook.uri.query();
            let find = |pairs: &[(String, String)], name: &str| {
                pairs.iter().find(|(key, _)| key == name).map(|(_, value)| value.clone())
            };
            let in_query = pairs(query.unwrap_or_default().as_bytes());
            let form = match find(&in_query, "bodySHA256") {
                // If the body is not a form, only its hash is signed.
                Some(hash) => {
                    if decode_hex(&hash).is_none_or(|hash| hash[..] != Sha256::digest(webhook.body)[..]) {
                        return Err(Refused::Signature);
                    }
                    Vec::new()
                }
                None => pairs(webhook.body),
            };
            let is_valid = |url: &String| {
                let mut signed = vec![url.as_bytes()];
                signed.extend(query.into_iter().flat_map(|query| ["?", query]).map(str::as_bytes));
                signed.extend(form.iter().flat_map(|(key, value)| [key.as_bytes(), value.as_bytes()]));
                signature.as_ref().is_some_and(|signature| provider.keys.verify_hmac_sha1(&signed, signature))
            };
            if !urls.iter().any(is_valid) {
                return Err(Refused::Signature);
            }
            let message_status_id =
                || Some(format!("{}/{}", find(&form, "MessageSid")?, find(&form, "MessageStatus")?));
            let token = webhook.header("i-twilio-idempotency-token").ok().map(str::to_owned);
            match token.or_else(message_status_id) {
                // Event Streams can send several events in one array.
                None if einmal::__private::json::without_mark(webhook.body).starts_with(b"[") => {
                    webhook.events("", |event| event.member("id"))
                }
                id => Ok(Verified::Event(id)),
            }
        })?;
        // Event Streams redeliver for 4 h. Other webhooks are retried only if their URL has a retry override.
        Ok(twilio.reading("text/xml").repeats_for(4 * HOUR).comes_back(false))
    }
}

/// Returns the forms of `url` that Twilio may have signed. Twilio drops credentials, and depending on the product it
/// keeps, adds or drops the port.
fn variants(url: &str) -> Option<Vec<String>> {
    let given = unquoted(url).split(['?', '#']).next()?;
    let uri: Uri = given.parse().ok()?;
    let scheme = uri.scheme_str()?;
    let host = uri.host()?;
    let path = uri.path();
    let port = uri.port_u16().unwrap_or(if scheme == "https" { 443 } else { 80 });
    let mut all =
        vec![format!("{scheme}://{host}{path}"), given.to_owned(), format!("{scheme}://{host}:{port}{path}")];
    all.dedup();
    Some(all)
}

/// Returns the pairs of a form as Twilio signs them: sorted and without duplicates.
fn pairs(form: &[u8]) -> Vec<(String, String)> {
    let mut pairs: Vec<(String, String)> = form_urlencoded::parse(form).into_owned().collect();
    pairs.sort();
    pairs.dedup();
    pairs
}

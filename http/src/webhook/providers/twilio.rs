//! Twilio, which signs the address and the fields of a form.

use einmal::InvalidSetting;
use einmal::connect::unquoted;
use http::Uri;
use sha2::{Digest, Sha256};

use super::{HOUR, Provider};
use crate::webhook::verify::{Refused, Verified, base64, hex};

impl Provider {
    /// Twilio: the id is `i-twilio-idempotency-token`, or the message's `MessageSid` with its `MessageStatus`. It reads
    /// the answer: what the handler returns is TwiML, and a repeat gets the same. Only POST is taken.
    ///
    /// `url` is the one that Twilio was given, with its port or without: it is signed, and behind a proxy this server knows
    /// another.
    ///
    /// # Errors
    /// When there is no secret, or an empty one, or `url` is none.
    pub fn twilio<T: AsRef<str>>(
        tokens: impl IntoIterator<Item = T>,
        url: impl Into<String>,
    ) -> Result<Self, InvalidSetting> {
        let problem = "must be the whole address that Twilio was given, as https://example.com/hook";
        let urls = variants(&url.into()).ok_or_else(|| InvalidSetting::new("url", problem))?;
        let twilio = Self::with_secrets("twilio", tokens, move |provider, webhook| {
            let signature = base64(webhook.header("x-twilio-signature")?);
            let query = webhook.uri.query();
            let find = |pairs: &[(String, String)], name: &str| {
                pairs.iter().find(|(key, _)| key == name).map(|(_, value)| value.clone())
            };
            let in_query = pairs(query.unwrap_or_default().as_bytes());
            let form = match find(&in_query, "bodySHA256") {
                // Of a body that is no form only the hash is signed.
                Some(hash) => {
                    if hex(&hash).is_none_or(|hash| hash[..] != Sha256::digest(webhook.body)[..]) {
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
                signature.as_ref().is_some_and(|signature| provider.keys.signed_sha1(&signed, signature))
            };
            if !urls.iter().any(is_valid) {
                return Err(Refused::Signature);
            }
            let message_status_id =
                || Some(format!("{}/{}", find(&form, "MessageSid")?, find(&form, "MessageStatus")?));
            let token = webhook.header("i-twilio-idempotency-token").ok().map(str::to_owned);
            match token.or_else(message_status_id) {
                // Event Streams can send several at once.
                None if einmal::json::without_mark(webhook.body).starts_with(b"[") => {
                    webhook.events("", |event| event.member("id"))
                }
                id => Ok(Verified::Event(id)),
            }
        })?;
        // Event Streams repeat for so long. Other webhooks come back only where their URL asks for it.
        Ok(twilio.reading("text/xml").repeats_for(4 * HOUR).comes_back(false))
    }
}

/// What Twilio may have signed of `url`: it drops a login, and keeps, adds or drops the port by the product.
fn variants(url: &str) -> Option<Vec<String>> {
    let given = unquoted(url).split(['?', '#']).next()?;
    let uri: Uri = given.parse().ok()?;
    let (scheme, host, path) = (uri.scheme_str()?, uri.host()?, uri.path());
    let port = uri.port_u16().unwrap_or(if scheme == "https" { 443 } else { 80 });
    let mut all =
        vec![format!("{scheme}://{host}{path}"), given.to_owned(), format!("{scheme}://{host}:{port}{path}")];
    all.dedup();
    Some(all)
}

/// The pairs of a form as Twilio signs them: sorted, each once.
fn pairs(form: &[u8]) -> Vec<(String, String)> {
    let mut pairs: Vec<(String, String)> = form_urlencoded::parse(form).into_owned().collect();
    pairs.sort();
    pairs.dedup();
    pairs
}

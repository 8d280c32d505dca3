//! The presets for Standard Webhooks and Svix, and the parsing of their secrets.

use einmal::InvalidSetting;
use einmal::connect::unquoted;

use super::{HOUR, LONGEST_RESEND, MAX_SIGNATURES, Provider};
use crate::webhook::comparison::Comparison;
use crate::webhook::verify::{Keys, Refused, Verified, Webhook, decode_base64};

impl Provider {
    /// Creates a provider for [Standard Webhooks](https://www.standardwebhooks.com). The event ID is `webhook-id`.
    ///
    /// Secrets are `whsec_…`, or `whpk_…` for Ed25519 signatures. Some senders, such as Polar, sign with the literal
    /// text of a secret instead of its decoded bytes. Both forms are accepted.
    ///
    /// Supabase's `v1,whsec_…` form is accepted too.
    ///
    /// # Errors
    /// Fails if there is no secret, or a secret's prefix is not followed by base64.
    pub fn standard_webhooks<T: AsRef<str>>(
        secrets: impl IntoIterator<Item = T>,
    ) -> Result<Self, InvalidSetting> {
        let headers = ["webhook-id", "webhook-timestamp", "webhook-signature"];
        Self::standard("standard", secrets, move |_| headers)
    }

    /// Creates a provider for Svix. It is like Standard Webhooks, but uses `svix-…` headers, or `webhook-…` headers
    /// for white-labelled senders.
    ///
    /// IDs are retained for 91 days by default, because Svix allows a manual resend for 90.
    ///
    /// # Errors
    /// Fails in the same cases as [`standard_webhooks`](Provider::standard_webhooks).
    pub fn svix<T: AsRef<str>>(secrets: impl IntoIterator<Item = T>) -> Result<Self, InvalidSetting> {
        let svix =
            Self::standard("svix", secrets, |webhook| match webhook.headers.contains_key("svix-id") {
                true => ["svix-id", "svix-timestamp", "svix-signature"],
                false => ["webhook-id", "webhook-timestamp", "webhook-signature"],
            })?;
        Ok(svix.repeats_for(LONGEST_RESEND))
    }

    fn standard<T: AsRef<str>>(
        name: &str,
        secrets: impl IntoIterator<Item = T>,
        headers: impl Fn(&Webhook<'_>) -> [&'static str; 3] + Send + Sync + 'static,
    ) -> Result<Self, InvalidSetting> {
        let check = move |provider: &Self, webhook: &Webhook<'_>| {
            let [id_header, time_header, signature_header] = headers(webhook);
            let id = webhook.header(id_header)?;
            let time = webhook.header(time_header)?;
            // The signed parts are separated only by dots, so an ID with a dot would be ambiguous.
            if id.is_empty() || id.contains('.') {
                return Err(Refused::Header(id_header));
            }
            webhook.signed_at(time, time_header, provider.tolerance)?;
            let signed: [&[u8]; 5] = [id.as_bytes(), b".", time.as_bytes(), b".", webhook.body];
            // Signatures of unknown versions are ignored.
            let is_valid = |entry: &str| match entry.split_once(',') {
                Some(("v1", text)) => {
                    decode_base64(text).is_some_and(|it| provider.keys.verify_hmac_sha256(&signed, &it))
                }
                Some(("v1a", text)) => {
                    decode_base64(text).is_some_and(|it| provider.keys.verify_ed25519(&signed, &it))
                }
                _ => false,
            };
            let signature = webhook.header(signature_header)?;
            let known = signature.split(' ').filter(|entry| entry.starts_with("v1")).take(MAX_SIGNATURES);
            if known.into_iter().any(is_valid) {
                Ok(Verified::Event(Some(id.to_owned())))
            } else {
                Err(Refused::Signature)
            }
        };
        let mut provider = Self::with_check(name, check);
        provider.comparison = Some(Comparison::Json);
        for secret in secrets {
            let problem = "must be `whsec_` or `whpk_` followed by base64, or text without these prefixes";
            add_keys(&mut provider.keys, unquoted(secret.as_ref()))
                .ok_or_else(|| InvalidSetting::new("secrets", problem))?;
        }
        // This is the duration of the example retry schedule in the standard.
        provider.repeats_for(76 * HOUR).validate_keys()
    }
}

/// Returns the keys that a sender signs with. A receiver accepts several interpretations of a secret, but this
/// returns only the one that the standard specifies.
#[cfg(feature = "webhook-destination")]
pub(in crate::webhook) fn signing_keys(secret: &str) -> Result<Vec<Vec<u8>>, &'static str> {
    let one = |secret: &str| {
        if secret.contains(char::is_whitespace) {
            return Err("must not contain a space or a line break; pass each secret separately");
        }
        if secret.starts_with("whpk_") || secret.starts_with("whsk_") {
            return Err(
                "must not contain an ed25519 key; outgoing webhooks are signed with a `whsec_…` secret",
            );
        }
        let mut keys = Keys::default();
        add_keys(&mut keys, secret)
            .ok_or("must be `whsec_` followed by base64; check that none is truncated")?;
        keys.secrets
            .into_iter()
            .next()
            .filter(|key| !key.is_empty())
            .ok_or("must not contain an empty secret")
    };
    match secret.strip_prefix("v1,") {
        Some(several) => several.split('|').map(one).collect(),
        None => Ok(vec![one(secret)?]),
    }
}

/// Adds the keys in `secret` to `keys`. Returns `None` if the secret does not match its prefix.
fn add_keys(keys: &mut Keys, secret: &str) -> Option<()> {
    // Supabase uses the form `v1,whsec_…`, and separates several secrets with `|`.
    if let Some(versioned) = secret.strip_prefix("v1,").or_else(|| secret.strip_prefix("v1a,")) {
        return versioned.split('|').try_for_each(|one| add_keys(keys, one));
    }
    let decoded = |text: &str| {
        let text = text.replace('-', "+").replace('_', "/");
        decode_base64(&format!("{text:=<padded$}", padded = text.len().next_multiple_of(4)))
    };
    match secret.split_once('_') {
        Some(("whpk", public)) => {
            keys.public
                .push(ed25519_dalek::VerifyingKey::from_bytes(&decoded(public)?.try_into().ok()?).ok()?);
        }
        Some(("whsk", _)) => return None,
        Some(("whsec", text)) => keys.secrets.extend([decoded(text)?, secret.into()]),
        // Reject a key with text around it. If a public key were used as an HMAC secret, anyone could sign.
        _ if secret.contains("whpk_") || secret.contains("whsec_") => return None,
        _ => keys.secrets.extend(decoded(secret).into_iter().chain([secret.into()])),
    }
    Some(())
}

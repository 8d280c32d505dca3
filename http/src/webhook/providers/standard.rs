//! Standard Webhooks, which many senders follow.

use einmal::InvalidSetting;
use einmal::connect::unquoted;

use super::{HOUR, MAX_SIGNATURES, Provider};
use crate::webhook::verify::{Keys, Refused, Verified, Webhook, base64};

impl Provider {
    /// [Standard Webhooks](https://www.standardwebhooks.com): the id is `webhook-id`. Secrets as `whsec_…`, or `whpk_…`
    /// for those that are signed by ed25519. Some senders (Polar) sign with a secret's text, and not with what its base64
    /// stands for: both fit.
    ///
    /// # Errors
    /// When there is no secret, or one has no base64 behind its prefix.
    pub fn standard_webhooks<T: AsRef<str>>(
        secrets: impl IntoIterator<Item = T>,
    ) -> Result<Self, InvalidSetting> {
        let headers = ["webhook-id", "webhook-timestamp", "webhook-signature"];
        Self::standard("standard", secrets, move |_| headers)
    }

    /// Svix: as Standard Webhooks, with the headers `svix-…`, or `webhook-…` where its customer hides the name.
    ///
    /// # Errors
    /// As for [`standard_webhooks`](Provider::standard_webhooks).
    pub fn svix<T: AsRef<str>>(secrets: impl IntoIterator<Item = T>) -> Result<Self, InvalidSetting> {
        Self::standard("svix", secrets, |webhook| match webhook.headers.contains_key("svix-id") {
            true => ["svix-id", "svix-timestamp", "svix-signature"],
            false => ["webhook-id", "webhook-timestamp", "webhook-signature"],
        })
    }

    fn standard<T: AsRef<str>>(
        name: &str,
        secrets: impl IntoIterator<Item = T>,
        headers: impl Fn(&Webhook<'_>) -> [&'static str; 3] + Send + Sync + 'static,
    ) -> Result<Self, InvalidSetting> {
        let check = move |provider: &Self, webhook: &Webhook<'_>| {
            let [id_header, time_header, signature_header] = headers(webhook);
            let (id, time) = (webhook.header(id_header)?, webhook.header(time_header)?);
            // Only a dot parts what is signed: with one of its own, an id could be read as another.
            if id.is_empty() || id.contains('.') {
                return Err(Refused::Header(id_header));
            }
            webhook.signed_at(time, time_header, provider.tolerance)?;
            let signed: [&[u8]; 5] = [id.as_bytes(), b".", time.as_bytes(), b".", webhook.body];
            // What is of a version to come is passed over.
            let is_valid = |entry: &str| match entry.split_once(',') {
                Some(("v1", text)) => {
                    base64(text).is_some_and(|it| provider.keys.signed_sha256(&signed, &it))
                }
                Some(("v1a", text)) => {
                    base64(text).is_some_and(|it| provider.keys.signed_ed25519(&signed, &it))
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
        for secret in secrets {
            let problem =
                "must be `whsec_` or `whpk_` and base64 behind it, or a text without these prefixes";
            add(&mut provider.keys, unquoted(secret.as_ref()))
                .ok_or_else(|| InvalidSetting::new("secrets", problem))?;
        }
        // The schedule that the standard gives as its example.
        provider.repeats_for(76 * HOUR).with_keys()
    }
}

/// What a sender signs with: of the readings that a receiver takes, the one that the standard means.
#[cfg(feature = "webhook-destination")]
pub(in crate::webhook) fn signing_keys(secret: &str) -> Result<Vec<Vec<u8>>, &'static str> {
    let one = |secret: &str| {
        if secret.contains(char::is_whitespace) {
            return Err("has one with a space or a line break in it: give each by itself, in one piece");
        }
        if secret.starts_with("whpk_") || secret.starts_with("whsk_") {
            return Err("has a key of ed25519: webhooks are signed with a `whsec_…`");
        }
        let mut keys = Keys::default();
        add(&mut keys, secret).ok_or("has one that is not `whsec_` and base64 behind it: is it cut off?")?;
        keys.secrets.into_iter().next().filter(|key| !key.is_empty()).ok_or("has one that is empty")
    };
    match secret.strip_prefix("v1,") {
        Some(several) => several.split('|').map(one).collect(),
        None => Ok(vec![one(secret)?]),
    }
}

/// `None` when it is not what its prefix says.
fn add(keys: &mut Keys, secret: &str) -> Option<()> {
    // Supabase writes `v1,whsec_…`, and several between bars.
    if let Some(versioned) = secret.strip_prefix("v1,").or_else(|| secret.strip_prefix("v1a,")) {
        return versioned.split('|').try_for_each(|one| add(keys, one));
    }
    let decoded = |text: &str| {
        let text = text.replace('-', "+").replace('_', "/");
        base64(&format!("{text:=<padded$}", padded = text.len().next_multiple_of(4)))
    };
    match secret.split_once('_') {
        Some(("whpk", public)) => {
            keys.public
                .push(ed25519_dalek::VerifyingKey::from_bytes(&decoded(public)?.try_into().ok()?).ok()?);
        }
        Some(("whsk", _)) => return None,
        Some(("whsec", text)) => keys.secrets.extend([decoded(text)?, secret.into()]),
        // Text around a key: taken for a secret, a public key would let anybody sign.
        _ if secret.contains("whpk_") || secret.contains("whsec_") => return None,
        _ => keys.secrets.extend(decoded(secret).into_iter().chain([secret.into()])),
    }
    Some(())
}

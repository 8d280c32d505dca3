//! Authenticated Pub/Sub push: verifies the JWT that Google issues for a service account (OpenID Connect, RS256).

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use einmal::connect::unquoted;
use einmal::{Clock, InvalidSetting};
use ring::signature::{RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::webhook::fetch::{Fetch, KeyCache};
use crate::webhook::providers::token::bearer;
use crate::webhook::providers::{AsyncCheck, Check, Provider, decode_all};
use crate::webhook::{Refused, Verified, Webhook};

const JWKS_URL: &str = "https://www.googleapis.com/oauth2/v3/certs";
const ISSUERS: [&str; 2] = ["https://accounts.google.com", "accounts.google.com"];

impl Provider {
    /// Creates a provider for an authenticated Google Pub/Sub push subscription.
    ///
    /// `audience` is the subscription's audience, which defaults to its push URL. `service_accounts` are the e-mail
    /// addresses that may push. They are required because anyone can get a token for your audience. `fetch` downloads
    /// Google's keys.
    ///
    /// IDs and payloads are the same as for [`pubsub_with_token`](Provider::pubsub_with_token).
    ///
    /// # Errors
    /// Fails if `audience` is empty, there is no account, or an account is not an e-mail address.
    pub fn pubsub<T: AsRef<str>>(
        audience: impl AsRef<str>,
        service_accounts: impl IntoIterator<Item = T>,
        fetch: impl Fetch,
    ) -> Result<Self, InvalidSetting> {
        let audience = unquoted(audience.as_ref()).to_owned();
        if audience.is_empty() {
            let problem = "must be the subscription's audience, or else the URL that it pushes to";
            return Err(InvalidSetting::new("audience", problem));
        }
        let problem = "must be e-mail addresses, such as push@project.iam.gserviceaccount.com";
        let address = |text: &str| {
            let text = text.strip_prefix("serviceAccount:").unwrap_or(text);
            (text.matches('@').count() == 1 && !text.contains('{')).then(|| text.to_owned())
        };
        let accounts = decode_all("service_accounts", service_accounts, problem, address)?;
        let google = Google { audience, accounts, keys: KeyCache::new(fetch, read_keys) };
        Ok(Self::new("pubsub", Check::AsyncCheck(Arc::new(google))).with_pubsub_defaults())
    }
}

struct Google {
    audience: String,
    accounts: Vec<String>,
    keys: KeyCache<Vec<Key>>,
}

struct Key {
    id: String,
    public: RsaPublicKeyComponents<Vec<u8>>,
}

#[derive(Deserialize)]
struct Head {
    alg: String,
    kid: String,
}

#[derive(Deserialize)]
struct Claims {
    iss: String,
    aud: String,
    #[serde(default)]
    email: String,
    #[serde(default)]
    email_verified: bool,
    iat: u64,
    exp: u64,
}

#[async_trait]
impl AsyncCheck for Google {
    async fn check(
        &self,
        provider: &Provider,
        webhook: &Webhook<'_>,
        clock: &dyn Clock,
    ) -> Result<Verified, Refused> {
        const UNREADABLE: Refused = Refused::Header("authorization");
        let (signed, signature) = bearer(webhook)?.rsplit_once('.').ok_or(UNREADABLE)?;
        let (head, claims) = signed.split_once('.').ok_or(UNREADABLE)?;
        let (head, claims): (Head, Claims) =
            decode_segment(head).zip(decode_segment(claims)).ok_or(UNREADABLE)?;
        let signature = URL_SAFE_NO_PAD.decode(signature).map_err(|_| UNREADABLE)?;
        if head.alg != "RS256" {
            return Err(Refused::Signature);
        }
        // Check the claims first, so that a token for another endpoint causes no fetch.
        self.check_claims(&claims, webhook, provider.tolerance)?;
        let keys = self.keys.get(JWKS_URL, |keys| keys.iter().any(|key| key.id == head.kid), clock).await?;
        let key = keys.iter().find(|key| key.id == head.kid).ok_or(Refused::Signature)?;
        let verified = key.public.verify(&RSA_PKCS1_2048_8192_SHA256, signed.as_bytes(), &signature);
        verified.map(|()| super::identify_message(webhook)).map_err(|_| Refused::Signature)
    }
}

impl Google {
    fn check_claims(
        &self,
        claims: &Claims,
        webhook: &Webhook<'_>,
        tolerance: Duration,
    ) -> Result<(), Refused> {
        if !ISSUERS.contains(&claims.iss.as_str()) {
            return Err(Refused::Unexpected("issuer"));
        }
        if claims.aud != self.audience {
            return Err(Refused::Unexpected("audience"));
        }
        if !claims.email_verified || !self.accounts.iter().any(|it| it.eq_ignore_ascii_case(&claims.email)) {
            return Err(Refused::Unexpected("service account"));
        }
        // Google reuses a token for its whole one-hour lifetime, so accept any time between `iat` and `exp`.
        let nearest = webhook.arrival_seconds().max(claims.iat).min(claims.exp);
        webhook.check_signing_time(nearest, tolerance)
    }
}

fn decode_segment<T: DeserializeOwned>(text: &str) -> Option<T> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text).ok()?).ok()
}

/// Parses the RSA keys of a JWKS (RFC 7517).
fn read_keys(json: &[u8]) -> Option<Vec<Key>> {
    let key = |key: &Value| {
        let number = |name: &str| URL_SAFE_NO_PAD.decode(key.get(name)?.as_str()?.trim_end_matches('=')).ok();
        let public = RsaPublicKeyComponents { n: number("n")?, e: number("e")? };
        Some(Key { id: key.get("kid")?.as_str()?.to_owned(), public })
    };
    let set: Value = einmal::__private::json::read(json).ok()?;
    let keys: Vec<Key> = set.get("keys")?.as_array()?.iter().filter_map(key).collect();
    (!keys.is_empty()).then_some(keys)
}

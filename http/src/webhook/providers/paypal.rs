//! The PayPal preset. PayPal signs with RSA, and sends the URL of its certificate in a header.

use std::sync::Arc;

use async_trait::async_trait;
use einmal::{Clock, InvalidSetting};
use ring::signature::RSA_PKCS1_2048_8192_SHA256;

use super::certificate::{Certificate, check_timestamp, is_plain_name};
use super::{AsyncCheck, Check, DAY, Provider, decode_all};
use crate::webhook::fetch::{Fetch, KeyCache};
use crate::webhook::verify::decode_base64;
use crate::webhook::{Refused, Verified, Webhook};

const HOSTS: [&str; 4] =
    ["api.paypal.com", "api-m.paypal.com", "api.sandbox.paypal.com", "api-m.sandbox.paypal.com"];

impl Provider {
    /// Creates a provider for PayPal, live or sandbox. The event ID is the body's `id`.
    ///
    /// `webhook_ids` are the IDs that PayPal shows next to your URL, and are part of the signed text. PayPal's
    /// simulator uses the literal `WEBHOOK_ID`. `fetch` downloads PayPal's certificates. A signature may be 4 days
    /// old, because a redelivery may reuse the original signature.
    ///
    /// PayPal signs only a CRC-32 of the body, so anyone who captures a webhook can forge a different body that
    /// matches. Read the resource from PayPal's API before you move money.
    ///
    /// # Errors
    /// Fails if there is no webhook ID, or an ID contains characters that PayPal does not use.
    pub fn paypal<T: AsRef<str>>(
        webhook_ids: impl IntoIterator<Item = T>,
        fetch: impl Fetch,
    ) -> Result<Self, InvalidSetting> {
        let problem = "must be the IDs that PayPal shows next to your URL, such as 0NH55953DH663215D";
        let id = |text: &str| is_plain_name(&text.replace('_', "-")).then(|| text.to_owned());
        let webhook_ids = decode_all("webhook_ids", webhook_ids, problem, id)?;
        let paypal = PayPal { webhook_ids, certificates: KeyCache::new(fetch, Certificate::read) };
        Ok(Self::new("paypal", Check::AsyncCheck(Arc::new(paypal))).repeats_for(30 * DAY).tolerance(4 * DAY))
    }
}

struct PayPal {
    webhook_ids: Vec<String>,
    certificates: KeyCache<Certificate>,
}

#[async_trait]
impl AsyncCheck for PayPal {
    async fn check(
        &self,
        provider: &Provider,
        webhook: &Webhook<'_>,
        clock: &dyn Clock,
    ) -> Result<Verified, Refused> {
        let transmission = webhook.header("paypal-transmission-id")?;
        let time = webhook.header("paypal-transmission-time")?;
        check_timestamp(webhook, time, provider.tolerance)?;
        let signature =
            decode_base64(webhook.header("paypal-transmission-sig")?).ok_or(Refused::Signature)?;
        let url = webhook.header("paypal-cert-url")?;
        let location =
            url.strip_prefix("https://").and_then(|url| url.split_once("/v1/notifications/certs/"));
        if !location.is_some_and(|(host, name)| HOSTS.contains(&host) && is_plain_name(name)) {
            return Err(Refused::Certificate);
        }
        let certificate = self.certificates.get(url, |_| true, clock).await?;
        let sum = crc32fast::hash(webhook.body);
        let mut verified = Err(Refused::Signature);
        for id in &self.webhook_ids {
            let signed = format!("{transmission}|{time}|{id}|{sum}");
            verified = verified.or_else(|_| {
                certificate.check_signature(webhook, &RSA_PKCS1_2048_8192_SHA256, &signed, &signature)
            });
        }
        verified.map(|()| Verified::Event(webhook.id_at("/id")))
    }
}

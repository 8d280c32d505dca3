//! PayPal, which signs by RSA and names its certificate in a header.

use std::sync::Arc;

use async_trait::async_trait;
use einmal::{Clock, InvalidSetting};
use ring::signature::RSA_PKCS1_2048_8192_SHA256;

use super::certificate::{Certificate, is_plain_name, check_timestamp};
use super::{AsyncCheck, Check, DAY, Provider, decoded};
use crate::webhook::fetch::{Fetch, KeyCache};
use crate::webhook::verify::base64;
use crate::webhook::{Refused, Verified, Webhook};

const HOSTS: [&str; 4] =
    ["api.paypal.com", "api-m.paypal.com", "api.sandbox.paypal.com", "api-m.sandbox.paypal.com"];

impl Provider {
    /// PayPal, live or sandbox: the id is the member `id` of the body. `webhook_ids` are the ids that PayPal shows beside
    /// your URL, and are signed; its simulator signs `WEBHOOK_ID`. `fetch` gets its certificates. A signature may be 4 days
    /// old, since a repeat may keep the first.
    ///
    /// Of the body only a CRC-32 is signed: whoever got hold of a webhook can make another body that fits. Before money
    /// moves, read the resource from PayPal's API.
    ///
    /// # Errors
    /// When there is no id, or one has other characters than PayPal's.
    pub fn paypal<T: AsRef<str>>(
        webhook_ids: impl IntoIterator<Item = T>,
        fetch: impl Fetch,
    ) -> Result<Self, InvalidSetting> {
        let problem = "must be the ids that PayPal shows beside your URL, as 0NH55953DH663215D";
        let id = |text: &str| is_plain_name(&text.replace('_', "-")).then(|| text.to_owned());
        let webhook_ids = decoded("webhook_ids", webhook_ids, problem, id)?;
        let paypal = PayPal { webhook_ids, certificates: KeyCache::new(fetch, Certificate::read) };
        Ok(Self::new("paypal", Check::AsyncCheck(Arc::new(paypal))).repeats_for(3 * DAY).tolerance(4 * DAY))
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
        let signature = base64(webhook.header("paypal-transmission-sig")?).ok_or(Refused::Signature)?;
        let url = webhook.header("paypal-cert-url")?;
        let location = url.strip_prefix("https://").and_then(|url| url.split_once("/v1/notifications/certs/"));
        if !location.is_some_and(|(host, name)| HOSTS.contains(&host) && is_plain_name(name)) {
            return Err(Refused::Certificate);
        }
        let certificate = self.certificates.get(url, |_| true, clock).await?;
        let sum = crc32fast::hash(webhook.body);
        let mut verified = Err(Refused::Signature);
        for id in &self.webhook_ids {
            let signed = format!("{transmission}|{time}|{id}|{sum}");
            verified = verified.or_else(|_| {
                certificate.has_signed(webhook, &RSA_PKCS1_2048_8192_SHA256, &signed, &signature)
            });
        }
        verified.map(|()| Verified::Event(webhook.id_at("/id")))
    }
}

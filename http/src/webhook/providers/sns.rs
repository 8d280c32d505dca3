//! The AWS SNS preset. SNS signs selected fields of the body with RSA, and puts its certificate URL in another field.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use einmal::{Clock, InvalidSetting};
use http::StatusCode;
use ring::signature::{RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY, RSA_PKCS1_2048_8192_SHA256};
use serde_json::Value;

use super::certificate::{Certificate, check_timestamp, is_plain_name};
use super::{AsyncCheck, Check, DAY, HOUR, Provider, decode_all};
use crate::webhook::fetch::{Fetch, KeyCache};
use crate::webhook::verify::decode_base64;
use crate::webhook::{Answer, Refused, Verified, Webhook};

/// The signed fields, in signing order. Absent fields are skipped.
const NOTIFICATION_FIELDS: &[&str] = &["Message", "MessageId", "Subject", "Timestamp", "TopicArn", "Type"];
const CONFIRMATION_FIELDS: &[&str] =
    &["Message", "MessageId", "SubscribeURL", "Timestamp", "Token", "TopicArn", "Type"];

impl Provider {
    /// Creates a provider for AWS SNS. The event ID is the body's `MessageId`.
    ///
    /// `topics` are the ARNs that may send. They are required because AWS signs messages for anyone's topic. `fetch`
    /// downloads the certificates, and confirms subscriptions to these topics without calling the handler. A message
    /// may be a day old, because a redelivery keeps its timestamp.
    ///
    /// The handler gets the body unchanged, with the text in `Message`. `MessageAttributes` are not signed. Raw
    /// message delivery has no signature at all, so such messages are refused.
    ///
    /// # Errors
    /// Fails if there is no topic, or a topic is not a topic ARN.
    pub fn sns<T: AsRef<str>>(
        topics: impl IntoIterator<Item = T>,
        fetch: impl Fetch,
    ) -> Result<Self, InvalidSetting> {
        let problem = "must be topic ARNs, such as arn:aws:sns:eu-west-1:123456789012:orders";
        let origins = decode_all("topics", topics, problem, |arn| Some((arn.to_owned(), origin(arn)?)))?;
        let certificates = KeyCache::new(fetch, Certificate::read);
        let sns = Sns { origins: origins.into_iter().collect(), certificates };
        let sns = Self::new("sns", Check::AsyncCheck(Arc::new(sns)));
        // A message has up to 256 KiB, and JSON escaping can turn each byte into six.
        Ok(Self { max_body: 2 << 20, ..sns }.repeats_for(HOUR).tolerance(DAY))
    }
}

/// Returns the only origin that is trusted for a topic. A pattern for all regions would also match
/// `sns.s3-….amazonaws.com`, which is an S3 bucket that anyone can own.
fn origin(arn: &str) -> Option<String> {
    let ["arn", partition, "sns", region, account, topic] = arn.split(':').collect::<Vec<_>>()[..] else {
        return None;
    };
    let domain = match partition {
        "aws" | "aws-us-gov" => "amazonaws.com",
        "aws-cn" => "amazonaws.com.cn",
        "aws-eusc" => "amazonaws.eu",
        _ => return None,
    };
    let is_single_topic =
        is_plain_name(region) && is_plain_name(account) && !topic.is_empty() && !topic.contains('*');
    is_single_topic.then(|| format!("https://sns.{region}.{domain}/"))
}

struct Sns {
    /// The trusted origin of each topic ARN.
    origins: HashMap<String, String>,
    certificates: KeyCache<Certificate>,
}

#[async_trait]
impl AsyncCheck for Sns {
    async fn check(
        &self,
        provider: &Provider,
        webhook: &Webhook<'_>,
        clock: &dyn Clock,
    ) -> Result<Verified, Refused> {
        if webhook.header("x-amz-sns-rawdelivery").is_ok_and(|raw| raw == "true") {
            return Err(Refused::Unexpected("raw message delivery"));
        }
        // An unsigned request must not count as a wrong signature, which would degrade the health.
        let body = webhook.json().filter(|body| body.get("Signature").is_some());
        let body = body.ok_or(Refused::Unexpected("body without a signature"))?;
        let text = |name: &str| body.get(name).and_then(Value::as_str).ok_or(Refused::Signature);
        let kind = text("Type")?;
        let topic = text("TopicArn")?;
        let origin = self.origins.get(topic).ok_or(Refused::Unexpected("topic"))?;
        check_timestamp(webhook, text("Timestamp")?, provider.tolerance)?;
        let algorithm = match text("SignatureVersion")? {
            "1" => &RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY,
            "2" => &RSA_PKCS1_2048_8192_SHA256,
            _ => return Err(Refused::Signature),
        };
        let signature = decode_base64(text("Signature")?).ok_or(Refused::Signature)?;
        let url = text("SigningCertURL")?;
        if !url.strip_prefix(origin).and_then(|file| file.strip_suffix(".pem")).is_some_and(is_plain_name) {
            return Err(Refused::Certificate);
        }
        let names = if kind == "Notification" { NOTIFICATION_FIELDS } else { CONFIRMATION_FIELDS };
        let signed: String =
            names.iter().filter_map(|name| Some(format!("{name}\n{}\n", text(name).ok()?))).collect();
        let certificate = self.certificates.get(url, |_| true, clock).await?;
        certificate.check_signature(webhook, algorithm, &signed, &signature)?;
        match kind {
            "Notification" => return Ok(Verified::Event(text("MessageId").ok().map(str::to_owned))),
            "SubscriptionConfirmation" => self.confirm(topic, origin, text("SubscribeURL")?, clock).await?,
            // This message also has a `SubscribeURL`, but visiting it would undo a deliberate unsubscribe.
            "UnsubscribeConfirmation" => tracing::warn!(topic, "an SNS subscription has ended"),
            _ => return Err(Refused::Unexpected("type")),
        }
        Ok(Verified::Handshake(Answer::empty(StatusCode::OK)))
    }
}

impl Sns {
    async fn confirm(&self, topic: &str, origin: &str, url: &str, clock: &dyn Clock) -> Result<(), Refused> {
        if !url.starts_with(origin) {
            return Err(Refused::Unexpected("SubscribeURL"));
        }
        // The error is not logged: it can contain the URL, which contains a token.
        if self.certificates.download(url, clock).await.is_err() {
            tracing::warn!(
                topic,
                "cannot confirm an SNS subscription: the request to its `SubscribeURL` failed"
            );
            return Err(Refused::Unavailable);
        }
        tracing::info!(topic, "confirmed an SNS subscription");
        Ok(())
    }
}

//! AWS SNS, which signs some members of the body by RSA and names its certificate in another.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use einmal::{Clock, InvalidSetting};
use http::StatusCode;
use ring::signature::{RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY, RSA_PKCS1_2048_8192_SHA256};
use serde_json::Value;

use super::certificate::{Certificate, is_plain_name, check_timestamp};
use super::{AsyncCheck, Check, DAY, HOUR, Provider, decoded};
use crate::webhook::fetch::{Fetch, KeyCache};
use crate::webhook::verify::base64;
use crate::webhook::{Answer, Refused, Verified, Webhook};

/// What is signed, in this order, as far as it is there.
const NOTIFICATION_FIELDS: &[&str] = &["Message", "MessageId", "Subject", "Timestamp", "TopicArn", "Type"];
const CONFIRMATION_FIELDS: &[&str] =
    &["Message", "MessageId", "SubscribeURL", "Timestamp", "Token", "TopicArn", "Type"];

impl Provider {
    /// AWS SNS: the id is the member `MessageId` of the body. `topics` are the ARNs that may send: AWS signs for anybody's
    /// topic. `fetch` gets its certificates, and confirms a subscription to one of these topics without a handler. A
    /// message may be a day old, since a repeat keeps its time.
    ///
    /// The handler gets the body as it came, with the text in `Message`. `MessageAttributes` are not signed. With raw
    /// message delivery nothing is, and such messages are refused.
    ///
    /// # Errors
    /// When there is no topic, or one is no ARN of a topic.
    pub fn sns<T: AsRef<str>>(
        topics: impl IntoIterator<Item = T>,
        fetch: impl Fetch,
    ) -> Result<Self, InvalidSetting> {
        let problem = "must be ARNs of topics, as arn:aws:sns:eu-west-1:123456789012:orders";
        let origins = decoded("topics", topics, problem, |arn| Some((arn.to_owned(), origin(arn)?)))?;
        let certificates = KeyCache::new(fetch, Certificate::read);
        let sns = Sns { origins: origins.into_iter().collect(), certificates };
        let sns = Self::new("sns", Check::AsyncCheck(Arc::new(sns)));
        // JSON can make six bytes of each of a message's 256 KiB.
        Ok(Self { max_body: 2 << 20, ..sns }.repeats_for(HOUR).tolerance(DAY))
    }
}

/// The one host of a topic. A pattern for all regions would let in `sns.s3-….amazonaws.com`, which is somebody's bucket.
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
    let is_one = is_plain_name(region) && is_plain_name(account) && !topic.is_empty() && !topic.contains('*');
    is_one.then(|| format!("https://sns.{region}.{domain}/"))
}

struct Sns {
    /// By topic.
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
        let body = webhook.json().ok_or(Refused::Signature)?;
        let text = |name: &str| body.get(name).and_then(Value::as_str).ok_or(Refused::Signature);
        let (kind, topic) = (text("Type")?, text("TopicArn")?);
        let origin = self.origins.get(topic).ok_or(Refused::Unexpected("topic"))?;
        check_timestamp(webhook, text("Timestamp")?, provider.tolerance)?;
        let algorithm = match text("SignatureVersion")? {
            "1" => &RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY,
            "2" => &RSA_PKCS1_2048_8192_SHA256,
            _ => return Err(Refused::Signature),
        };
        let signature = base64(text("Signature")?).ok_or(Refused::Signature)?;
        let url = text("SigningCertURL")?;
        if !url.strip_prefix(origin).and_then(|file| file.strip_suffix(".pem")).is_some_and(is_plain_name) {
            return Err(Refused::Certificate);
        }
        let names = if kind == "Notification" { NOTIFICATION_FIELDS } else { CONFIRMATION_FIELDS };
        let signed: String =
            names.iter().filter_map(|name| Some(format!("{name}\n{}\n", text(name).ok()?))).collect();
        let certificate = self.certificates.get(url, |_| true, clock).await?;
        certificate.has_signed(webhook, algorithm, &signed, &signature)?;
        match kind {
            "Notification" => return Ok(Verified::Event(text("MessageId").ok().map(str::to_owned))),
            "SubscriptionConfirmation" => self.confirm(topic, origin, text("SubscribeURL")?, clock).await?,
            // It has a `SubscribeURL` too, which would undo what somebody meant.
            "UnsubscribeConfirmation" => tracing::warn!(topic, "a subscription of SNS has ended"),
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
        // Not with the error's words: they can hold the URL, and that a token.
        if self.certificates.download(url, clock).await.is_err() {
            tracing::warn!(topic, "a subscription of SNS can't be confirmed: its `SubscribeURL` has failed");
            return Err(Refused::Unavailable);
        }
        tracing::info!(topic, "a subscription of SNS is confirmed");
        Ok(())
    }
}

//! A handle to one queue, which resolves its URL, reads its attributes and sends to it.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use aws_sdk_sqs::Client;
use aws_sdk_sqs::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_sqs::types::QueueAttributeName;
use einmal::__private::{escaped, log_repeated};
use einmal::InvalidSetting;
use serde_json::Value;

use super::error::{ErrorKind, SqsError};
use crate::message::encoding::{Encoded, MAX_SIZE, fifo_id};

pub(crate) const FIFO_SUFFIX: &str = ".fifo";

#[derive(Clone)]
pub(crate) struct Queue {
    pub(crate) client: Client,
    pub(crate) name: Arc<str>,
    url: Arc<OnceLock<String>>,
}

impl Queue {
    pub(crate) fn new(client: Client, name_or_url: &str) -> Self {
        let is_url = name_or_url.starts_with("https://") || name_or_url.starts_with("http://");
        let (name, url) = match name_or_url.rsplit_once('/') {
            Some((_, name)) if is_url => (name, OnceLock::from(name_or_url.to_owned())),
            _ => (name_or_url, OnceLock::new()),
        };
        Self { client, name: name.into(), url: Arc::new(url) }
    }

    pub(crate) fn validate(&self, field: &'static str) -> Result<(), InvalidSetting> {
        // The SDK sends every request to the client's region, which may have another queue of the same name.
        if let Some(region) = self.url.get().and_then(|url| aws_region(url))
            && let Some(own) = self.client.config().region().filter(|own| own.as_ref() != region)
        {
            let problem =
                format!("is in the region {region}, but the client is for {own}; use a client for {region}");
            return Err(InvalidSetting::new(field, problem));
        }
        // The URL is logged as the origin of messages, so it must not contain a login.
        if is_queue_name(&self.name) && self.url.get().is_none_or(|url| !url.contains('@')) {
            return Ok(());
        }
        let problem =
            "must be a queue's URL, or its name of 1 to 80 letters, digits, `-` and `_`, but not its ARN";
        Err(InvalidSetting::new(field, problem))
    }

    pub(crate) fn is_fifo(&self) -> bool {
        self.name.ends_with(FIFO_SUFFIX)
    }

    /// Awaits a request that needs the IAM action `sqs:<action>`. The SDK's futures are large, so it is boxed.
    pub(super) fn call<T, E>(
        &self,
        action: &'static str,
        request: impl Future<Output = Result<T, SdkError<E>>>,
    ) -> impl Future<Output = Result<T, SqsError>>
    where
        E: ProvideErrorMetadata + std::error::Error + 'static,
    {
        let request = Box::pin(request);
        async move {
            let error = match request.await {
                Ok(output) => return Ok(output),
                Err(error) => SqsError::from_sdk(action, &self.name, &error),
            };
            // The errors of a destination can be stored, so they don't carry this advice.
            if error.kind == ErrorKind::ExpiredToken {
                log_repeated!(warn, error; "{}", escaped(&error.diagnosis()));
            }
            Err(error)
        }
    }

    pub(super) async fn url(&self) -> Result<&str, SqsError> {
        if let Some(url) = self.url.get() {
            return Ok(url);
        }
        let found =
            self.call("GetQueueUrl", self.client.get_queue_url().queue_name(&*self.name).send()).await?;
        let url = found.queue_url.ok_or_else(|| SqsError {
            kind: ErrorKind::Misconfigured,
            message: "GetQueueUrl returned no URL; check that the endpoint is that of SQS".to_owned(),
        })?;
        Ok(self.url.get_or_init(|| url))
    }

    /// Returns the URL without the queue's name, which identifies the region and the account.
    pub(super) async fn account_url(&self) -> Result<&str, SqsError> {
        Ok(self.url().await?.rsplit_once('/').unwrap_or_default().0)
    }

    /// Returns another queue in the same account and region.
    pub(crate) async fn sibling(&self, name: &str) -> Result<Self, SqsError> {
        Ok(Self::new(self.client.clone(), &format!("{}/{name}", self.account_url().await?)))
    }

    /// Returns `None` if reading the attributes is not permitted.
    pub(crate) async fn attributes(&self) -> Result<Option<Attributes>, SqsError> {
        let request = self.client.get_queue_attributes().queue_url(self.url().await?);
        match self.call("GetQueueAttributes", request.attribute_names(QueueAttributeName::All).send()).await {
            Ok(output) => output.attributes.map(|all| Some(Attributes(all))).ok_or_else(|| SqsError {
                kind: ErrorKind::Misconfigured,
                message: "GetQueueAttributes returned nothing; check that the endpoint is that of SQS"
                    .to_owned(),
            }),
            Err(error) if error.kind == ErrorKind::Denied => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Sends one message. A FIFO queue requires a `group`, and only it gets the `deduplication_id`.
    pub(crate) async fn send(
        &self,
        message: Encoded,
        group: Option<&[u8]>,
        deduplication_id: &str,
    ) -> Result<(), SqsError> {
        let size = message.size();
        if size > MAX_SIZE {
            let message =
                format!("the message has {size} bytes, and SQS allows {MAX_SIZE}; send a reference instead");
            return Err(SqsError { kind: ErrorKind::InvalidMessage, message });
        }
        let request = self
            .client
            .send_message()
            .queue_url(self.url().await?)
            .message_body(message.body)
            .set_message_attributes(Some(message.attributes))
            .set_message_group_id(group.map(fifo_id))
            .set_message_deduplication_id(self.is_fifo().then(|| fifo_id(deduplication_id.as_bytes())));
        // The SDK reads any empty 200 response as a success, even from a server that is not SQS.
        self.call("SendMessage", request.send()).await?.message_id.map(drop).ok_or_else(|| SqsError {
            kind: ErrorKind::Misconfigured,
            message: "SendMessage returned no message ID; check that the endpoint is that of SQS".to_owned(),
        })
    }
}

/// Leaves out the client, whose `Debug` shows its access key ID.
impl fmt::Debug for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}

/// Returns the region in a queue's URL, if its host is one of AWS.
fn aws_region(url: &str) -> Option<&str> {
    let host = url.split_once("://")?.1.split(['/', ':']).next()?;
    let domains = [".amazonaws.com", ".amazonaws.com.cn", ".api.aws"];
    match domains.into_iter().find_map(|domain| host.strip_suffix(domain))?.split_once('.')? {
        ("sqs" | "sqs-fips", region) | (region, "queue") => Some(region),
        _ => None,
    }
}

pub(crate) fn is_queue_name(name: &str) -> bool {
    let base = name.strip_suffix(FIFO_SUFFIX).unwrap_or(name);
    name.len() <= 80
        && !base.is_empty()
        && base.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// The settings and counts of a queue.
pub(crate) struct Attributes(HashMap<QueueAttributeName, String>);

impl Attributes {
    pub(super) fn has(&self, name: &QueueAttributeName) -> bool {
        self.0.get(name).is_some_and(|value| !value.is_empty())
    }

    pub(super) fn number(&self, name: &QueueAttributeName) -> Option<u64> {
        self.0.get(name)?.parse().ok()
    }

    /// Returns the name of the redrive policy's dead-letter queue, and its `maxReceiveCount`.
    pub(crate) fn redrive_policy(&self) -> Option<(String, u32)> {
        let policy: Value = serde_json::from_str(self.0.get(&QueueAttributeName::RedrivePolicy)?).ok()?;
        let target = policy.get("deadLetterTargetArn")?.as_str()?.rsplit(':').next()?;
        // The count is a number or a string, and defaults to 10.
        let count =
            policy.get("maxReceiveCount").and_then(|count| count.to_string().trim_matches('"').parse().ok());
        Some((target.to_owned(), count.unwrap_or(10)))
    }
}

//! Classifies the SDK's errors, and adds their fixes.

use std::time::Duration;

use aws_sdk_sqs::error::{ProvideErrorMetadata, SdkError};
use einmal::ErrorChain;

/// The SDK's clients have no response timeout by default.
const TIMEOUT: Duration = Duration::from_secs(10);
const CHECK_CLIENT: &str = "check the credentials, region and endpoint";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorKind {
    /// SQS did not respond, is throttling, or has an internal error.
    Unavailable,
    /// The client's credentials, region or endpoint are wrong.
    Misconfigured,
    /// The session token of temporary credentials has expired.
    ExpiredToken,
    Denied,
    NoQueue,
    /// The queue does not accept this particular message.
    InvalidMessage,
}

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct SqsError {
    pub(crate) kind: ErrorKind,
    pub(crate) message: String,
}

impl SqsError {
    /// Converts the error of a request that needs the IAM action `sqs:<action>`.
    pub(super) fn from_sdk<E>(action: &str, queue: &str, error: &SdkError<E>) -> Self
    where
        E: ProvideErrorMetadata + std::error::Error + 'static,
    {
        let code = error.code().unwrap_or_default();
        let status = error.raw_response().map(|response| response.status().as_u16());
        let cause = match status {
            // After its first line, a signature error quotes the request with its session token.
            Some(_) if !code.is_empty() => {
                format!(
                    "{code}: {}",
                    error.message().and_then(|text| text.lines().next()).unwrap_or_default()
                )
            }
            Some(status) => format!("an unreadable response with the HTTP status {status}"),
            None => ErrorChain::new(error).to_string(),
        };
        let is_transient = match error {
            SdkError::ConstructionFailure(_) => false,
            // Missing credentials and a missing region are dispatch failures too, but of none of these kinds.
            SdkError::DispatchFailure(failure) => {
                failure.is_io() || failure.is_timeout() || failure.as_other().is_some()
            }
            _ => code.contains("Throttl") || !matches!(status, Some(400..=428)),
        };
        let (kind, explanation) = match code {
            _ if is_transient => (ErrorKind::Unavailable, cause),
            "AWS.SimpleQueueService.NonExistentQueue" | "QueueDoesNotExist" => (
                ErrorKind::NoQueue,
                "the queue does not exist; create it, or check its name, account, region and access policy"
                    .to_owned(),
            ),
            "OverLimit" => (ErrorKind::Unavailable, format!("{cause}; too many messages are in flight")),
            _ if status == Some(413) && action == "SendMessage" => {
                let explanation = "the message is too large (HTTP status 413); send a reference instead";
                (ErrorKind::InvalidMessage, explanation.to_owned())
            }
            // Drop the response's text, which can quote the message.
            "InvalidParameterValue" | "InvalidMessageContents" | "InvalidAttributeValue"
                if action == "SendMessage" =>
            {
                let fix = "compare the message's size with the queue's MaximumMessageSize";
                (ErrorKind::InvalidMessage, format!("{code}; {fix}"))
            }
            _ if code.starts_with("AccessDenied") => {
                (ErrorKind::Denied, format!("{cause}; allow sqs:{action} on this queue"))
            }
            _ if code.to_ascii_lowercase().starts_with("kms") => {
                let fix = "enable the queue's KMS key, and allow kms:Decrypt and kms:GenerateDataKey on it";
                (ErrorKind::Denied, format!("{cause}; {fix}"))
            }
            "" if cause.contains("SSO token") => {
                (ErrorKind::Misconfigured, format!("{cause}; run `aws sso login`"))
            }
            _ if code.starts_with("ExpiredToken") => {
                (ErrorKind::ExpiredToken, format!("{cause}; {CHECK_CLIENT}"))
            }
            _ => (ErrorKind::Misconfigured, format!("{cause}; {CHECK_CLIENT}")),
        };
        Self { kind, message: format!("{action} failed on the queue {queue:?}: {explanation}") }
    }

    /// Returns the text for logs, health and checks. It can have more advice than `message`, which dead letters store.
    pub(crate) fn diagnosis(&self) -> String {
        match self.message.strip_suffix(CHECK_CLIENT) {
            Some(cause) if self.kind == ErrorKind::ExpiredToken => format!(
                "{cause}a token in a profile file or a variable is read only once, so restart the service after renewing \
                 it, or set credential_process in the profile"
            ),
            _ => self.message.clone(),
        }
    }
}

/// Limits the time of requests that neither the worker nor the relay limits.
pub(crate) async fn with_timeout<T>(
    requests: impl Future<Output = Result<T, SqsError>>,
) -> Result<T, SqsError> {
    tokio::time::timeout(TIMEOUT, requests).await.unwrap_or_else(|_| {
        Err(SqsError {
            kind: ErrorKind::Unavailable,
            message: format!("SQS did not respond within {TIMEOUT:?}"),
        })
    })
}

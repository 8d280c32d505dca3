//! All requests to SQS.

mod attempts;
pub(crate) mod check;
pub(crate) mod consumer;
pub(crate) mod error;
#[cfg(feature = "from-env")]
mod http;
pub(crate) mod queue;

/// Creates a client from the usual AWS variables, profiles and roles, such as `AWS_REGION` and `AWS_ENDPOINT_URL`.
/// Like the SDK's default client, it supports single sign-on, and respects `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.
/// The credentials of an instance or a container are always fetched directly.
///
/// ```
/// async fn orders() -> Result<einmal_sqs::SqsConfig, einmal::InvalidSetting> {
///     einmal_sqs::SqsConfig::builder(einmal_sqs::client_from_env().await, "orders").build()
/// }
/// ```
#[cfg(feature = "from-env")]
pub async fn client_from_env() -> aws_sdk_sqs::Client {
    let proxied = http::proxied();
    let loader = aws_config::defaults(aws_config::BehaviorVersion::latest());
    let shared = Box::pin(loader.http_client(http::for_credentials(proxied.clone())).load()).await;
    aws_sdk_sqs::Client::from_conf(aws_sdk_sqs::config::Builder::from(&shared).http_client(proxied).build())
}

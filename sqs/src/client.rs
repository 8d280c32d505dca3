//! All requests to SQS.

pub(crate) mod check;
pub(crate) mod consumer;
pub(crate) mod error;
pub(crate) mod queue;

/// Creates a client from the usual AWS variables, profiles and roles, such as `AWS_REGION` and `AWS_ENDPOINT_URL`.
/// Profiles for single sign-on work only if your program enables the feature `sso` of `aws-config`.
///
/// ```
/// async fn orders() -> Result<einmal_sqs::SqsConfig, einmal::InvalidSetting> {
///     einmal_sqs::SqsConfig::builder(einmal_sqs::client_from_env().await, "orders").build()
/// }
/// ```
#[cfg(feature = "from-env")]
pub async fn client_from_env() -> aws_sdk_sqs::Client {
    use aws_smithy_http_client::tls::{Provider, rustls_provider::CryptoMode};

    let http = aws_smithy_http_client::Builder::new().tls_provider(Provider::Rustls(CryptoMode::Ring));
    let loader = aws_config::defaults(aws_config::BehaviorVersion::latest()).http_client(http.build_https());
    aws_sdk_sqs::Client::new(&Box::pin(loader.load()).await)
}

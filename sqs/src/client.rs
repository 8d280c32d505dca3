//! All requests to SQS.

mod attempts;
pub(crate) mod check;
pub(crate) mod consumer;
pub(crate) mod error;
pub(crate) mod queue;

/// Creates a client from the usual AWS variables, profiles and roles, such as `AWS_REGION` and `AWS_ENDPOINT_URL`.
/// Like the SDK's default client, it supports single sign-on, and respects `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.
///
/// ```
/// async fn orders() -> Result<einmal_sqs::SqsConfig, einmal::InvalidSetting> {
///     einmal_sqs::SqsConfig::builder(einmal_sqs::client_from_env().await, "orders").build()
/// }
/// ```
#[cfg(feature = "from-env")]
pub async fn client_from_env() -> aws_sdk_sqs::Client {
    use aws_sdk_sqs::config::RuntimeComponents;
    use aws_smithy_http_client::tls::{Provider, rustls_provider::CryptoMode};
    use aws_smithy_http_client::{Builder, Connector, proxy::ProxyConfig};

    // `build_https` disables proxies.
    let http = Builder::new().build_with_connector_fn(|settings, components| {
        let mut connector = Connector::builder().tls_provider(Provider::Rustls(CryptoMode::Ring));
        connector.set_connector_settings(settings.cloned());
        connector.set_sleep_impl(components.and_then(RuntimeComponents::sleep_impl));
        connector.proxy_config(ProxyConfig::from_env()).build()
    });
    let loader = aws_config::defaults(aws_config::BehaviorVersion::latest()).http_client(http);
    aws_sdk_sqs::Client::new(&Box::pin(loader.load()).await)
}

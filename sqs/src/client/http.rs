//! The HTTP clients of [`client_from_env`](super::client_from_env).

use aws_sdk_sqs::config::RuntimeComponents;
use aws_sdk_sqs::config::http::HttpRequest;
use aws_smithy_http_client::tls::{Provider, rustls_provider::CryptoMode};
use aws_smithy_http_client::{Builder, Connector, proxy::ProxyConfig};
use aws_smithy_runtime_api::client::http::{
    HttpClient, HttpConnector, HttpConnectorFuture, SharedHttpClient, SharedHttpConnector, http_client_fn,
};

/// Returns a client that respects the proxy variables, which that of `build_https` ignores.
pub(super) fn proxied() -> SharedHttpClient {
    Builder::new().build_with_connector_fn(|settings, components| {
        let mut connector = Connector::builder().tls_provider(Provider::Rustls(CryptoMode::Ring));
        connector.set_connector_settings(settings.cloned());
        connector.set_sleep_impl(components.and_then(RuntimeComponents::sleep_impl));
        connector.proxy_config(ProxyConfig::from_env()).build()
    })
}

/// Returns a client that uses `proxied` only for HTTPS, as for STS and single sign-on. Plain HTTP goes to the local
/// endpoint of an instance or a container. A proxy can't reach that, or would return the role of its own machine.
pub(super) fn for_credentials(proxied: SharedHttpClient) -> SharedHttpClient {
    let direct = Builder::new().tls_provider(Provider::Rustls(CryptoMode::Ring)).build_https();
    http_client_fn(move |settings, components| {
        SharedHttpConnector::new(ByScheme {
            http: direct.http_connector(settings, components),
            https: proxied.http_connector(settings, components),
        })
    })
}

#[derive(Debug)]
struct ByScheme {
    http: SharedHttpConnector,
    https: SharedHttpConnector,
}

impl HttpConnector for ByScheme {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let connector = if request.uri().starts_with("http:") { &self.http } else { &self.https };
        connector.call(request)
    }
}

//! A RabbitMQ of a test's own that listens with TLS too.

use std::fs;

use anyhow::{Context, Result};
use einmal_amqp::{AmqpConfig, AmqpConfigBuilder, Tls};
use einmal_services::free_port;

use crate::amqp_broker::OwnBroker;
use crate::kafka_secure::{Secure, USER};

/// The broker, with a user that has a password, and its certificates.
#[derive(Debug)]
pub struct SecureBroker {
    /// What others need not be secure for.
    pub broker: OwnBroker,
    /// Who vouches for whom, and the user's password.
    pub secure: Secure,
    /// Where it listens with TLS.
    pub port: u16,
}

impl SecureBroker {
    /// Starts one that asks its clients for certificates, or does not; `None` where its programs are not.
    ///
    /// # Errors
    /// When it does not start.
    pub async fn start(require_client_certificate: bool) -> Result<Option<Self>> {
        let (secure, port) = (Secure::new()?, free_port()?);
        let file = |name: &str| secure.file(name).display().to_string();
        let settings = [
            format!("listeners.ssl.default = 127.0.0.1:{port}"),
            format!("ssl_options.cacertfile = {}", file("authority.pem")),
            format!("ssl_options.certfile = {}", file("broker.pem")),
            format!("ssl_options.keyfile = {}", file("broker.key")),
            format!("ssl_options.verify = {}", if require_client_certificate { "verify_peer" } else { "verify_none" }),
            format!("ssl_options.fail_if_no_peer_cert = {require_client_certificate}"),
        ];
        let Some(broker) = OwnBroker::start_with(&settings.join("\n")).await? else { return Ok(None) };
        broker.control(&["add_user", USER, secure.password()]).await?;
        broker.control(&["set_permissions", USER, ".*", ".*", ".*"]).await?;
        Ok(Some(Self { broker, secure, port }))
    }

    /// What this one vouches for is trusted: `authority`, or `stranger`.
    ///
    /// # Errors
    /// When there is none of that name.
    pub fn trusting(&self, authority: &str) -> Result<Tls> {
        Ok(Tls::default().trust(self.pem(&format!("{authority}.pem"))?))
    }

    /// Shows a certificate: of `client`, or of `stranger-client`.
    ///
    /// # Errors
    /// When there is none of that name.
    pub fn showing(&self, tls: Tls, name: &str) -> Result<Tls> {
        Ok(tls.identity(self.pem(&format!("{name}.pem"))?, self.pem(&format!("{name}.key"))?))
    }

    fn pem(&self, name: &str) -> Result<String> {
        fs::read_to_string(self.secure.file(name)).with_context(|| name.to_owned())
    }

    /// The settings of a consumer that comes by TLS with this password.
    pub fn config(&self, queue: &str, password: &str, tls: Tls) -> AmqpConfigBuilder {
        let address = format!("amqps://{USER}:{password}@127.0.0.1:{}/%2f", self.port);
        AmqpConfig::builder(address, queue).tls(tls)
    }
}

//! A dedicated RabbitMQ broker with an additional TLS listener.

use std::fs;

use anyhow::{Context, Result};
use einmal_amqp::{AmqpConfig, AmqpConfigBuilder, Tls};
use einmal_services::free_port;

use crate::amqp_broker::DedicatedBroker;
use crate::kafka_secure::{SecureListeners, USER};

/// A broker with a TLS listener and a user that has a password.
#[derive(Debug)]
pub struct SecureBroker {
    /// The broker, whose plaintext listener is open too.
    pub broker: DedicatedBroker,
    /// The certificates and the user's password.
    pub secure: SecureListeners,
    /// The port of the TLS listener.
    pub port: u16,
}

impl SecureBroker {
    /// Starts a broker. Returns `None` if RabbitMQ is not installed.
    ///
    /// # Errors
    /// If the broker does not start.
    pub async fn start(require_client_certificate: bool) -> Result<Option<Self>> {
        let (secure, port) = (SecureListeners::new()?, free_port()?);
        let file = |name: &str| secure.file(name).display().to_string();
        let settings = [
            format!("listeners.ssl.default = 127.0.0.1:{port}"),
            format!("ssl_options.cacertfile = {}", file("authority.pem")),
            format!("ssl_options.certfile = {}", file("broker.pem")),
            format!("ssl_options.keyfile = {}", file("broker.key")),
            format!(
                "ssl_options.verify = {}",
                if require_client_certificate { "verify_peer" } else { "verify_none" }
            ),
            format!("ssl_options.fail_if_no_peer_cert = {require_client_certificate}"),
        ];
        let Some(broker) = DedicatedBroker::start_with(&settings.join("\n")).await? else { return Ok(None) };
        broker.control(&["add_user", USER, secure.password()]).await?;
        broker.control(&["set_permissions", USER, ".*", ".*", ".*"]).await?;
        Ok(Some(Self { broker, secure, port }))
    }

    /// Returns TLS settings that trust one certificate authority, which is named `"authority"` or `"stranger"`.
    ///
    /// # Errors
    /// If there is no certificate with that name.
    pub fn trusting(&self, authority: &str) -> Result<Tls> {
        Ok(Tls::default().trust(self.pem(&format!("{authority}.pem"))?))
    }

    /// Makes `tls` present a client certificate, which is named `"client"` or `"stranger-client"`.
    ///
    /// # Errors
    /// If there is no certificate with that name.
    pub fn showing(&self, tls: Tls, name: &str) -> Result<Tls> {
        Ok(tls.identity(self.pem(&format!("{name}.pem"))?, self.pem(&format!("{name}.key"))?))
    }

    fn pem(&self, name: &str) -> Result<String> {
        fs::read_to_string(self.secure.file(name)).with_context(|| name.to_owned())
    }

    /// Returns the configuration of a consumer that connects over TLS with this password.
    pub fn config(&self, queue: &str, password: &str, tls: Tls) -> AmqpConfigBuilder {
        let address = format!("amqps://{USER}:{password}@127.0.0.1:{}/%2f", self.port);
        AmqpConfig::builder(address, queue).tls(tls)
    }
}

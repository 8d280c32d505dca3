//! Certificates and settings for a dedicated Kafka broker's secure listeners: TLS, mutual TLS, and SASL. The RabbitMQ
//! tests use the certificates too.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use einmal::{Clock, SystemClock};
use einmal_services::free_port;
use rdkafka::ClientConfig;

/// The name of the user that has a password.
pub const USER: &str = "einmal";

/// The certificates, the user's password, and the ports of the secure listeners.
#[derive(Debug)]
pub struct SecureListeners {
    directory: tempfile::TempDir,
    password: String,
    tls: u16,
    mutual: u16,
    sasl: u16,
}

impl SecureListeners {
    /// Generates a certificate authority `authority` with the certificates `broker` and `client`, and an unrelated
    /// authority `stranger` with the certificate `stranger-client`.
    ///
    /// # Errors
    /// If `openssl` fails.
    pub fn new() -> Result<Self> {
        let secure = Self {
            directory: tempfile::tempdir()?,
            password: format!("hush-{:016x}", rand::random::<u64>()),
            tls: free_port()?,
            mutual: free_port()?,
            sasl: free_port()?,
        };
        for (name, issuer) in [
            ("authority", None),
            ("broker", Some("authority")),
            ("client", Some("authority")),
            ("stranger", None),
            ("stranger-client", Some("stranger")),
        ] {
            secure.certify(name, issuer)?;
        }
        // Kafka's PEM key store is the key followed by its certificate.
        let both = [secure.file("broker.key"), secure.file("broker.pem")].map(fs::read_to_string);
        let [key, certificate] = both;
        fs::write(secure.file("broker.store"), key? + &certificate?)?;
        Ok(secure)
    }

    fn certify(&self, name: &str, issuer: Option<&str>) -> Result<()> {
        let mut command = Command::new("openssl");
        command.args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-noenc"]);
        command.args(["-days", "2", "-subj", &format!("/CN={name}")]);
        command.arg("-keyout").arg(self.file(&format!("{name}.key")));
        command.arg("-out").arg(self.file(&format!("{name}.pem")));
        if let Some(issuer) = issuer {
            command.arg("-CA").arg(self.file(&format!("{issuer}.pem")));
            command.arg("-CAkey").arg(self.file(&format!("{issuer}.key")));
            command.args(["-addext", "basicConstraints=critical,CA:FALSE"]);
            command.args(["-addext", "subjectAltName=IP:127.0.0.1"]);
        }
        let output = command.stdin(Stdio::null()).output().context("openssl")?;
        ensure!(output.status.success(), "openssl failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// Returns the path of a certificate or key, such as `client.pem` or `client.key`.
    #[must_use]
    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Returns the user's password. It is random, so that tests can search logs and errors for it.
    #[must_use]
    pub fn password(&self) -> &str {
        &self.password
    }

    /// Returns the listeners, in a form that can be appended to the broker's `listeners` setting.
    pub(crate) fn listeners(&self) -> String {
        let listener = |name: &str, port: u16| format!(",{name}://127.0.0.1:{port}");
        [listener("TLS", self.tls), listener("MUTUAL", self.mutual), listener("SASL", self.sasl)].concat()
    }

    /// The security protocol of each listener.
    pub(crate) const PROTOCOLS: &str = ",TLS:SSL,MUTUAL:SSL,SASL:SASL_SSL";

    /// Returns the broker's TLS and SASL settings.
    pub(crate) fn lines(&self) -> Vec<String> {
        let modules = "org.apache.kafka.common.security";
        let path = |name: &str| self.file(name).display().to_string();
        vec![
            "ssl.keystore.type=PEM".to_owned(),
            format!("ssl.keystore.location={}", path("broker.store")),
            "ssl.truststore.type=PEM".to_owned(),
            format!("ssl.truststore.location={}", path("authority.pem")),
            "listener.name.mutual.ssl.client.auth=required".to_owned(),
            "listener.name.sasl.sasl.enabled.mechanisms=SCRAM-SHA-512,PLAIN,OAUTHBEARER".to_owned(),
            // With any limit, a session also ends when its token expires.
            "listener.name.sasl.oauthbearer.connections.max.reauth.ms=3600000".to_owned(),
            format!(
                "listener.name.sasl.oauthbearer.sasl.jaas.config={modules}.oauthbearer.OAuthBearerLoginModule \
                 required unsecuredLoginStringClaim_sub=\"broker\";"
            ),
            format!(
                "listener.name.sasl.scram-sha-512.sasl.jaas.config={modules}.scram.ScramLoginModule required;"
            ),
            format!(
                "listener.name.sasl.plain.sasl.jaas.config={modules}.plain.PlainLoginModule required \
                 user_{USER}=\"{}\";",
                self.password
            ),
        ]
    }

    /// Returns the arguments for Kafka's storage tool that create the SCRAM user.
    pub(crate) fn user(&self) -> [String; 2] {
        let user = format!("SCRAM-SHA-512=[name={USER},password={}]", self.password);
        ["--add-scram".to_owned(), user]
    }

    /// Configures `client` for the TLS listener, and makes it trust the broker's certificate authority.
    pub fn over_tls(&self, client: &mut ClientConfig) {
        self.use_listener(client, self.tls, "ssl");
    }

    /// Configures `client` for the listener that requires a client certificate, without giving it one.
    pub fn over_mutual_tls(&self, client: &mut ClientConfig) {
        self.use_listener(client, self.mutual, "ssl");
    }

    /// Configures `client` for the SASL listener, with the correct password.
    pub fn over_sasl(&self, client: &mut ClientConfig, mechanism: &str) {
        self.over_sasl_without_login(client);
        client.set("sasl.mechanism", mechanism);
        client.set("sasl.username", USER).set("sasl.password", &self.password);
    }

    /// Configures `client` for the SASL listener, without a mechanism or credentials.
    pub fn over_sasl_without_login(&self, client: &mut ClientConfig) {
        self.use_listener(client, self.sasl, "sasl_ssl");
    }

    fn use_listener(&self, client: &mut ClientConfig, port: u16, protocol: &str) {
        client.set("bootstrap.servers", format!("127.0.0.1:{port}")).set("security.protocol", protocol);
        self.trusting(client, "authority");
    }

    /// Makes `client` trust one certificate authority, which is named `"authority"` or `"stranger"`.
    pub fn trusting(&self, client: &mut ClientConfig, authority: &str) {
        client.set("ssl.ca.location", path_string(&self.file(&format!("{authority}.pem"))));
    }

    /// Makes `client` present a client certificate, which is named `"client"` or `"stranger-client"`.
    pub fn as_client(&self, client: &mut ClientConfig, name: &str) {
        client.set("ssl.certificate.location", path_string(&self.file(&format!("{name}.pem"))));
        client.set("ssl.key.location", path_string(&self.file(&format!("{name}.key"))));
    }
}

/// Returns an unsigned JWT, which the SASL listener accepts for `lifetime`.
#[must_use]
pub fn unsigned_token(lifetime: Duration) -> String {
    let expiry = Duration::from_micros(SystemClock.wall().after(lifetime).as_micros()).as_secs_f64();
    let parts = [r#"{"alg":"none"}"#.to_owned(), format!(r#"{{"sub":"{USER}","exp":{expiry:.3}}}"#)];
    parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part) + ".").concat()
}

fn path_string(path: &Path) -> String {
    path.display().to_string()
}

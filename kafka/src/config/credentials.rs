//! Writes the TLS certificates and a password placeholder to librdkafka's settings.

use einmal::{InvalidSetting, Password, Tls};
use rdkafka::ClientConfig;

pub(crate) const PASSWORD_SETTING: &str = "sasl.password";

pub(crate) fn set(
    client: &mut ClientConfig,
    tls: &Tls,
    password: Option<&Password>,
) -> Result<(), InvalidSetting> {
    let protocol = client.get("security.protocol").unwrap_or_default().to_ascii_lowercase();
    tls.check((!protocol.ends_with("ssl")).then_some("`security.protocol` is neither SSL nor SASL_SSL"))?;
    let roots = tls.roots(false);
    // `own` holds the CA certificates that the user has configured.
    if let Some(own) = roots.own {
        // The client uses the system's CA certificates by default only if no others are set.
        client.set("ssl.ca.pem", own).remove("ssl.ca.location");
        if roots.system {
            let none = || InvalidSetting::new("tls", "finds no system CA certificates: set SSL_CERT_FILE");
            client
                .set("ssl.ca.location", openssl_probe::probe().cert_file.ok_or_else(none)?.to_string_lossy());
        }
    }
    if let Some((certificate, key)) = tls.certificate_and_key() {
        client.set("ssl.certificate.pem", certificate).set("ssl.key.pem", key);
    }
    if let Some(password) = password {
        if !protocol.starts_with("sasl") {
            let problem = "has no effect: `security.protocol` is neither SASL_SSL nor SASL_PLAINTEXT";
            return Err(InvalidSetting::new("password", problem));
        }
        password.check()?;
        // librdkafka's validation requires a password. The real one is set before any client connects.
        client.set(PASSWORD_SETTING, "not fetched yet");
    }
    Ok(())
}

//! Certificates and the password, as settings of the client.

use einmal::{InvalidSetting, Password, Tls};
use rdkafka::ClientConfig;

pub(crate) const PASSWORD: &str = "sasl.password";

pub(crate) fn set(
    client: &mut ClientConfig,
    tls: &Tls,
    password: Option<&Password>,
) -> Result<(), InvalidSetting> {
    let protocol = client.get("security.protocol").unwrap_or_default().to_ascii_lowercase();
    tls.check((!protocol.ends_with("ssl")).then_some("`security.protocol` is neither SSL nor SASL_SSL"))?;
    let roots = tls.roots(false);
    if let Some(own) = roots.own {
        // The client looks for the system's only where it is given none.
        client.set("ssl.ca.pem", own).remove("ssl.ca.location");
        if roots.system {
            let none = || InvalidSetting::new("tls", "finds no roots of the system: set SSL_CERT_FILE");
            client
                .set("ssl.ca.location", openssl_probe::probe().cert_file.ok_or_else(none)?.to_string_lossy());
        }
    }
    if let Some((certificate, key)) = tls.certificate_and_key() {
        client.set("ssl.certificate.pem", certificate).set("ssl.key.pem", key);
    }
    if let Some(password) = password {
        if !protocol.starts_with("sasl") {
            let problem = "is of no use: `security.protocol` is neither SASL_SSL nor SASL_PLAINTEXT";
            return Err(InvalidSetting::new("password", problem));
        }
        password.check()?;
        // The client wants one for its checks. None connects with it.
        client.set(PASSWORD, "not asked for yet");
    }
    Ok(())
}

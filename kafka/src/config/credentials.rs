//! Writes the TLS certificates, a password placeholder and the mechanism for tokens to librdkafka's settings.

use einmal::{InvalidSetting, Password, Tls};
use rdkafka::ClientConfig;

use crate::client::producer::is_unset_or;

pub(crate) const PASSWORD_SETTING: &str = "sasl.password";

pub(crate) fn set(
    client: &mut ClientConfig,
    tls: &Tls,
    password: Option<&Password>,
    has_tokens: bool,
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
    match (has_tokens, password) {
        (true, Some(_)) => {
            Err(InvalidSetting::new("token_provider", "and password are both set: set only one"))
        }
        (true, None) => use_tokens(client),
        (false, _) => Ok(()),
    }
}

/// Selects OAUTHBEARER, and rejects the settings with which a token provider would be ignored or refused.
pub(crate) fn use_tokens(client: &mut ClientConfig) -> Result<(), InvalidSetting> {
    let problem = if !client
        .get("security.protocol")
        .unwrap_or_default()
        .to_ascii_lowercase()
        .starts_with("sasl")
    {
        "has no effect: `security.protocol` is neither SASL_SSL nor SASL_PLAINTEXT"
    } else if !["sasl.mechanism", "sasl.mechanisms"]
        .iter()
        .all(|field| is_unset_or(client, field, &["oauthbearer"]))
    {
        "has no effect: `sasl.mechanism` must be OAUTHBEARER or left out"
    } else if !is_unset_or(client, "sasl.oauthbearer.method", &["default"])
        || !is_unset_or(client, "enable.sasl.oauthbearer.unsecure.jwt", &["false", "f", "0"])
    {
        "has no effect: remove `sasl.oauthbearer.method` and `enable.sasl.oauthbearer.unsecure.jwt`"
    } else if client.get("sasl.oauthbearer.extensions").is_some() {
        "can't send `sasl.oauthbearer.extensions`: use `sasl.oauthbearer.method=oidc` instead of a provider"
    } else {
        client.remove("sasl.mechanisms").set("sasl.mechanism", "OAUTHBEARER");
        return Ok(());
    };
    Err(InvalidSetting::new("token_provider", problem))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_that_contradicts_a_token_provider_is_named() {
        for (field, value) in [
            ("security.protocol", "ssl"),
            ("sasl.mechanism", "PLAIN"),
            ("sasl.oauthbearer.method", "OIDC"),
            ("enable.sasl.oauthbearer.unsecure.jwt", "true"),
            ("sasl.oauthbearer.extensions", "logicalCluster=lkc-1"),
        ] {
            let mut client = ClientConfig::new();
            use_tokens(client.set("security.protocol", "SASL_SSL")).unwrap();
            assert!(use_tokens(client.set(field, value)).unwrap_err().to_string().contains(field));
        }
    }
}

//! Checks that librdkafka was built with the features that the settings require.
//!
//! The check queries librdkafka instead of this crate's Cargo features, because another crate in the program can
//! enable more of them.

use std::collections::BTreeSet;

use einmal::InvalidSetting;
use rdkafka::ClientConfig;

/// Rejects settings that need a feature which this build of librdkafka lacks.
pub(crate) fn features(client: &ClientConfig, has_tokens: bool) -> Result<(), InvalidSetting> {
    check(client, &built_in(), has_tokens)
}

/// Returns librdkafka's `builtin.features`, or no features if they can't be read.
fn built_in() -> BTreeSet<String> {
    let reported =
        ClientConfig::new().create_native_config().and_then(|native| native.get("builtin.features"));
    let text = reported.unwrap_or_default();
    // The value may end with a NUL.
    text.trim_end_matches('\0').split(',').map(|capability_name| capability_name.trim().to_owned()).collect()
}

fn check(client: &ClientConfig, built_in: &BTreeSet<String>, has_tokens: bool) -> Result<(), InvalidSetting> {
    let has = |capability_name: &str| built_in.contains(capability_name);
    let value = |field: &str| client.get(field).unwrap_or_default().to_ascii_lowercase();
    let without = |capability: &str, feature: &str| {
        format!(
            "can't be used, because this build has no {capability}: turn on the feature `{feature}` of einmal-kafka"
        )
    };

    let protocol = value("security.protocol");
    if protocol.ends_with("ssl") && !has("ssl") {
        return Err(InvalidSetting::new("security.protocol", without("TLS", "tls")));
    }
    let mut fields = client.config_map().into_keys();
    let is_tls_setting = |field: &str| field.starts_with("ssl.") || field.starts_with("enable.ssl.");
    if let Some(field) = fields.find(|field| is_tls_setting(field)).filter(|_| !has("ssl")) {
        return Err(InvalidSetting::new("client", format!("has `{field}`, which {}", without("TLS", "tls"))));
    }
    if protocol.starts_with("sasl") {
        check_sasl_mechanism(client, &has, has_tokens)?;
    }
    for field in ["compression.codec", "compression.type"] {
        if value(field) == "zstd" && !has("zstd") {
            return Err(InvalidSetting::new(field, without("zstd", "zstd")));
        }
    }
    Ok(())
}

fn check_sasl_mechanism(
    client: &ClientConfig,
    has: &dyn Fn(&str) -> bool,
    has_tokens: bool,
) -> Result<(), InvalidSetting> {
    const FIELD: &str = "sasl.mechanism";
    let named = client.get(FIELD).or_else(|| client.get("sasl.mechanisms")).map(str::to_ascii_uppercase);
    let problem = match named.as_deref() {
        // GSSAPI is librdkafka's default mechanism.
        None if !has("sasl_gssapi") => {
            "must be set, to PLAIN or SCRAM-SHA-512 for example: Kerberos, the client's default, is not in this \
             build. For that turn on the feature `gssapi` of rdkafka"
        }
        Some("GSSAPI") if !has("sasl_gssapi") => {
            "can't be used, because this build has no Kerberos: turn on the feature `gssapi` of rdkafka"
        }
        Some(scram) if scram.starts_with("SCRAM") && !has("sasl_scram") => {
            "can't be used, because this build has no SCRAM: turn on the feature `sasl` of einmal-kafka"
        }
        Some("OAUTHBEARER") if !has("sasl_oauthbearer") => {
            "can't be used, because this build has no OAUTHBEARER: turn on the feature `sasl` of einmal-kafka"
        }
        Some("OAUTHBEARER") if !has_tokens => return check_token_source(client, has),
        _ => return Ok(()),
    };
    Err(InvalidSetting::new(FIELD, problem))
}

/// Requires a source of OAUTHBEARER tokens. Without one, the client would wait forever without reporting an error.
fn check_token_source(client: &ClientConfig, has: &dyn Fn(&str) -> bool) -> Result<(), InvalidSetting> {
    const FIELD: &str = "sasl.oauthbearer.method";
    let oidc = client.get(FIELD).is_some_and(|method| method.eq_ignore_ascii_case("oidc"));
    let unsecure = client.get("enable.sasl.oauthbearer.unsecure.jwt").unwrap_or_default();
    match oidc {
        true if has("oidc") => Ok(()),
        true => Err(InvalidSetting::new(
            FIELD,
            "can't be used, because this build has no OIDC: turn on the feature `curl` of rdkafka",
        )),
        false if ["true", "t", "1"].contains(&unsecure) => Ok(()),
        false => Err(InvalidSetting::new(
            FIELD,
            "must be oidc, unless `token_provider` or KAFKA_SASL_TOKEN_FILE supplies the OAUTHBEARER tokens",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [&str; 7] =
        ["ssl", "sasl_gssapi", "sasl_plain", "sasl_scram", "sasl_oauthbearer", "oidc", "zstd"];

    /// Returns the error for `settings` in a build without `capability_name`, after checking that a full build accepts them.
    fn without(capability_name: &str, settings: &[(&str, &str)]) -> String {
        let mut client = ClientConfig::new();
        for (field, value) in settings {
            client.set(*field, *value);
        }
        let mut capabilities = BTreeSet::from(ALL.map(str::to_owned));
        check(&client, &capabilities, false).unwrap();
        assert!(capabilities.remove(capability_name));
        check(&client, &capabilities, false).unwrap_err().to_string()
    }

    #[test]
    fn setting_that_needs_a_missing_feature_is_rejected_with_its_name() {
        let check = |capability_name, settings: &[(&str, &str)], feature: &str| {
            let error = without(capability_name, settings);
            let names_feature =
                error.contains(&format!("the feature `{feature}`")) && !error.contains("hush");
            assert!(names_feature && !error.contains('\n'), "{error}");
        };
        check("ssl", &[("security.protocol", "SSL")], "tls");
        check("ssl", &[("security.protocol", "sasl_ssl"), ("sasl.mechanism", "PLAIN")], "tls");
        check("ssl", &[("ssl.key.pem", "hush")], "tls");
        check("ssl", &[("enable.ssl.certificate.verification", "true")], "tls");
        let sasl = ("security.protocol", "SASL_PLAINTEXT");
        check("sasl_scram", &[sasl, ("sasl.mechanisms", "SCRAM-SHA-256"), ("sasl.password", "hush")], "sasl");
        check("sasl_scram", &[sasl, ("sasl.mechanism", "scram-sha-512")], "sasl");
        check("sasl_gssapi", &[sasl], "gssapi");
        check("sasl_gssapi", &[sasl, ("sasl.mechanism", "GSSAPI")], "gssapi");
        let oidc = [sasl, ("sasl.mechanism", "OAUTHBEARER"), ("sasl.oauthbearer.method", "oidc")];
        check("sasl_oauthbearer", &oidc, "sasl");
        check("oidc", &oidc, "curl");
        check("zstd", &[("compression.codec", "zstd")], "zstd");
        check("zstd", &[("compression.type", "ZSTD")], "zstd");
    }

    #[test]
    fn oauthbearer_without_a_token_source_is_rejected() {
        let capabilities = BTreeSet::from(ALL.map(str::to_owned));
        let mut client = ClientConfig::new();
        client.set("security.protocol", "sasl_plaintext").set("sasl.mechanism", "OAUTHBEARER");
        assert_eq!(check(&client, &capabilities, false).unwrap_err().field(), "sasl.oauthbearer.method");
        client.set("enable.sasl.oauthbearer.unsecure.jwt", "true");
        check(&client, &capabilities, false).unwrap();
    }

    #[test]
    fn plain_and_lz4_are_accepted_in_every_build() {
        let mut client = ClientConfig::new();
        client.set("security.protocol", "SASL_PLAINTEXT").set("sasl.mechanism", "PLAIN");
        client.set("sasl.username", "u").set("sasl.password", "p").set("compression.type", "lz4");
        features(&client, false).unwrap();
        assert!(client.create::<rdkafka::producer::BaseProducer>().is_ok());
        // The mechanism is ignored without SASL.
        client.set("security.protocol", "plaintext").set("sasl.mechanism", "SCRAM-SHA-512");
        features(&client, false).unwrap();
    }
}

//! Redacts secrets from librdkafka's settings for `Debug` output.

use std::collections::BTreeMap;

use rdkafka::ClientConfig;

/// Returns the client's settings with the values of secrets hidden.
pub(crate) fn redacted(client: &ClientConfig) -> BTreeMap<&str, &str> {
    let settings = client.config_map().into_iter();
    let is_hidden = |field: &str, value: &str| {
        is_secret(&field.to_ascii_lowercase())
            || super::normalize::has_credentials(value)
            || value.contains("PRIVATE KEY")
    };
    settings.map(|(field, value)| (field, if is_hidden(field, value) { "(hidden)" } else { value })).collect()
}

fn is_secret(field: &str) -> bool {
    let harmless = ["sasl.mechanism", "sasl.mechanisms", "sasl.oauthbearer.method"].contains(&field);
    let secret = ["sasl.", "ssl.key", "ssl_key"].iter().any(|prefix| field.starts_with(prefix))
        || ["password", "secret", "token", "jaas", "credential", "user.info"]
            .iter()
            .any(|part| field.contains(part));
    secret && !harmless
}

#[cfg(test)]
mod tests {
    use super::super::KafkaConfig;
    use super::*;

    #[test]
    fn debug_shows_no_secret() {
        let secrets = [
            ("sasl.password", "hush-1"),
            ("sasl.username", "hush-2"),
            ("sasl.oauthbearer.client.secret", "hush-3"),
            ("ssl.key.pem", "hush-4"),
            ("ssl.key.password", "hush-5"),
            ("ssl.keystore.password", "hush-6"),
        ];
        let mut client = ClientConfig::new();
        client
            .set("group.id", "g")
            .set("bootstrap.servers", "localhost:9092")
            .set("sasl.mechanisms", "PLAIN");
        let mut config = KafkaConfig::builder(client).topics(["t"]).build().unwrap();
        // Set them after the build, because a build without TLS would reject some of them.
        for (field, value) in secrets {
            config.client.set(field, value);
        }
        let builder = KafkaConfig::builder(config.client.clone());
        let shown = format!("{config:?} {builder:?}");
        assert!(!shown.contains("hush") && shown.contains("PLAIN") && shown.contains("\"sasl.password\""));
    }
}

//! Cleans up settings that were pasted from a provider's page, and explains those that belong to another Kafka
//! client.

use einmal::InvalidSetting;
use einmal::connect::{trimmed, unquoted};
use rdkafka::ClientConfig;

const BROKER_SETTINGS: [&str; 2] = ["bootstrap.servers", "metadata.broker.list"];

/// Prefixes of the Java client's settings, each with advice on the librdkafka equivalent. The first match is used.
const JAVA_SETTINGS: [(&str, &str); 20] = [
    ("sasl.jaas.config", "set `sasl.username` and `sasl.password`"),
    (
        "sasl.client.callback",
        "set `token_provider`, `sasl.oauthbearer.method=oidc`, or `sasl.username` and `sasl.password`",
    ),
    (
        "sasl.login.",
        "set `token_provider`, `sasl.oauthbearer.method=oidc`, or `sasl.username` and `sasl.password`",
    ),
    ("ssl.truststore.certificates", "set `ssl.ca.pem`"),
    ("ssl.truststore.", "set `ssl.ca.location` to a PEM file, which `keytool -exportcert -rfc` writes"),
    ("ssl.keystore.key", "set `ssl.key.pem`"),
    ("ssl.keystore.certificate.chain", "set `ssl.certificate.pem`"),
    (
        "ssl.keystore.type",
        "`ssl.keystore.location` takes PKCS#12; for PEM set `ssl.certificate.location` and `ssl.key.location`",
    ),
    ("ssl.protocol", "remove it, because the newest version of TLS is chosen"),
    ("ssl.enabled.protocols", "remove it, because the newest version of TLS is chosen"),
    ("key.", "remove it, because keys and payloads are bytes"),
    ("value.", "remove it, because keys and payloads are bytes"),
    ("schema.registry.", "give it to a `SchemaRegistry` (feature `schema-registry`)"),
    ("basic.auth.", "give it to a `SchemaRegistry` (feature `schema-registry`)"),
    ("max.poll.records", "set the worker's `limits.deliveries`"),
    ("fetch.max.wait.ms", "set `fetch.wait.max.ms`"),
    ("max.request.size", "set `message.max.bytes`"),
    ("receive.buffer.bytes", "set `socket.receive.buffer.bytes`"),
    ("send.buffer.bytes", "set `socket.send.buffer.bytes`"),
    ("default.api.timeout.ms", "set `socket.timeout.ms`"),
];

/// Normalizes client settings by stripping the newlines and quotes that files leave around secrets and addresses.
///
/// [`KafkaConfig`](crate::KafkaConfig) does this automatically. Call it for a producer of your own.
///
/// # Errors
/// Fails if a setting is written for another Kafka client. The error names the librdkafka equivalent.
#[doc(alias = "normalize")]
pub fn tidy(client: &mut ClientConfig) -> Result<(), InvalidSetting> {
    let given = client.clone();
    for (field, value) in given.config_map() {
        if let Some(fix) = suggested_fix(field, value) {
            return Err(InvalidSetting::new(
                "client",
                format!("has `{field}` in the form of another Kafka client: {fix}"),
            ));
        }
    }
    let secrets =
        ["sasl.username", "sasl.password", "sasl.oauthbearer.client.id", "sasl.oauthbearer.client.secret"];
    for field in secrets.into_iter().chain(["ssl.key.password", "ssl.keystore.password"]) {
        given.get(field).map(|value| client.set(field, trimmed(value)));
    }
    for field in BROKER_SETTINGS.into_iter().chain(["security.protocol", "sasl.mechanism", "sasl.mechanisms"])
    {
        given.get(field).map(|value| client.set(field, unquoted(value)));
    }
    let protocol = client.get("security.protocol").unwrap_or("plaintext");
    match BROKER_SETTINGS.iter().find_map(|field| broker_list_problem(client.get(field)?, protocol)) {
        Some(problem) => Err(InvalidSetting::new("bootstrap.servers", problem)),
        None => Ok(()),
    }
}

fn suggested_fix(field: &str, value: &str) -> Option<String> {
    // Accept the spellings of Spring, Python and environment variables.
    let dotted = trimmed(field).to_ascii_lowercase().replace(['_', '-'], ".");
    let prefixes = ["spring.", "kafka.", "consumer.", "properties."];
    let name =
        prefixes.iter().fold(dotted.as_str(), |name, prefix| name.strip_prefix(prefix).unwrap_or(name));
    let fix = match name {
        "partition.assignment.strategy" if value.contains("Assignor") => {
            "write range, roundrobin or cooperative-sticky"
        }
        "sasl.mechanism" | "sasl.mechanisms" | "sasl.jaas.config"
            if value.contains("MSK_IAM") || value.contains("msk.auth") =>
        {
            "remove it, and set a `token_provider` that calls the MSK IAM signer"
        }
        "auto.offset.reset" if value == "none" => "write `error`",
        "ssl.endpoint.identification.algorithm" if value.is_empty() => "write `none`, or `https`",
        "sasl.plain.username" | "sasl.plain.password" => "set `sasl.username` and `sasl.password`",
        "ssl.cafile" => "set `ssl.ca.location`",
        _ => match JAVA_SETTINGS.iter().find(|(java, _)| name.starts_with(java)) {
            Some((_, fix)) => fix,
            None => {
                let is_accepted = |name| ClientConfig::new().set(name, value).create_native_config().is_ok();
                return (name != field && !is_accepted(field) && is_accepted(name))
                    .then(|| format!("set `{name}`"));
            }
        },
    };
    Some(fix.to_owned())
}

/// Returns whether a broker list contains more than addresses, in which case it may hold a secret.
pub(super) fn has_credentials(list: &str) -> bool {
    list.contains(['@', '=', '?'])
}

/// Returns why the client would find no broker in `list`. The client itself would only log that and keep waiting.
fn broker_list_problem(list: &str, protocol: &str) -> Option<String> {
    if has_credentials(list) {
        return Some(
            "must have only host:port: credentials belong in `sasl.username` and `sasl.password`".to_owned(),
        );
    }
    let problem = |broker: &str| {
        if broker.contains([';', '"', '\'']) {
            return Some(
                "must have host:port between commas, without quotes, brackets or semicolons".to_owned(),
            );
        }
        let scheme = broker.split_once("://")?.0.to_ascii_lowercase();
        let is_encrypted = ["ssl", "tls", "https", "kafkas"].iter().any(|word| scheme.contains(word));
        let intended = match (scheme.contains("sasl"), is_encrypted) {
            _ if scheme.eq_ignore_ascii_case(protocol) => return None,
            (true, true) => "SASL_SSL",
            (true, false) => "SASL_PLAINTEXT",
            (false, true) => "SSL",
            (false, false) => "PLAINTEXT",
        };
        Some(format!("must have host:port without `{scheme}://`: that is `security.protocol={intended}`"))
    };
    let problems: Option<Vec<_>> =
        list.split([',', ' ']).filter(|broker| !broker.is_empty()).map(problem).collect();
    problems?.pop()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{KafkaConfig, KafkaConfigBuilder};

    fn with(field: &str, value: &str) -> KafkaConfigBuilder {
        let mut client = ClientConfig::new();
        client.set("group.id", "g").set("bootstrap.servers", "localhost:9092").set(field, value);
        KafkaConfig::builder(client).topics(["t"])
    }

    #[test]
    fn setting_of_another_client_is_rejected_with_the_librdkafka_name() {
        let servers = "bootstrap.servers";
        for (field, value, fix) in [
            (servers, "kafka+ssl://a:9096,kafka+ssl://b:9096", "`security.protocol=SSL`"),
            (servers, "SASL_SSL://a:9092", "`security.protocol=SASL_SSL`"),
            (servers, "kafka://app:hush@a:9092", "`sasl.password`"),
            (servers, "Endpoint=sb://a/;SharedAccessKey=hush", "`sasl.password`"),
            (servers, "a:9092;b:9092", "between commas"),
            (servers, r#"["a:9092", "b:9092"]"#, "between commas"),
            ("sasl.jaas.config", "PlainLoginModule required password='hush';", "`sasl.username`"),
            ("sasl.mechanism", "AWS_MSK_IAM", "`token_provider`"),
            ("KAFKA_SASL_JAAS_CONFIG", "hush", "`sasl.username`"),
            ("KAFKA_SASL_PASSWORD", "hush", "`sasl.password`"),
            ("ssl.truststore.location", "trust.jks", "`ssl.ca.location`"),
            ("basic.auth.user.info", "app:hush", "`SchemaRegistry`"),
            ("value.deserializer", "StringDeserializer", "are bytes"),
            ("fetch.max.wait.ms", "5", "`fetch.wait.max.ms`"),
            ("max.poll.records", "5", "`limits.deliveries`"),
            ("spring.kafka.consumer.auto-offset-reset", "earliest", "`auto.offset.reset`"),
            ("partition.assignment.strategy", "CooperativeStickyAssignor", "cooperative-sticky"),
        ] {
            let builder = with(field, value);
            let error = format!("{builder:?} {}", builder.clone().build().unwrap_err());
            assert!(error.contains(fix) && !error.contains("hush"), "{error}");
        }
    }

    #[test]
    fn newlines_and_quotes_around_a_value_are_stripped() {
        for (field, value, intended) in [
            ("sasl.password", "hush\n", "hush"),
            ("bootstrap.servers", "\"a:1, [::1]:2\"\r\n", "a:1, [::1]:2"),
            ("bootstrap.servers", "PLAINTEXT://a:1", "PLAINTEXT://a:1"),
            ("log_level", "3", "3"),
        ] {
            assert_eq!(with(field, value).build().unwrap().client.get(field), Some(intended));
        }
    }
}

//! Translates environment variables into librdkafka's settings.

use einmal::connect::trimmed;
use einmal::{InvalidSetting, Password};
use einmal_kafka::rdkafka::ClientConfig;

use super::environment::{Environment, Found, Names, missing, read_file};

const BROKERS: Names = &["KAFKA_BROKERS", "KAFKA_BOOTSTRAP_SERVERS", "EINMAL_KAFKA_BROKERS"];
const PROTOCOL: Names = &["KAFKA_SECURITY_PROTOCOL"];
const MECHANISM: Names = &["KAFKA_SASL_MECHANISM", "KAFKA_SASL_MECHANISMS"];
const USER: Names = &["KAFKA_SASL_USERNAME", "KAFKA_USERNAME"];
const PASSWORD: Names = &["KAFKA_SASL_PASSWORD", "KAFKA_PASSWORD"];
const PASSWORD_FILE: Names = &["KAFKA_SASL_PASSWORD_FILE", "KAFKA_PASSWORD_FILE"];
const CA: Names = &["KAFKA_SSL_CA_LOCATION"];
const CERTIFICATE: Names = &["KAFKA_SSL_CERTIFICATE_LOCATION"];
const KEY: Names = &["KAFKA_SSL_KEY_LOCATION"];
const PROPERTIES: Names = &["KAFKA_PROPERTIES_FILE", "EINMAL_KAFKA_PROPERTIES"];

const SETTINGS: [(&str, Names); 10] = [
    ("bootstrap.servers", BROKERS),
    ("group.id", &["KAFKA_GROUP_ID", "EINMAL_GROUP"]),
    ("client.id", &["KAFKA_CLIENT_ID"]),
    ("security.protocol", PROTOCOL),
    ("sasl.mechanism", MECHANISM),
    ("sasl.username", USER),
    ("ssl.ca.location", CA),
    ("ssl.certificate.location", CERTIFICATE),
    ("ssl.key.location", KEY),
    ("ssl.key.password", &["KAFKA_SSL_KEY_PASSWORD"]),
];

pub(super) fn read(environment: &Environment) -> Result<(ClientConfig, Option<Password>), InvalidSetting> {
    let mut client = ClientConfig::new();
    if let Some(file) = environment.get(PROPERTIES)? {
        read_properties(file, &mut client)?;
    }
    for (setting, names) in SETTINGS {
        if let Some((_, value)) = environment.get(names)? {
            client.set(setting, value);
        }
    }
    if client.get("bootstrap.servers").is_none() {
        return Err(missing(BROKERS, "to the brokers' addresses, such as `localhost:9092`"));
    }
    einmal_kafka::tidy(&mut client)?;
    let password = environment.password(PASSWORD, PASSWORD_FILE)?;
    check_login(environment, &client, password.as_ref().map(|(name, _)| *name))?;
    check_tls(environment, &client)?;
    Ok((client, password.map(|(_, password)| password)))
}

fn read_properties(file: Found<'_>, client: &mut ClientConfig) -> Result<(), InvalidSetting> {
    let text = read_file(file)?;
    let lines = (1..).zip(text.lines().map(trimmed));
    for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
        let Some((name, value)) = line.split_once('=') else {
            return Err(InvalidSetting::new(
                file.0,
                format!("names a file whose line {number} is not `name=value`"),
            ));
        };
        // librdkafka has two names for these settings. With both present, a variable would not reliably override.
        let name = match name.trim() {
            "sasl.mechanisms" => "sasl.mechanism",
            "metadata.broker.list" => "bootstrap.servers",
            name => name,
        };
        client.set(name, value.trim());
    }
    Ok(())
}

fn protocol(client: &ClientConfig) -> String {
    client.get("security.protocol").unwrap_or_default().to_ascii_lowercase()
}

/// Rejects an incomplete login. The protocol is never guessed, because a wrong guess could send a password in clear.
fn check_login(
    environment: &Environment,
    client: &ClientConfig,
    password: Option<&str>,
) -> Result<(), InvalidSetting> {
    let Some(given) = environment.get(USER)?.map(|(name, _)| name).or(password) else { return Ok(()) };
    let require = |is_set: bool, names, values: &str| match is_set {
        true => Ok(()),
        false => Err(missing(names, &format!("{values}because {given} is set"))),
    };
    require(client.get("sasl.username").is_some(), USER, "")?;
    require(password.or(client.get("sasl.password")).is_some(), PASSWORD, "")?;
    require(protocol(client).starts_with("sasl"), PROTOCOL, "to SASL_SSL or SASL_PLAINTEXT, ")?;
    require(client.get("sasl.mechanism").is_some(), MECHANISM, "to PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512, ")
}

/// Rejects certificates that librdkafka would silently ignore.
fn check_tls(environment: &Environment, client: &ClientConfig) -> Result<(), InvalidSetting> {
    for names in [CA, CERTIFICATE, KEY] {
        if let Some((given, _)) = environment.get(names)?
            && !protocol(client).ends_with("ssl")
        {
            return Err(missing(PROTOCOL, &format!("to SSL or SASL_SSL, because {given} is set")));
        }
    }
    Ok(())
}

//! Translates environment variables into librdkafka's settings, for `einmal-app` and the `einmal` command.

use einmal::__private::environment::{Environment, Found, Names, both_set, missing, read_file};
use einmal::connect::trimmed;
use einmal::{InvalidSetting, Password};
use rdkafka::ClientConfig;

use crate::token::TokenProvider;

const BROKERS: Names = &["KAFKA_BROKERS", "KAFKA_BOOTSTRAP_SERVERS", "EINMAL_KAFKA_BROKERS"];
const PROTOCOL: Names = &["KAFKA_SECURITY_PROTOCOL"];
const MECHANISM: Names = &["KAFKA_SASL_MECHANISM", "KAFKA_SASL_MECHANISMS"];
const USER: Names = &["KAFKA_SASL_USERNAME", "KAFKA_USERNAME"];
const PASSWORD: Names = &["KAFKA_SASL_PASSWORD", "KAFKA_PASSWORD"];
const PASSWORD_FILE: Names = &["KAFKA_SASL_PASSWORD_FILE", "KAFKA_PASSWORD_FILE"];
const TOKEN_FILE: Names = &["KAFKA_SASL_TOKEN_FILE"];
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

/// The settings and credentials of a cluster.
#[derive(Default)]
#[allow(missing_debug_implementations, reason = "the settings can be secrets")]
pub struct Connection {
    /// librdkafka's settings.
    pub client: ClientConfig,
    /// The SASL password.
    pub password: Option<Password>,
    /// The provider of OAuth tokens.
    pub tokens: Option<TokenProvider>,
}

/// Reads the variables, and requires that they are complete.
///
/// # Errors
/// Fails if a setting is missing or invalid.
pub fn read(environment: &Environment) -> Result<Connection, InvalidSetting> {
    let mut connection = read_partial(environment)?;
    let client = &mut connection.client;
    if client.get("bootstrap.servers").is_none() {
        return Err(missing(BROKERS, "to the brokers' addresses, such as `localhost:9092`"));
    }
    crate::tidy(client)?;
    check_login(environment, client)?;
    check_tls(environment, client)?;
    Ok(connection)
}

/// Reads the variables for a caller that adds further settings.
///
/// # Errors
/// Fails if the variables contradict each other, or name an unusable file.
pub fn read_partial(environment: &Environment) -> Result<Connection, InvalidSetting> {
    let mut client = ClientConfig::new();
    if let Some(file) = environment.get(PROPERTIES)? {
        read_properties(file, &mut client)?;
    }
    for (setting, names) in SETTINGS {
        if let Some((_, value)) = environment.get(names)? {
            client.set(setting, value);
        }
    }
    let (password, tokens) =
        match (environment.password(PASSWORD, PASSWORD_FILE)?, environment.get(TOKEN_FILE)?) {
            (Some((password, _)), Some((file, _))) => return Err(both_set(password, file)),
            (None, Some(file)) => (None, Some(read_file(file).map(|_| TokenProvider::file(file.1))?)),
            (password, None) => (password.map(|(_, password)| password), None),
        };
    Ok(Connection { client, password, tokens })
}

/// Returns each list of brokers that the variables name, without validating any other setting. There are several if
/// more than one spelling is set.
///
/// # Errors
/// Fails if the properties file is needed and unusable.
pub fn broker_lists(environment: &Environment) -> Result<Vec<String>, InvalidSetting> {
    let mut lists = Vec::new();
    for spelling in BROKERS.chunks(1) {
        lists.extend(environment.get(spelling)?.map(|(_, list)| list.to_owned()));
    }
    if lists.is_empty()
        && let Some(file) = environment.get(PROPERTIES)?
    {
        let mut client = ClientConfig::new();
        read_properties(file, &mut client)?;
        lists.extend(client.get("bootstrap.servers").map(str::to_owned));
    }
    Ok(lists)
}

/// Chooses one name for the settings that have two. With both present, one source would not reliably override another.
#[must_use]
pub fn canonical_name(name: &str) -> &str {
    match name.trim() {
        "sasl.mechanisms" => "sasl.mechanism",
        "metadata.broker.list" => "bootstrap.servers",
        name => name,
    }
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
        client.set(canonical_name(name), value.trim());
    }
    Ok(())
}

fn protocol(client: &ClientConfig) -> String {
    client.get("security.protocol").unwrap_or_default().to_ascii_lowercase()
}

/// Rejects an incomplete login. The protocol is never guessed, because a wrong guess could send a password in clear.
fn check_login(environment: &Environment, client: &ClientConfig) -> Result<(), InvalidSetting> {
    if let Some((given, _)) = environment.get(TOKEN_FILE)? {
        return match protocol(client).starts_with("sasl") {
            true => Ok(()),
            false => {
                Err(missing(PROTOCOL, &format!("to SASL_SSL or SASL_PLAINTEXT, because {given} is set")))
            }
        };
    }
    let password = environment.get(PASSWORD)?.or(environment.get(PASSWORD_FILE)?).map(|(name, _)| name);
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

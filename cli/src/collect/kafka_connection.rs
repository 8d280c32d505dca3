//! Builds a Kafka client's settings from the connection flags and the environment, for `collect` and `doctor`.

use anyhow::{Context, Result, bail};
use einmal::__private::environment::Environment;
use einmal_kafka::__private::environment::{self, Connection, canonical_name};
use einmal_kafka::rdkafka::ClientConfig;
use einmal_kafka::{KafkaConfig, KafkaConfigBuilder, Token, TokenProvider};

use super::{KafkaConnectionArgs, token_command};
use crate::credentials::from_environment;
use crate::output::errln;

pub(crate) const BOOTSTRAP_SERVERS: &str = "bootstrap.servers";
const VARIABLES: &str = "EINMAL_KAFKA";
const BROKERS_VARIABLE: &str = "EINMAL_KAFKA_BROKERS";

impl KafkaConnectionArgs {
    /// Combines the settings. Each of these overrides those before it: the variables of a service, `--config-file`,
    /// `-X`, and the other flags with `hosts`.
    pub(crate) fn resolve(&self, hosts: Option<&str>) -> Result<Connection> {
        let own = self.own_settings(hosts)?;
        let mut connection = service_settings(own.get(BOOTSTRAP_SERVERS))?;
        let password = self.login.credentials(VARIABLES).password()?;
        let tokens = self.tokens()?;
        let is_without_sasl =
            own.get("security.protocol").is_some_and(|name| !name.to_lowercase().contains("sasl"));
        if tokens.is_some() {
            connection.client.remove("sasl.mechanism");
        }
        if password.is_some() || tokens.is_some() || own.get("sasl.password").is_some() || is_without_sasl {
            (connection.password, connection.tokens) = (password, tokens);
        }
        for (name, value) in own.config_map() {
            connection.client.set(name, value);
        }
        if connection.client.get(BOOTSTRAP_SERVERS).is_none() {
            bail!(
                "no broker was given: name it before the topic, or set KAFKA_BROKERS or {BROKERS_VARIABLE}"
            );
        }
        Ok(connection)
    }

    /// Builds the configuration. `name` is the default ID of the client and of its group, which it never joins.
    pub(crate) fn config(
        &self,
        connection: Connection,
        name: &str,
        topics: &[String],
    ) -> Result<KafkaConfig> {
        let Connection { mut client, password, tokens } = connection;
        for setting in ["group.id", "client.id"] {
            if client.get(setting).is_none() {
                client.set(setting, name);
            }
        }
        let config =
            KafkaConfig::builder(client).topics(topics).tls(self.login.credentials(VARIABLES).tls()?);
        let config = self.login.user.iter().fold(config, KafkaConfigBuilder::user);
        let config = password.into_iter().fold(config, KafkaConfigBuilder::password);
        let config = tokens.into_iter().fold(config, KafkaConfigBuilder::token_provider);
        config.build().map_err(|error| {
            if error.to_string().contains("of einmal-kafka") {
                errln!("For TLS, SASL and zstd, run: cargo install --path cli --features kafka-tls");
            }
            self.explain(error)
        })
    }

    /// Adds the flags for the settings that `error` mentions.
    pub(super) fn explain(&self, error: impl Into<anyhow::Error>) -> anyhow::Error {
        let mut remedies = vec![("token", "--token-file or --token-command")];
        remedies.extend(["security.protocol", "sasl.", "ssl."].map(|phrase| (phrase, "-X or --config-file")));
        self.login.credentials(VARIABLES).explain(error, "failed to read from Kafka", &remedies)
    }

    fn own_settings(&self, hosts: Option<&str>) -> Result<ClientConfig> {
        let mut client = ClientConfig::new();
        if let Some(hosts) = from_environment(BROKERS_VARIABLE)? {
            client.set(BOOTSTRAP_SERVERS, hosts.trim());
        }
        if let Some(path) = &self.config_file {
            let text =
                std::fs::read_to_string(path).context("--config-file must name a readable text file")?;
            set_lines(&mut client, &text, &path.to_string_lossy())?;
        } else if let Some(text) = from_environment("EINMAL_KAFKA_CONFIG")? {
            set_lines(&mut client, &text, "EINMAL_KAFKA_CONFIG")?;
        }
        self.settings.iter().try_for_each(|setting| set(&mut client, setting)).context("-X")?;
        if let Some(hosts) = hosts {
            client.set(BOOTSTRAP_SERVERS, hosts);
        }
        Ok(client)
    }

    fn tokens(&self) -> Result<Option<TokenProvider>> {
        let Some(path) = &self.token_file else {
            return Ok(self.token_command.clone().map(token_command::provider));
        };
        let text = std::fs::read_to_string(path).context("--token-file must name a readable text file")?;
        // A pipe can be read only once.
        let fixed = move || std::future::ready(anyhow::Ok(Token::new(&text)));
        Ok(Some(if path.is_file() { TokenProvider::file(path) } else { TokenProvider::from_fn(fixed) }))
    }
}

/// Reads the variables of a service, unless they name other brokers than `hosts`. The credentials of one cluster must
/// not be sent to another.
fn service_settings(hosts: Option<&str>) -> Result<Connection> {
    // For a service, this variable may not differ from `KAFKA_BROKERS`. For the command, it takes precedence.
    let variables = Environment::from_process().without(BROKERS_VARIABLE);
    let mut lists = environment::broker_lists(&variables)?;
    if lists.is_empty() {
        lists.extend(from_environment(BROKERS_VARIABLE)?);
    }
    let contains = |list: &str, host: &str| list.split(',').any(|broker| broker.trim() == host.trim());
    if let Some(hosts) = hosts
        && !lists.is_empty()
        && !lists.iter().any(|list| hosts.split(',').all(|host| contains(list, host)))
    {
        errln!("The KAFKA_* variables are ignored, because they are for other brokers.");
        return Ok(Connection::default());
    }
    Ok(environment::read_partial(&variables)?)
}

fn set_lines(client: &mut ClientConfig, text: &str, origin: &str) -> Result<()> {
    let lines = (1..).zip(text.trim_start_matches('\u{feff}').split('\n').map(str::trim));
    for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with(['#', '!'])) {
        set(client, line).with_context(|| format!("line {number} of {origin}"))?;
    }
    Ok(())
}

/// Applies one `key=value` setting. The error omits the text, because it can be a password.
fn set(client: &mut ClientConfig, setting: &str) -> Result<()> {
    let Some((key, value)) = setting.split_once('=') else { bail!("a setting must be written as key=value") };
    client.set(canonical_name(key), value.trim());
    Ok(())
}

//! `einmal collect kafka`: copies dead letters from a topic into the store.

use std::io::{IsTerminal, stderr, stdin};

use anyhow::{Context, Result, bail};
use einmal_kafka::rdkafka::ClientConfig;
use einmal_kafka::{CollectError, Copied, KafkaConfig, KafkaConfigBuilder, collect_dead_letters};
use serde_json::json;

use super::{KafkaArgs, check_name, scope};
use crate::args::GlobalArgs;
use crate::credentials::from_environment;
use crate::exit::Exit;
use crate::output::{self, errln, outln};
use crate::store;
use crate::text::{count_dead_letters, sanitize};

const BOOTSTRAP_SERVERS: &str = "bootstrap.servers";
const VARIABLES: &str = "EINMAL_KAFKA";

pub(super) async fn run(global: &GlobalArgs, args: &KafkaArgs) -> Result<Exit> {
    check_name(&args.topic, "topic")?;
    let (config, scope) = (config(args)?, scope(args.scope.as_deref())?);
    store::with_store(global, async |store| {
        store.require_write("this command")?;
        errln!("This copies the dead letters from the topic {} into {}.", sanitize(&args.topic), store.name);
        // Scripts for version 0.1.1 can't pass --yes, and copying changes nothing on the broker.
        let has_terminal = stdin().is_terminal() && stderr().is_terminal();
        if has_terminal && !store.confirm(global, &args.confirmation, "Copy them?").await? {
            return Ok(Exit::NotDone);
        }
        let description = format!("copy dead letters from the topic {}", args.topic);
        store.operator.record(&args.confirmation.audit.actor(), "collect", description, None).await?;
        let Copied { stored, known, without_scope, .. } =
            match collect_dead_letters(&config, &store.operator, scope.as_ref()).await {
                // Unwrap the store's error, because its type determines the exit code.
                Err(CollectError::Store(error)) => return Err(error.into()),
                copied => copied.map_err(|error| broker_error(args, error))?,
            };
        super::remove_copies(store).await?;
        if global.json {
            output::json(&json!({ "stored": stored, "known": known, "without_scope": without_scope }))?;
        } else {
            outln!("Stored {}; {known} had already been collected.", count_dead_letters(stored));
        }
        if without_scope == 0 {
            return Ok(Exit::Success);
        }
        errln!("Skipped {} without a scope. Pass --scope to assign one.", count_dead_letters(without_scope));
        Ok(Exit::Partial)
    })
    .await
}

/// Builds the client's configuration. `-X` overrides `--config-file`, and a broker argument overrides both.
fn config(args: &KafkaArgs) -> Result<KafkaConfig> {
    let mut client = ClientConfig::new();
    // The client requires a group ID, but never joins the group.
    client.set("group.id", "einmal-collect").set("client.id", "einmal-collect");
    if let Some(path) = &args.config_file {
        let text = std::fs::read_to_string(path).context("--config-file must name a readable text file")?;
        set_lines(&mut client, &text, &path.to_string_lossy())?;
    } else if let Some(text) = from_environment("EINMAL_KAFKA_CONFIG")? {
        set_lines(&mut client, &text, "EINMAL_KAFKA_CONFIG")?;
    }
    args.settings.iter().try_for_each(|setting| set(&mut client, setting)).context("-X")?;
    let from_settings =
        || client.get(BOOTSTRAP_SERVERS).or(client.get("metadata.broker.list")).map(str::to_owned);
    let hosts = args.hosts.clone().or_else(from_settings).or(from_environment("EINMAL_KAFKA_BROKERS")?);
    let hosts =
        hosts.context("no broker was given: name it before the topic, or set EINMAL_KAFKA_BROKERS")?;
    client.remove("metadata.broker.list").set(BOOTSTRAP_SERVERS, hosts);
    let credentials = args.login.credentials(VARIABLES);
    let config = KafkaConfig::builder(client).topics([&args.topic]).tls(credentials.tls()?);
    let config = args.login.user.iter().fold(config, KafkaConfigBuilder::user);
    let config = credentials.password()?.into_iter().fold(config, KafkaConfigBuilder::password);
    config.build().map_err(|error| {
        if error.to_string().contains("of einmal-kafka") {
            errln!("For TLS, SASL and zstd, run: cargo install --path cli --features kafka-tls");
        }
        broker_error(args, error)
    })
}

fn broker_error(args: &KafkaArgs, error: impl Into<anyhow::Error>) -> anyhow::Error {
    let remedies = ["security.protocol", "sasl.", "ssl."].map(|phrase| (phrase, "-X or --config-file"));
    args.login.credentials(VARIABLES).explain(error, "failed to read from Kafka", &remedies)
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
    client.set(key.trim(), value.trim());
    Ok(())
}

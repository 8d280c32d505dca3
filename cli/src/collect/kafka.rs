//! `einmal collect kafka`. It changes nothing on the broker, and so does not ask.

use anyhow::{Context, Result, bail};
use einmal_kafka::rdkafka::ClientConfig;
use einmal_kafka::{CollectError, Copied, KafkaConfig, collect_letters};
use serde_json::json;

use super::{KafkaArgs, check_name, from_environment, scope};
use crate::args::Global;
use crate::exit::Exit;
use crate::output::{self, remark, say};
use crate::store;
use crate::text::{letters, safe};

const HOSTS: &str = "bootstrap.servers";

pub(super) async fn run(global: &Global, args: KafkaArgs) -> Result<Exit> {
    check_name(&args.topic, "topic")?;
    let (config, scope) = (config(&args)?, scope(args.scope.as_deref())?);
    store::with(global, async |store| {
        remark!("Copying the letters of the topic {} into {}.", safe(&args.topic), store.name);
        let what = format!("copy the letters of the topic {}", args.topic);
        store.operator.record(&args.by.actor(), "collect", what, None).await?;
        let Copied { stored, known, without_scope, .. } =
            match collect_letters(&config, &store.operator, scope.as_ref()).await {
                // The exit code is found by its type.
                Err(CollectError::Store(error)) => return Err(error.into()),
                copied => copied?,
            };
        super::remove_copies(store).await?;
        if global.json {
            output::json(&json!({ "stored": stored, "known": known, "without_scope": without_scope }))?;
        } else {
            say!("Stored {}; {known} had been collected before.", letters(stored));
        }
        if without_scope == 0 {
            return Ok(Exit::Done);
        }
        remark!("Left out: {} without a scope. Say by --scope whose they are.", letters(without_scope));
        Ok(Exit::Partly)
    })
    .await
}

fn config(args: &KafkaArgs) -> Result<KafkaConfig> {
    let mut client = ClientConfig::new();
    // The client wants a group, and never joins it.
    client.set("group.id", "einmal-collect").set("client.id", "einmal-collect");
    if let Some(path) = &args.config_file {
        let text =
            std::fs::read_to_string(path).with_context(|| format!("{} can't be read", path.display()))?;
        let lines = (1..).zip(text.trim_start_matches('\u{feff}').split('\n').map(str::trim));
        for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with(['#', '!'])) {
            set(&mut client, line).with_context(|| format!("line {number} of {}", path.display()))?;
        }
    }
    args.settings.iter().try_for_each(|setting| set(&mut client, setting)).context("-X")?;
    let of_settings = || client.get(HOSTS).or(client.get("metadata.broker.list")).map(str::to_owned);
    let hosts = args.hosts.clone().or_else(of_settings).or_else(|| from_environment("EINMAL_KAFKA_BROKERS"));
    let hosts = hosts.context("which broker? Name it before the topic, or in EINMAL_KAFKA_BROKERS")?;
    client.remove("metadata.broker.list").set(HOSTS, hosts);
    KafkaConfig::builder(client).topics([&args.topic]).build().map_err(|error| {
        if error.to_string().contains("of einmal-kafka") {
            remark!("For TLS, SASL and zstd: cargo install --path cli --features kafka-tls");
        }
        error.into()
    })
}

/// No error repeats the text: it can be a password.
fn set(client: &mut ClientConfig, setting: &str) -> Result<()> {
    let Some((key, value)) = setting.split_once('=') else { bail!("a setting must be written as key=value") };
    client.set(key.trim(), value.trim());
    Ok(())
}

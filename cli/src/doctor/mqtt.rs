//! `einmal doctor mqtt`: builds a worker's settings from the flags, and checks them against the broker.

use anyhow::{Context, Result, bail};
use einmal_mqtt::{MqttConfig, MqttConfigBuilder, MqttConnection};

use super::Checked;
use super::scope::{SourceName, Subscription};
use crate::collect::LoginArgs;
use crate::store::may_contain_password;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// mqtt://… or mqtts://…. Without it, MQTT_URL and the other MQTT_* variables are read, as by a Service.
    url: Option<String>,
    /// A topic filter of the worker, such as 'sensors/#'. Can be repeated.
    #[arg(long, visible_alias = "topic", value_name = "FILTER", required = true)]
    filter: Vec<String>,
    /// The topic below which two test messages are published, unless the worker would receive them.
    #[arg(long, value_name = "TOPIC", default_value = "einmal/doctor")]
    probe_topic: String,
    /// Publish no test messages.
    #[arg(long, conflicts_with = "probe_topic")]
    no_probe: bool,
    #[command(flatten)]
    login: LoginArgs,
}

impl Args {
    /// With a URL, the variables of a `Service` are ignored, because their secrets may belong to another broker.
    fn connection(&self) -> Result<MqttConnection> {
        let mut connection = match &self.url {
            Some(url) => MqttConnection::new(url),
            None => einmal_app::Mqtt::from_env().context("no broker was given")?.connection(),
        };
        let files = self.login.credentials("EINMAL_MQTT");
        let tls = files.tls()?;
        if files.ca.or(files.extra_ca).or(files.cert).is_some() {
            connection = connection.tls(tls);
        }
        let connection = self.login.user.iter().fold(connection, MqttConnection::user);
        Ok(files.password()?.into_iter().fold(connection, MqttConnection::password))
    }
}

pub(super) fn subscription(args: &Args) -> Subscription {
    Subscription { scopes: Vec::new(), sources: args.filter.iter().cloned().map(SourceName::Exact).collect() }
}

pub(super) async fn check(args: &Args) -> Result<Checked> {
    if args.filter.iter().chain([&args.probe_topic]).any(|topic| may_contain_password(topic)) {
        bail!("an address was given in place of a topic: pass the broker's address as the first argument");
    }
    let connection = args.connection()?;
    let name = format!("MQTT at {}", connection.address());
    let (first, others) = args.filter.split_first().context("pass the worker's --filter")?;
    let config = MqttConfig::builder(connection, first, "doctor");
    let config = others.iter().fold(config, MqttConfigBuilder::filter).build()?;
    let probe_topic = (!args.no_probe).then_some(args.probe_topic.as_str());
    Ok((name, einmal_mqtt::check(&config, probe_topic).await))
}

//! Builds the settings of a connection to RabbitMQ from flags and environment variables.

use anyhow::{Context, Result};
use einmal_amqp::{AmqpConfig, AmqpConfigBuilder as Builder};

use crate::collect::LoginArgs;

pub(crate) const VARIABLES: &str = "EINMAL_AMQP";

/// Without `url`, this reads the variables of a `Service`. With it they are ignored, because their password may belong
/// to another broker. Flags take precedence in both cases.
pub(crate) fn config(url: Option<String>, queue: &str, login: &LoginArgs) -> Result<Builder> {
    let mut config = match url {
        Some(url) => AmqpConfig::builder(url, queue),
        None => from_service_variables(queue).context("no broker was given before the queue")?,
    };
    let credentials = login.credentials(VARIABLES);
    let tls = credentials.tls()?;
    if credentials.ca.or(credentials.extra_ca).or(credentials.cert).is_some() {
        config = config.tls(tls);
    }
    let config = login.user.iter().fold(config, Builder::user);
    Ok(credentials.password()?.into_iter().fold(config, Builder::password))
}

/// Takes the settings from a `Service`'s own consumer, so that the two can't differ.
fn from_service_variables(queue: &str) -> Result<Builder> {
    let mut taken = AmqpConfig::builder("", queue);
    let consumer = einmal_app::RabbitMq::from_env()?.queue(queue);
    drop(consumer.configure_client(|config| std::mem::replace(&mut taken, config)));
    Ok(taken)
}

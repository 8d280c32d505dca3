//! `einmal doctor nats`: builds a worker's settings from the flags, and checks them against the server.

use std::time::Duration;

use anyhow::{Result, bail};
use einmal::__private::parse_duration;
use einmal_nats::{DeadLetterSubject, NatsConfig, NatsConfigBuilder as Builder};

use super::scope::{SourceName, Subscription};
use super::{Checked, WorkerArgs};
use crate::nats::ConnectionArgs;
use crate::store::may_contain_password;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// nats://… or tls://…. Without it, NATS_URL and the other NATS_* variables are read, as by a Service.
    url: Option<String>,
    /// The stream that the worker reads.
    #[arg(long, value_name = "NAME")]
    stream: String,
    /// The worker's durable consumer.
    #[arg(long, value_name = "NAME")]
    consumer: String,
    /// The subject to which the worker publishes dead letters.
    #[arg(long, value_name = "SUBJECT")]
    dead_letter_subject: Option<String>,
    /// The worker creates its consumer, as `subscribe` and `declare` do. This command creates nothing.
    #[arg(long)]
    declare: bool,
    /// The worker also creates the stream, with this subject. Can be repeated.
    #[arg(long, value_name = "SUBJECT")]
    declare_stream: Vec<String>,
    /// The worker's filter subject.
    #[arg(long, value_name = "SUBJECT")]
    filter: Option<String>,
    /// The AckWait that the worker sets.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    ack_wait: Option<Duration>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(super) async fn check(args: &Args, worker: &WorkerArgs) -> Result<Checked> {
    let mut shown = args.dead_letter_subject.iter().chain([&args.stream, &args.consumer]);
    if shown.any(|name| may_contain_password(name)) {
        bail!("an address was given in place of a name: pass the server's address as the first argument");
    }
    let connection = args.connection.connection(args.url.as_deref())?;
    let mut config = NatsConfig::builder(connection, &args.stream, &args.consumer);
    if !args.declare_stream.is_empty() {
        config = config.declare_stream(&args.declare_stream);
    } else if args.declare {
        config = config.declare();
    }
    let config = args.filter.iter().fold(config, Builder::filter);
    let config = args.ack_wait.into_iter().fold(config, Builder::ack_wait).build()?;
    let dead_letters = args.dead_letter_subject.clone().map(DeadLetterSubject::Fixed);
    let policy = worker.policy()?;
    let findings = Box::pin(einmal_nats::check(&config, &policy, dead_letters.as_ref())).await;
    Ok((format!("NATS at {}", config.broker()), findings))
}

pub(super) fn subscription(args: &Args) -> Subscription {
    let Args { stream, consumer, .. } = args;
    // `Nats::subscribe` and `Nats::consumer` have different default scopes.
    let scopes = vec![consumer.clone(), format!("{stream}.{consumer}")];
    Subscription { scopes, sources: vec![SourceName::Prefix(format!("{stream}."))] }
}

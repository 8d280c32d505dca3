//! `einmal doctor sqs`: builds a worker's settings from the flags, and checks them against the queue.

use std::time::Duration;

use anyhow::Result;
use einmal::__private::parse_duration;
use einmal::check::Finding;
use einmal_sqs::{DeadLetterQueue, SqsConfig, SqsConfigBuilder as Builder};

use super::scope::Subscription;
use super::{Checked, WorkerArgs};

#[derive(clap::Args)]
#[command(after_help = "The region and credentials come from the AWS_* variables, a profile or a role.")]
pub(crate) struct Args {
    /// The name or URL of the queue that the worker consumes.
    queue: String,
    /// The name or URL of the queue to which the worker sends dead letters.
    #[arg(long, value_name = "QUEUE")]
    dead_letter_queue: Option<String>,
    /// The worker's visibility timeout, if it overrides the queue's.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    visibility_timeout: Option<Duration>,
}

pub(super) async fn check(args: &Args, worker: &WorkerArgs) -> Result<Checked> {
    let config = SqsConfig::builder(einmal_app::Sqs::from_env().await?.client(), &args.queue);
    let config = args.visibility_timeout.into_iter().fold(config, Builder::visibility_timeout).build()?;
    let dead_letters = args.dead_letter_queue.clone().map(DeadLetterQueue::Named);
    let mut findings = Box::pin(einmal_sqs::check(&config, &worker.policy()?, dead_letters.as_ref())).await;
    if dead_letters.is_none() && !findings.iter().any(Finding::is_failure) {
        let fix = "pass --dead-letter-queue, unless the worker puts dead letters only in its store";
        findings.push(Finding::unchecked("dead_letters", "the worker's dead-letter queue is not known", fix));
    }
    Ok((format!("SQS in {}", config.broker()), findings))
}

pub(super) fn subscription(args: &Args) -> Subscription {
    Subscription::from_queue(args.queue.trim_end_matches('/').rsplit('/').next().unwrap_or_default())
}

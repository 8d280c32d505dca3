//! `einmal doctor rabbitmq`: builds a worker's settings from the flags, and checks them against the broker.

use std::time::Duration;

use anyhow::{Result, bail};
use einmal::__private::parse_duration;
use einmal_amqp::{AmqpConfigBuilder as Builder, DeadLetterQueue, Queues};

use super::scope::Subscription;
use super::{Checked, WorkerArgs};
use crate::collect::LoginArgs;
use crate::store::may_contain_password;

#[derive(clap::Args)]
#[command(allow_missing_positional = true)]
#[allow(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct Args {
    /// amqp://… or amqps://…. Without it, AMQP_URL and the RABBITMQ_* variables are read, as by a Service.
    url: Option<String>,
    /// The queue that the worker consumes.
    queue: String,
    /// The worker's dead-letter queue. With --declare, it defaults to QUEUE.dead-letter.
    #[arg(long, value_name = "NAME")]
    dead_letter_queue: Option<String>,
    /// The worker declares its queues. This command only checks that it can.
    #[arg(long)]
    declare: bool,
    /// The worker declares classic queues instead of quorum queues.
    #[arg(long, requires = "declare")]
    classic: bool,
    /// The worker declares its queue with a single active consumer.
    #[arg(long, requires = "declare")]
    single_active_consumer: bool,
    /// The worker declares only its dead-letter queue and its delay queues.
    #[arg(long, requires = "declare")]
    only_beside: bool,
    /// The broker's consumer_timeout, if it is not 30m.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    consumer_timeout: Option<Duration>,
    #[command(flatten)]
    login: LoginArgs,
    /// The virtual host, instead of the one in the address.
    #[arg(long, value_name = "NAME")]
    vhost: Option<String>,
}

pub(super) async fn check(args: &Args, worker: &WorkerArgs) -> Result<Checked> {
    // If the address is the only argument, clap parses it as the queue, whose name the findings show.
    if args.dead_letter_queue.iter().chain([&args.queue]).any(|name| may_contain_password(name)) {
        bail!("an address was given in place of a queue: name the queue after the broker's address");
    }
    let config = crate::rabbitmq::config(args.url.clone(), &args.queue, &args.login)?;
    let config = args.vhost.iter().fold(config, Builder::vhost);
    let config = args.consumer_timeout.into_iter().fold(config, Builder::consumer_timeout);
    let config = if args.declare { config.declare(queues(args)) } else { config }.build()?;
    let dead_letters = args.dead_letter_queue.clone().map(DeadLetterQueue::Fixed);
    let dead_letters = dead_letters.or_else(|| args.declare.then(DeadLetterQueue::default));
    let findings = einmal_amqp::check(&config, dead_letters.as_ref(), &worker.policy()?).await;
    Ok((format!("RabbitMQ at {}", config.broker()), findings))
}

const fn queues(args: &Args) -> Queues {
    let queues = if args.classic { Queues::classic() } else { Queues::quorum() };
    let queues = if args.single_active_consumer { queues.single_active_consumer() } else { queues };
    if args.only_beside { queues.only_beside() } else { queues }
}

pub(super) fn subscription(args: &Args) -> Subscription {
    Subscription::from_queue(&args.queue)
}

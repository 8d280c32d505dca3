//! `einmal collect rabbitmq`: moves dead letters from a queue into the store.

use anyhow::Result;
use einmal_amqp::{AmqpCollector, AmqpConfig, AmqpConfigBuilder as Builder, CollectError, OrderKey};

use super::transfer::Transfer;
use super::{RabbitmqArgs, check_name, scope};
use crate::args::GlobalArgs;
use crate::credentials::from_environment;
use crate::exit::Exit;
use crate::rabbitmq::VARIABLES;
use crate::store;

pub(super) async fn run(global: &GlobalArgs, args: &RabbitmqArgs) -> Result<Exit> {
    check_name(&args.queue, "queue")?;
    let config = config(args)?;
    let scope = scope(args.scope.as_deref())?;
    store::with_store(global, async |store| {
        store.require_write("this command")?;
        let collector = AmqpCollector::open(config).await.map_err(|error| broker_error(args, error))?;
        let transfer = Transfer {
            global,
            confirmation: &args.confirmation,
            kind: "queue",
            name: &args.queue,
            broker: collector.broker(),
            scope,
            is_forced: args.any_queue,
        };
        if collector.count() > 0 {
            transfer.refuse_live_messages(collector.consumers() > 0)?;
        }
        transfer
            .run(store, collector.count().into(), async |operator, on_error| {
                match collector.collect(operator, transfer.scope.as_ref(), on_error).await {
                    Ok(moved) => Ok((moved.stored, moved.known, moved.missed)),
                    // Unwrap the store's error, because its type determines the exit code.
                    Err(CollectError::Store(error)) => Err(error.into()),
                    Err(error) => Err(broker_error(args, error)),
                }
            })
            .await
    })
    .await
}

fn config(args: &RabbitmqArgs) -> Result<AmqpConfig> {
    let url = args.url.clone().or(from_environment("EINMAL_AMQP_URL")?);
    let order_key = args.order_header.clone().map(OrderKey::Header).unwrap_or_default();
    let config = crate::rabbitmq::config(url, &args.queue, &args.login)?.order_key(order_key);
    let config = args.vhost.iter().fold(config, Builder::vhost);
    let config = args.connect_timeout.into_iter().fold(config, Builder::connect_timeout);
    let config = args.connection_name.iter().fold(config, Builder::connection_name);
    config.build().map_err(|error| broker_error(args, error))
}

fn broker_error(args: &RabbitmqArgs, error: impl Into<anyhow::Error>) -> anyhow::Error {
    let remedies =
        [("vhost", "--vhost"), ("connect_timeout", "--connect-timeout"), (" within ", "--connect-timeout")];
    args.login.credentials(VARIABLES).explain(error, "failed to read from RabbitMQ", &remedies)
}

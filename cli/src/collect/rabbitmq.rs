//! `einmal collect rabbitmq`.

use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result, bail};
use einmal::operator::OperatorError;
use einmal_amqp::{AmqpCollector, AmqpConfig, CollectError, Moved, OrderKey};
use serde_json::json;

use super::{RabbitmqArgs, check_name, from_environment, remove_copies, scope};
use crate::args::GlobalArgs;
use crate::exit::Exit;
use crate::output::{self, errln, outln};
use crate::store;
use crate::text::{count_dead_letters, sanitize};

pub(super) async fn run(global: &GlobalArgs, args: RabbitmqArgs) -> Result<Exit> {
    let RabbitmqArgs { url, queue, scope: given, order_header, any_queue, confirmation } = args;
    check_name(&queue, "queue")?;
    let url = url.or_else(|| from_environment("EINMAL_AMQP_URL"));
    let url = url.context("which broker? Name it before the queue, or in EINMAL_AMQP_URL")?;
    let order_key = order_header.map(OrderKey::Header).unwrap_or_default();
    let (config, scope) =
        (AmqpConfig::builder(url, &queue).order_key(order_key).build()?, scope(given.as_deref())?);
    store::with_store(global, async |store| {
        let collector = AmqpCollector::open(config).await?;
        if collector.count() == 0 {
            return report(global, Moved::default());
        }
        if !any_queue && (collector.consumers() > 0 || !looks_like_dead_letter_queue(&queue)) {
            let reason = if collector.consumers() > 0 { "has consumers" } else { "is not named as dead letters are" };
            bail!("the queue {queue} {reason}, and may hold live messages: name the one of its letters, or give --any-queue");
        }
        let has_worker = !store.holds_files() && store.operator.workers().await?.iter().any(|worker| {
            scope.as_ref().map_or_else(|| queue.starts_with(worker.scope.as_str()), |scope| *scope == worker.scope)
        });
        if !has_worker {
            errln!("No worker of this queue is seen on this store. Is it the right one? Letters can't be moved back.");
        }
        let description = format!("{} from the queue {queue} at {}", count_dead_letters(collector.count()), collector.broker());
        errln!("This moves {} into {}.", sanitize(&description), store.name);
        if !store.confirm(global, &confirmation, "Move them?").await? {
            return Ok(Exit::NotDone);
        }
        // It also shows that the store takes writes, before any letter is taken.
        store.operator.record(&confirmation.audit.actor(), "collect", format!("move {description}"), None).await?;
        let last_message = Mutex::default();
        match collector.collect(&store.operator, scope.as_ref(), |error| report_if_changed(&last_message, error)).await {
            // The exit code is found by its type.
            Err(CollectError::Store(error)) => Err(error.into()),
            Err(error) => Err(error.into()),
            Ok(moved) => {
                remove_copies(store).await?;
                report(global, moved)
            }
        }
    })
    .await
}

fn looks_like_dead_letter_queue(queue: &str) -> bool {
    ["dead", "dlq", "dlx", "error", "fail", "park"].iter().any(|word| queue.to_lowercase().contains(word))
}

fn report_if_changed(last_message: &Mutex<String>, error: &OperatorError) {
    let (mut last_message, message) = (last_message.lock().unwrap_or_else(PoisonError::into_inner), sanitize(error.to_string()));
    if *last_message != message {
        errln!("The store fails, and is tried again while the letters are held: {message}");
        *last_message = message;
    }
}

fn report(global: &GlobalArgs, Moved { stored, missed, .. }: Moved) -> Result<Exit> {
    if global.json {
        output::json(&json!({ "stored": stored, "missed": missed }))?;
    } else {
        outln!("Stored {}.", count_dead_letters(stored));
    }
    if missed == 0 {
        return Ok(Exit::Success);
    }
    errln!("{} did not come: expired, or with another consumer.", count_dead_letters(missed));
    Ok(Exit::Partial)
}

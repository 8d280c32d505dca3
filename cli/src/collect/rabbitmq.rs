//! `einmal collect rabbitmq`.

use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result, bail};
use einmal::operator::OperatorError;
use einmal_amqp::{AmqpCollector, AmqpConfig, CollectError, Moved, OrderKey};
use serde_json::json;

use super::{RabbitmqArgs, check_name, from_environment, remove_copies, scope};
use crate::args::Global;
use crate::exit::Exit;
use crate::output::{self, remark, say};
use crate::store;
use crate::text::{letters, safe};

pub(super) async fn run(global: &Global, args: RabbitmqArgs) -> Result<Exit> {
    let RabbitmqArgs { url, queue, scope: given, order_header, any_queue, consent } = args;
    check_name(&queue, "queue")?;
    let url = url.or_else(|| from_environment("EINMAL_AMQP_URL"));
    let url = url.context("which broker? Name it before the queue, or in EINMAL_AMQP_URL")?;
    let order_key = order_header.map(OrderKey::Header).unwrap_or_default();
    let (config, scope) =
        (AmqpConfig::builder(url, &queue).order_key(order_key).build()?, scope(given.as_deref())?);
    store::with(global, async |store| {
        let collector = AmqpCollector::open(config).await?;
        if collector.count() == 0 {
            return tell(global, Moved::default());
        }
        if !any_queue && (collector.consumers() > 0 || !is_named_as_letters(&queue)) {
            let why = if collector.consumers() > 0 { "has consumers" } else { "is not named as dead letters are" };
            bail!("the queue {queue} {why}, and may hold live messages: name the one of its letters, or give --any-queue");
        }
        let is_known = !store.is_held() && store.operator.workers().await?.iter().any(|worker| {
            scope.as_ref().map_or_else(|| queue.starts_with(worker.scope.as_str()), |scope| *scope == worker.scope)
        });
        if !is_known {
            remark!("No worker of this queue is seen on this store. Is it the right one? Letters can't be moved back.");
        }
        let what = format!("{} from the queue {queue} at {}", letters(collector.count()), collector.broker());
        remark!("This moves {} into {}.", safe(&what), store.name);
        if !store.ask(global, &consent, "Move them?").await? {
            return Ok(Exit::No);
        }
        // It also shows that the store takes writes, before any letter is taken.
        store.operator.record(&consent.by.actor(), "collect", format!("move {what}"), None).await?;
        let said = Mutex::default();
        match collector.collect(&store.operator, scope.as_ref(), |error| say_once(&said, error)).await {
            // The exit code is found by its type.
            Err(CollectError::Store(error)) => Err(error.into()),
            Err(error) => Err(error.into()),
            Ok(moved) => {
                remove_copies(store).await?;
                tell(global, moved)
            }
        }
    })
    .await
}

fn is_named_as_letters(queue: &str) -> bool {
    ["dead", "dlq", "dlx", "error", "fail", "park"].iter().any(|word| queue.to_lowercase().contains(word))
}

fn say_once(said: &Mutex<String>, error: &OperatorError) {
    let (mut said, words) = (said.lock().unwrap_or_else(PoisonError::into_inner), safe(error.to_string()));
    if *said != words {
        remark!("The store fails, and is tried again while the letters are held: {words}");
        *said = words;
    }
}

fn tell(global: &Global, Moved { stored, missed, .. }: Moved) -> Result<Exit> {
    if global.json {
        output::json(&json!({ "stored": stored, "missed": missed }))?;
    } else {
        say!("Stored {}.", letters(stored));
    }
    if missed == 0 {
        return Ok(Exit::Done);
    }
    remark!("{} did not come: expired, or with another consumer.", letters(missed));
    Ok(Exit::Partly)
}

//! Checks that the current workers finish a release's waiting messages in order, without repeating their steps.

use einmal::DedupStore;
use einmal::operator::{Filter, Operator, RedriveOptions};

use super::unfinished::{today, while_running};
use crate::service::{Effects, run_idle, until};
use crate::waiting::{MESSAGES, partitioned, readings, until_queue_length};

/// `padding` is the number of spaces after each payload of `scope`.
pub async fn from_broker<S: DedupStore + Clone>(store: &S, scope: &'static str, padding: usize) {
    let effects = Effects::default();
    let worker = partitioned(store.clone(), scope, "today", &effects).unwrap();
    let queue = format!("consumer:{scope}");
    while_running(async |stop| run_idle(worker, stop).await, check(store, &queue, padding, &effects)).await;
}

pub async fn from_mqtt<S: DedupStore + Clone>(store: &S, mosquitto: &std::path::Path) {
    let effects = Effects::default();
    let (_server, worker) = readings(store.clone(), "today", &effects, mosquitto).unwrap();
    while_running(async |stop| worker.run(stop).await, check(store, worker.jobs().name(), 0, &effects)).await;
}

async fn check<S: DedupStore + Clone>(
    store: &S,
    queue: &str,
    padding: usize,
    effects: &Effects,
) -> anyhow::Result<()> {
    let expected = [
        ("a2", 0, "the release"),
        ("a3", 0, "today"),
        ("a4", 1, "today"),
        ("b1", 2, "the release"),
        ("b2", 2, "today"),
    ]
    .map(|(id, message, label)| {
        format!(r#"{{"id":"{id}"}} of {}{}, labelled by {label}"#, MESSAGES[message].1, " ".repeat(padding))
    });
    until("the key without a dead letter is done", async || Ok(effects.all().len() >= 3)).await?;
    assert_eq!(effects.all(), expected[..3]);

    let operator = Operator::new(store.clone());
    let filter = Filter { scope: queue.split_once(':').map(|(_, scope)| scope.into()), ..Filter::default() };
    operator.redrive(&operator.select(&filter).await?, &RedriveOptions::default(), &today()).await?;
    until_queue_length(store, queue, 0).await?;
    until("the redrive has ended", async || {
        Ok(operator
            .redrives()
            .await?
            .iter()
            .all(|redrive| redrive.queue != queue || redrive.state.has_ended()))
    })
    .await?;
    assert_eq!(effects.all(), expected);
    Ok(())
}

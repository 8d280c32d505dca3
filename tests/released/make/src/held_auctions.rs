//! Leaves the work of [`Auctions`] unfinished.

use anyhow::{Context as _, Result, ensure};
use einmal::__private::{LogSource, LogStart};
use einmal::jobs::Job;
use einmal::operator::Operator;
use einmal::store::queue::{ListKind, Listed, QueueName};
use einmal::{DedupKey, DedupStore, MessageId, Scope};
use tokio_util::sync::CancellationToken;

use crate::auctions::{Auctions, NEXT_OFFSET, PARTITION, SCOPE, TOPIC, TOPIC_ID, bid, source};
use crate::service::{Effects, until};
use crate::waiting::until_queue_length;

/// The dead letter of `bid-1` has made a job, and holds `bid-2` and the timer of `lot-1`. `bid-3` waits for a retry with
/// its step in doubt, and holds `bid-4`.
pub async fn leave<S: DedupStore + Clone>(store: &S) -> Result<()> {
    let effects = Effects::default();
    let auctions = Auctions::new(store, "the release", &effects)?;
    let (_broker, bids) = source([
        bid(0, "bid-1", "lot-1"),
        bid(1, "bid-2", "lot-1"),
        bid(2, "bid-3", "lot-2"),
        bid(3, "bid-4", "lot-2"),
    ])?;
    let stop = CancellationToken::new();
    let held = async {
        let _stop = stop.clone().drop_guard();
        until("the first start needs a survey", async || Ok(auctions.deployment.needs_survey())).await?;
        auctions.deployment.submit_survey(vec![survey()]);
        until_queue_length(store, &format!("consumer:{SCOPE}"), 4).await?;
        until_queue_length(store, auctions.refunds.name(), 1).await?;

        auctions.deployment.observe_commit(TOPIC, TOPIC_ID, &[], PARTITION, NEXT_OFFSET);
        until("the position is stored", async || {
            Ok(has_row(&list(store, "einmal:positions", ListKind::Dead).await?, TOPIC_ID))
        })
        .await?;

        auctions.timers.enqueue(Job::new("close lot-1", "").ordering_key("lot-1")).await?;
        until("the timer is marked as held", async || {
            let timers = list(store, auctions.timers.name(), ListKind::Waiting).await?;
            Ok(timers.iter().any(|timer| timer.history.last_error.is_some()))
        })
        .await
    };
    tokio::try_join!(auctions.run(bids, stop.clone()), held)?;

    ensure!(effects.all().is_empty(), "{:?} did not wait", effects.all());
    let first_starts = list(store, "einmal:consumers", ListKind::Dead).await?;
    ensure!(has_row(&first_starts, SCOPE), "the first start is not stored");
    let key = DedupKey::new(Scope::new(SCOPE)?, MessageId::new("bid-3")?);
    let steps = Operator::new(store.clone()).steps(&key).await?;
    ensure!(steps.iter().any(|step| step.in_doubt_since.is_some()), "no step is in doubt");
    Ok(())
}

fn survey() -> LogSource {
    LogSource {
        name: TOPIC.to_owned(),
        start: LogStart::Beginning,
        location: None,
        cluster: None,
        log: Some(TOPIC_ID.to_owned()),
        subjects: Vec::new(),
        overlap: |_, _| true,
    }
}

async fn list(store: &impl DedupStore, queue: &str, kind: ListKind) -> Result<Vec<Listed>> {
    let queues = store.queue().context("the store has no queue")?;
    Ok(queues.list(&QueueName::new(queue)?, kind, None, 100).await?.entries)
}

fn has_row(rows: &[Listed], text: &str) -> bool {
    rows.iter().any(|row| String::from_utf8_lossy(&row.body).contains(text))
}

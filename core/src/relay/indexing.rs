//! Keeps the index of a relay's dead letters up to date, so that an operator's first query need not build it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use super::Relay;
use crate::operator::Operator;
use crate::operator::index::Upkeep;

const INTERVAL: Duration = Duration::from_secs(30);
/// A queue with fewer dead letters is quickly indexed on first use, and is not worth a store call.
const MIN_DEAD_LETTERS: u64 = 1000;

pub(super) async fn run(Relay { context, targets }: &Relay) -> Infallible {
    let operator = Operator::from_parts(Arc::clone(&context.store), Arc::clone(&context.clock));
    let mut queues: Vec<_> = targets.iter().map(|target| (target, Upkeep::default())).collect();
    loop {
        context.clock.sleep(INTERVAL).await;
        for (target, upkeep) in &mut queues {
            if target.counters.summary().queue.dead_letters() >= MIN_DEAD_LETTERS
                && let Ok(counts) = operator.store.recent_counts().await
                && let Err(error) = operator.maintain_index(&target.queue, &counts, upkeep).await
            {
                tracing::debug!(%error, "the dead letters can't be indexed");
            }
        }
    }
}

//! Checks that the messages which a release has stored without an ID keep their places in their key.

use einmal::operator::{Filter, Operator, RedriveOptions};
use einmal::{DedupStore, MessageId};

use super::unfinished::{today, while_running};
use crate::meters::{SCOPE, worker};
use crate::service::{self, Effects, until};
use crate::waiting::until_queue_length;

/// The first message is the release's dead letter, and today's worker dead-letters the third in its turn.
pub async fn finish<S: DedupStore + Clone>(store: &S) {
    let effects = Effects::default();
    let worker = worker(store.clone(), &effects).unwrap();
    let operator = Operator::new(store.clone());
    let filter = Filter { scope: Some(SCOPE.into()), reason: Some("bad_id".into()), ..Filter::default() };
    let redrive = async |id: &str, ran_before: usize| {
        until("a dead letter lacks an ID", async || Ok(operator.dead_letters(&filter, 9).await?.len() == 1))
            .await?;
        assert_eq!(effects.all().len(), ran_before, "{effects:?}");
        let options = RedriveOptions { as_id: Some(MessageId::new(id)?), ..RedriveOptions::default() };
        operator.redrive(&operator.select(&filter).await?, &options, &today()).await?;
        until("the redrive has ended", async || {
            Ok(operator.redrives().await?.iter().all(|redrive| redrive.state.has_ended()))
        })
        .await
    };
    let steps = async {
        redrive("r-0", 0).await?;
        redrive("r-2", 2).await?;
        until_queue_length(store, &format!("consumer:{SCOPE}"), 0).await
    };
    while_running(async |stop| service::run_idle(worker, stop).await, steps).await;
    assert_eq!(effects.all(), ["r-0", "r-1", "r-2", "r-3"].map(|id| format!("{id}: Betrag für {id}")));
}

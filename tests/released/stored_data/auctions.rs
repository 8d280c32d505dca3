//! Checks that the current workers respect a release's held keys, doubts and positions, and finish the work behind them.

use einmal::__private::{complete_step, read_failed_message};
use einmal::jobs::Job;
use einmal::operator::{Decided, Filter, Operator, RedriveOptions};
use einmal::{Context, DedupKey, DedupStore, Failure, MessageId, Position, Scope, Timestamp};
use tokio_util::sync::CancellationToken;

use super::unfinished::{today, while_running};
use crate::auctions::{Auctions, NEXT_OFFSET, PARTITION, SCOPE, TOPIC, bid, source};
use crate::service::{Effects, until};
use crate::waiting::until_queue_length;

/// Nothing submits a survey, so the consumer starts only if it finds that the release has run its scope.
pub async fn finish<S: DedupStore + Clone>(store: &S) {
    let effects = Effects::default();
    let auctions = Auctions::new(store, "today", &effects).unwrap();
    let (_broker, bids) = source([bid(NEXT_OFFSET, "bid-5", "lot-1")]).unwrap();
    let steps = async {
        keys_stay_held(store, &auctions, &effects).await?;
        hook_runs(store, &auctions).await?;
        redrive_releases_the_keys(store, &auctions, &effects).await
    };
    while_running(async |stop| auctions.run(bids, stop).await, steps).await;
    replay_stops_below_the_position(store).await;
}

/// The doubt parks `bid-3`, a new bid joins the held ones, and only a timer of another lot runs.
async fn keys_stay_held<S: DedupStore + Clone>(
    store: &S,
    auctions: &Auctions,
    effects: &Effects,
) -> anyhow::Result<()> {
    let operator = Operator::new(store.clone());
    let parked = Filter { reason: Some("parked".into()), ..in_scope() };
    until("the doubt has parked its bid", async || Ok(operator.dead_letters(&parked, 9).await?.len() == 1))
        .await?;
    until_queue_length(store, &format!("consumer:{SCOPE}"), 5).await?;
    auctions.timers.enqueue(Job::new("close lot-3", "").ordering_key("lot-3")).await?;
    until("a timer has run", async || Ok(!effects.all().is_empty())).await?;
    assert_eq!(effects.all(), ["close lot-3"]);
    Ok(())
}

/// The release has stored the job of `bid-1`, and today's worker that of `bid-3`.
async fn hook_runs<S: DedupStore + Clone>(store: &S, auctions: &Auctions) -> anyhow::Result<()> {
    let refunded = Effects::default();
    let effects = refunded.clone();
    let refund = move |context: Context| {
        let failed = read_failed_message(context.delivery()).unwrap();
        let payload = String::from_utf8_lossy(failed.message.payload().unwrap());
        effects.add(format!("{} {} {}: {payload}", failed.scope, failed.id.unwrap().as_str(), failed.reason));
        async { Ok::<_, Failure>(()) }
    };
    let worker = auctions.refunds.worker().build(store.clone(), refund)?;
    let emptied = until_queue_length(store, auctions.refunds.name(), 0);
    while_running(async |stop| worker.run(stop).await, emptied).await;
    let mut refunded = refunded.all();
    refunded.sort();
    let expected = ["auctions bid-1 rejected: Betrag für bid-1", "auctions bid-3 parked: Betrag für bid-3"];
    assert_eq!(refunded, expected);
    Ok(())
}

async fn redrive_releases_the_keys<S: DedupStore + Clone>(
    store: &S,
    auctions: &Auctions,
    effects: &Effects,
) -> anyhow::Result<()> {
    let operator = Operator::new(store.clone());
    let in_doubt = DedupKey::new(Scope::new(SCOPE)?, MessageId::new("bid-3")?);
    let decided = complete_step(&operator, &in_doubt, "charge", "\"the release\"", &today()).await?;
    assert_eq!(decided, Decided::Done);
    let selection = operator.select(&in_scope()).await?;
    assert_eq!(operator.preview(&selection, &RedriveOptions::default()).await?.hooked, 2);
    let options = RedriveOptions { include_hooked: true, ..RedriveOptions::default() };
    operator.redrive(&selection, &options, &today()).await?;
    until_queue_length(store, &format!("consumer:{SCOPE}"), 0).await?;
    until_queue_length(store, auctions.timers.name(), 0).await?;
    until("the redrive has ended", async || {
        Ok(operator.redrives().await?.iter().all(|redrive| redrive.state.has_ended()))
    })
    .await?;

    let effects = effects.all();
    let ran_in_order =
        |expected: &[&str]| effects.iter().filter(|effect| expected.contains(&effect.as_str())).eq(expected);
    // The timer was due before `bid-5` arrived, so it waits only for the release's bids.
    assert!(
        ran_in_order(&["bid-1, charged by today", "bid-2, charged by today", "close lot-1"]),
        "{effects:?}"
    );
    assert!(ran_in_order(&["bid-2, charged by today", "bid-5, charged by today"]), "{effects:?}");
    assert!(ran_in_order(&["bid-3, charged by the release", "bid-4, charged by today"]), "{effects:?}");
    assert_eq!(effects.len(), 7, "{effects:?}");
    Ok(())
}

/// A message that is older than the retention must not run again if the release has committed its offset.
async fn replay_stops_below_the_position<S: DedupStore + Clone>(store: &S) {
    let effects = Effects::default();
    let auctions = Auctions::new(store, "today", &effects).unwrap();
    let in_2001 = Timestamp::from_micros(1_000_000_000_000_000);
    let (_broker, bids) =
        source([bid(NEXT_OFFSET - 1, "expired", "lot-4").with_sent_at(Some(in_2001))]).unwrap();
    let has_run = until("the replay has stopped or run", async || Ok(!effects.all().is_empty()));
    let error = tokio::select! {
        result = auctions.run(bids, CancellationToken::new()) => result.unwrap_err().to_string(),
        result = has_run => panic!("the consumer has not stopped: {result:?}"),
    };
    let position = Position::in_log(TOPIC, PARTITION, NEXT_OFFSET);
    assert!(error.contains(&format!("Move the consumer to {position}")), "{error}");
}

fn in_scope() -> Filter {
    Filter { scope: Some(SCOPE.into()), ..Filter::default() }
}

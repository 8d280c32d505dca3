//! Many messages in one transaction, and what a lane's commit does for the next message.

use async_trait::async_trait;
use einmal::claim::{ClaimAnswer, ClaimRequest, Phase};
use einmal::worker::Lanes;
use einmal::{Context, DedupStore, Failure, Idempotent, Reply, TxHandler};
use einmal_postgres::{PostgresStore, PostgresTx};

use crate::common::work::{Ledger, settings, work};
use crate::common::{Schema, request};

#[tokio::test]
async fn a_batch_is_one_commit() {
    let Some(ledger) = Ledger::make().await else { return };
    let once = Idempotent::batch_in_tx(ledger.schema.store().await, ledger.clone(), settings(1)).unwrap();
    work(&once, Lanes::Partition, "a b a c").await;
    work(&once, Lanes::None, "d a e d").await;
    assert_eq!(ledger.commits().await, ["a b c", "d e"]);
}

#[tokio::test]
async fn a_shared_transaction_is_bounded_in_count_and_time() {
    let Some(ledger) = Ledger::make().await else { return };
    let once =
        Idempotent::in_tx(ledger.schema.store().await, ledger.clone(), ledger.timeless(settings(4))).unwrap();
    work(&once, Lanes::Partition, "a b c d e slow f g").await;
    assert_eq!(ledger.commits().await, ["a b c d", "e slow", "f g"]);
}

/// Leaves what it sees of itself and of the last message.
struct Looks(PostgresStore, Schema);

#[async_trait]
impl TxHandler<PostgresStore> for Looks {
    async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
        let has_started = async |key| {
            matches!(self.0.get(key).await.unwrap().unwrap().phase, Phase::InProgress { started: true, .. })
        };
        let last = request("c").key;
        let sql = self
            .1
            .sql("SELECT FROM @.records a, @.records b WHERE a.key = $1 AND b.state = 4 AND a.xmin = b.xmin");
        let by_a_commit = !tx.query(&sql, &[&context.key().encode()]).await?.is_empty();
        let limit: String = tx.query("SHOW statement_timeout", &[]).await?[0].get(0);
        Ok(Reply::bytes(format!(
            "{} {by_a_commit} {} {limit}",
            has_started(context.key()).await,
            has_started(&last).await
        )))
    }
}

#[tokio::test]
async fn a_lanes_commit_says_that_the_next_handler_starts_and_no_other() {
    let Some(ledger) = Ledger::make().await else { return };
    let store = ledger.schema.store().await;
    let once = Idempotent::in_tx(
        store.clone(),
        Looks(store.clone(), ledger.schema.clone()),
        ledger.timeless(settings(1)),
    );
    work(&once.unwrap(), Lanes::Partition, "a a b c").await;
    for (id, seen) in
        [("a", "true false false 30s"), ("b", "true true false 30s"), ("c", "true true true 30s")]
    {
        let Phase::Completed(outcome) = store.get(&request(id).key).await.unwrap().unwrap().phase else {
            panic!()
        };
        assert_eq!(outcome.result.bytes().unwrap(), seen, "{id}");
    }
}

/// Another worker claims `b` between the read of the batch and its insert.
#[tokio::test]
async fn no_claim_is_held_behind_a_key_that_another_was_quicker_at() {
    for (group, keys) in [(Some(0), 2), (None, 3)] {
        let Some(schema) = Schema::make().await else { return };
        let store = schema.store().await;
        crate::common::claim(&store, "b").await;
        let hide = "CREATE TABLE @.hidden AS TABLE @.records; DELETE FROM @.records;
            CREATE FUNCTION @.quicker() RETURNS trigger LANGUAGE plpgsql AS
                $$ BEGIN INSERT INTO @.records TABLE @.hidden ON CONFLICT DO NOTHING; RETURN NULL; END $$;
            CREATE TRIGGER quicker BEFORE INSERT ON @.records WHEN (pg_trigger_depth() = 0) EXECUTE FUNCTION @.quicker()";
        schema.run(hide).await;
        let answers =
            store.claim_many(["a", "b", "c"].map(|id| ClaimRequest { group, ..request(id) }).into()).await;
        assert!(
            matches!(answers[..2], [Ok(ClaimAnswer::Acquired(_)), Ok(ClaimAnswer::InProgress { .. })]),
            "{answers:?}"
        );
        assert_eq!(matches!(answers[2], Ok(ClaimAnswer::Acquired(_))), group.is_none());
        assert_eq!(store.stats().await.unwrap().keys, keys);
    }
}

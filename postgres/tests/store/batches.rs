//! Tests for several messages in one transaction, and for a lane's commit that also starts the next message.

use async_trait::async_trait;
use einmal::claim::{ClaimAnswer, ClaimRequest, Phase};
use einmal::worker::Lanes;
use einmal::{Context, DedupStore, DedupStoreExt, Failure, Idempotent, Reply, TxHandler};
use einmal_postgres::{PostgresStore, PostgresTx};

use crate::common::ledger::{Ledger, run_worker, settings};
use crate::common::proxy::recording;
use crate::common::{Schema, request};

#[tokio::test]
async fn batch_handler_commits_its_batch_once() {
    let Some(ledger) = Ledger::create().await else { return };
    let idempotent =
        Idempotent::batch_in_tx(ledger.schema.store().await, ledger.clone(), settings(1)).unwrap();
    run_worker(&idempotent, Lanes::Partition, "a b a c").await;
    run_worker(&idempotent, Lanes::None, "d a e d").await;
    assert_eq!(ledger.commits().await, ["a b c", "d e"]);
}

#[tokio::test]
async fn shared_transaction_is_limited_in_count_and_time() {
    let Some(ledger) = Ledger::create().await else { return };
    let idempotent =
        Idempotent::in_tx(ledger.schema.store().await, ledger.clone(), ledger.with_manual_clock(settings(4)))
            .unwrap();
    run_worker(&idempotent, Lanes::Partition, "a b c d e slow f g").await;
    assert_eq!(ledger.commits().await, ["a b c d", "e slow", "f g"]);
}

/// A handler whose reply lists four facts: whether its own claim is marked as started, whether the previous message's
/// commit marked it, whether the last message (`c`) is marked as started, and its statement timeout.
struct StateProbe(PostgresStore, Schema);

#[async_trait]
impl TxHandler<PostgresStore> for StateProbe {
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
async fn lane_commit_marks_only_the_next_handler_as_started() {
    let Some(ledger) = Ledger::create().await else { return };
    let store = ledger.schema.store().await;
    let idempotent = Idempotent::in_tx(
        store.clone(),
        StateProbe(store.clone(), ledger.schema.clone()),
        ledger.with_manual_clock(settings(1)).inbox_mode(einmal::InboxMode::ClaimFirst),
    );
    run_worker(&idempotent.unwrap(), Lanes::Partition, "a a b c").await;
    for (id, seen) in
        [("a", "true false false 5min"), ("b", "true true false 5min"), ("c", "true true true 5min")]
    {
        let Phase::Completed(outcome) = store.get(&request(id).key).await.unwrap().unwrap().phase else {
            panic!()
        };
        assert_eq!(outcome.result.bytes().unwrap(), seen, "{id}");
    }
}

/// A trigger simulates another worker that claims `b` between the batch's read and its insert.
#[tokio::test]
async fn ordered_batch_holds_no_claim_after_a_key_that_another_worker_claimed_first() {
    for (group, keys) in [(Some(0), 2), (None, 3)] {
        let Some(schema) = Schema::create().await else { return };
        let store = schema.store().await;
        crate::common::claim(&store, "b").await;
        let hide = "CREATE TABLE @.hidden AS TABLE @.records; DELETE FROM @.records;
            CREATE FUNCTION @.quicker() RETURNS trigger LANGUAGE plpgsql AS
                $$ BEGIN INSERT INTO @.records TABLE @.hidden ON CONFLICT DO NOTHING; RETURN NULL; END $$;
            CREATE TRIGGER quicker BEFORE INSERT ON @.records WHEN (pg_trigger_depth() = 0) EXECUTE FUNCTION @.quicker()";
        schema.run(hide).await;
        let responses =
            store.claim_many(["a", "b", "c"].map(|id| ClaimRequest { group, ..request(id) }).into()).await;
        assert!(
            matches!(responses[..2], [Ok(ClaimAnswer::Acquired(_)), Ok(ClaimAnswer::InProgress { .. })]),
            "{responses:?}"
        );
        assert_eq!(matches!(responses[2], Ok(ClaimAnswer::Acquired(_))), group.is_none());
        assert_eq!(store.stats().await.unwrap().keys, keys);
    }
}

#[tokio::test]
async fn few_keys_are_read_before_their_insert_only_after_a_duplicate() {
    let Some(schema) = Schema::create().await else { return };
    let (proxy, sent) = recording(schema.address()).await;
    let store = PostgresStore::connect(schema.config_at(&proxy.address).build().unwrap()).await.unwrap();
    // Each statement has the keys among its parameters.
    let statements_with = |id: &str| String::from_utf8_lossy(&sent.lock().unwrap()).matches(id).count();
    let claim = async |ids: [&str; 2]| {
        let mut responses = store.claim_many(ids.map(request).into()).await.into_iter().map(Result::unwrap);
        let Some(ClaimAnswer::Acquired(new)) = responses.next() else { panic!("{ids:?}") };
        store.complete(&new, None).await.unwrap();
        matches!(responses.next(), Some(ClaimAnswer::Completed(_)))
    };
    assert!(!claim(["key-1", "key-a"]).await);
    assert!(claim(["key-2", "key-1"]).await);
    assert!(!claim(["key-3", "key-b"]).await);
    assert!(!claim(["key-4", "key-c"]).await);
    assert_eq!(["key-a", "key-b", "key-c"].map(statements_with), [1, 2, 1]);
}

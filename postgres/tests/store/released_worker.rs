//! Tests a worker of version 0.1.0 next to a current one. The old worker is simulated by the statements that it
//! sends.

use einmal::Idempotent;
use einmal::worker::Lanes;
use tokio::task::yield_now;

use crate::common::ledger::{Ledger, run_worker, settings};
use crate::common::request;

const CLAIM: &str = "SELECT answer, o_fence, o_generation FROM @.claim(ARRAY[$1::bytea], '{sixteen byte tok}', '{NULL}', '{t}', '{NULL}',
    '{30000000}', '{86400000000}', '{5}', '{5}', '{300000000}', '{scope}', '{1}', 100000000, 100000000)";
const SETTLE: &str = "SELECT changed AND answer = 1 FROM @.settle(ARRAY[$1::bytea], '{sixteen byte tok}', ARRAY[$2::int8], ARRAY[$3::int8], '{2}',
    '{0}', '{NULL}', '{f}', '{NULL}', '{30000000}', '{86400000000}', '{5}')";

/// Processes `ids` as the old worker does, and returns how many it booked.
async fn old_worker(ledger: &Ledger, ids: &[String]) -> usize {
    let (schema, mut client, mut booked) = (&ledger.schema, ledger.schema.client().await, 0);
    let version: i32 = client.query_one(&schema.sql("SELECT version FROM @.meta"), &[]).await.unwrap().get(0);
    assert_eq!(version, 1, "a worker of version 0.1.0 refuses any other schema version");
    for id in ids {
        let key = request(id).key.encode();
        // The response code 1 means in progress, and 2 means completed. SQLSTATE 55P03 is a lock timeout.
        let claim = loop {
            match client.query_one(&schema.sql(CLAIM), &[&key]).await {
                Ok(row) if row.get::<_, i16>(0) != 1 => break row,
                Ok(_) => yield_now().await,
                Err(error) => assert_eq!(error.code().unwrap().code(), "55P03"),
            }
        };
        if claim.get::<_, i16>(0) != 2 {
            let (tx, [fence, generation]) =
                (client.transaction().await.unwrap(), [1, 2].map(|index| claim.get::<_, i64>(index)));
            tx.execute(&schema.sql("INSERT INTO @.ledger VALUES ($1)"), &[id]).await.unwrap();
            assert!(
                tx.query_one(&schema.sql(SETTLE), &[&key, &fence, &generation])
                    .await
                    .unwrap()
                    .get::<_, bool>(0)
            );
            tx.commit().await.unwrap();
            booked += 1;
        }
    }
    booked
}

#[tokio::test]
async fn old_and_new_workers_together_book_each_message_once() {
    let Some(ledger) = Ledger::create().await else { return };
    let idempotent = Idempotent::in_tx(ledger.schema.store().await, ledger.clone(), settings(4)).unwrap();
    let ids: Vec<_> = (100..200).map(|id| id.to_string()).collect();
    run_worker(&idempotent, Lanes::Partition, &ids[..5].join(" ")).await;
    assert_eq!(old_worker(&ledger, &ids[..10]).await, 5);
    let all = ids.join(" ");
    tokio::join!(run_worker(&idempotent, Lanes::Partition, &all), old_worker(&ledger, &ids));
    assert_eq!(ledger.commits().await.join(" "), all);
}

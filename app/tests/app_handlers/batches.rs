//! Batch handlers in a worker.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::{Idempotent, MemoryStore, Policy, Scope, Settings, SledTx};
use einmal_app::middleware::{Request, Response, from_fn};
use einmal_app::{HandlerError, IntoHandler, Json, MessageId, ResultExt, State, handler};
use einmal_testkit::MemoryDeadLetters;

use crate::common::{consume, sled};

fn settings(dead_letters: &MemoryDeadLetters) -> Settings {
    let policy = Policy::builder().batch(10, Duration::from_millis(20)).build().unwrap();
    Settings::new(Scope::new("test").unwrap()).policy(policy).dead_letters(dead_letters.clone())
}

fn payloads(dead_letters: &MemoryDeadLetters) -> Vec<einmal_app::Bytes> {
    dead_letters.published().iter().map(|dead| dead.delivery.payload().unwrap().clone()).collect()
}

type Seen = Arc<Mutex<Vec<Vec<u32>>>>;

#[tokio::test]
async fn undecodable_or_failed_message_is_dead_lettered_without_its_neighbours() {
    async fn rows(
        rows: Vec<Json<u32>>,
        State(seen): State<Seen>,
    ) -> anyhow::Result<Vec<Result<(), HandlerError>>> {
        seen.lock().unwrap().push(rows.iter().map(|row| row.0).collect());
        Ok(rows.iter().map(|row| u8::try_from(row.0).map(drop).permanent()).collect())
    }
    async fn pass(request: Request<'_>) -> Result<Response, HandlerError> {
        request.run().await
    }
    let (seen, dead_letters, store) = (Seen::default(), MemoryDeadLetters::new(), MemoryStore::default());
    let run = handler(rows).with_state(seen.clone()).layer(from_fn(pass)).into_run(&store);
    let idempotent = Idempotent::from_run(store, run, settings(&dead_letters)).unwrap();
    consume(&idempotent, &["1", "2", "x", "3", "999"]).await;
    assert_eq!(payloads(&dead_letters), ["x", "999"]);
    let seen = seen.lock().unwrap();
    assert_eq!((&seen[0], seen.concat()), (&vec![1, 2], vec![1, 2, 3, 999]));
}

#[tokio::test]
async fn transactional_batch_writes_each_good_message_once_and_in_order() {
    async fn rows(rows: Vec<(MessageId, Json<u32>)>, tx: &mut SledTx) -> anyhow::Result<()> {
        for (id, Json(row)) in rows {
            tx.append("rows", id.as_str())?;
            u8::try_from(row).permanent()?;
        }
        Ok(())
    }
    let ((_dir, store), dead_letters) = (sled().await, MemoryDeadLetters::new());
    let idempotent = Idempotent::batch_in_tx(store.clone(), handler(rows), settings(&dead_letters)).unwrap();
    consume(&idempotent, &["1", "2", "x", "3", "999", "4"]).await;
    assert_eq!(payloads(&dead_letters), ["x", "999"]);
    let rows = store.view("rows").unwrap().scan(None, 9).unwrap();
    assert_eq!(rows.iter().map(|row| &row.1).collect::<Vec<_>>(), ["m0", "m1", "m3", "m5"]);
}

#[tokio::test]
async fn missing_results_are_never_taken_for_success() {
    let none = handler(|_: Vec<Json<u32>>| async { anyhow::Ok(Vec::<anyhow::Result<()>>::new()) });
    let test = einmal_app::testing::Harness::new(none);
    assert_eq!(test.deliver("a", &1).await, einmal_app::testing::Outcome::Retry);
}

//! Transactional handlers on the embedded stores, and the step before the transaction.

use std::time::Duration;

use einmal::{Policy, SledTx};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Attempt, Json, Message, Prepared, ResultExt, Sender, State, handler};
use einmal_testkit::ManualClock;

use crate::common::{dead_letter, sled};

async fn record(
    Json(cents): Json<i64>,
    State(fee): State<i64>,
    Attempt(attempt): Attempt,
    out: Sender,
    tx: &mut SledTx,
) -> anyhow::Result<()> {
    tx.append("ledger", (cents - fee).to_string())?;
    out.send(Message::to("receipts").json(&cents)?)?;
    anyhow::ensure!(attempt > 1, "not yet");
    Ok(())
}

#[tokio::test]
async fn writes_and_messages_are_committed_once_on_sled_and_fjall() {
    let (dir, sled) = sled().await;
    let fjall = einmal_app::store::fjall(dir.path().join("fjall")).await.unwrap();
    let on_sled = Harness::with_store(sled, handler(record).with_state(30)).destination("receipts");
    let on_fjall = Harness::with_store(fjall, handler(record).with_state(30)).destination("receipts");
    for expected in [Outcome::Retry, Outcome::Handled, Outcome::Duplicate] {
        assert_eq!(on_sled.deliver("a", &100).await, expected);
        assert_eq!(on_fjall.deliver("a", &100).await, expected);
    }
    for ledger in [on_sled.store().view("ledger"), on_fjall.store().view("ledger")] {
        let rows = ledger.unwrap().scan(None, 9).unwrap();
        assert_eq!(rows.iter().map(|row| &row.1).collect::<Vec<_>>(), ["70"]);
    }
    assert_eq!(on_sled.sent::<i64>("receipts").await, [100]);
    assert_eq!(on_fjall.sent::<i64>("receipts").await, [100]);
}

#[tokio::test]
async fn step_passes_its_result_or_ends_the_attempt() {
    async fn parse(Json(text): Json<String>, State(factor): State<u8>) -> anyhow::Result<u8> {
        Ok(text.parse::<u8>().permanent()? * factor)
    }
    let store_it = async |Prepared(n): Prepared<u8>, tx: &mut SledTx| tx.put("numbers", b"n", [n]);
    let (_dir, store) = sled().await;
    let test = Harness::with_store(store, handler(store_it).prepare(parse).with_state(2));
    assert_eq!(test.deliver("a", "21").await, Outcome::Handled);
    assert_eq!(test.deliver("b", "x").await, Outcome::DeadLettered);
    assert_eq!(test.store().view("numbers").unwrap().get(b"n").unwrap().unwrap(), [42].as_slice());
}

#[tokio::test]
async fn step_and_transaction_share_one_time_limit() {
    const PART: Duration = Duration::from_secs(2);
    async fn step(State(clock): State<ManualClock>) {
        clock.advance(PART);
    }
    async fn rest(_: Prepared<()>, State(clock): State<ManualClock>, _: &mut SledTx) {
        clock.advance(PART);
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
    let ((_dir, store), clock) = (sled().await, ManualClock::new());
    let policy = Policy::builder().time_limit(Duration::from_secs(3)).max_attempts(1).build().unwrap();
    let test = Harness::with_store(store, handler(rest).prepare(step).with_state(clock.clone()))
        .settings(|settings| settings.policy(policy).clock(clock.shared()));
    assert_eq!(test.deliver("a", &1).await, Outcome::DeadLettered);
    assert!(dead_letter(&test).1.contains("time limit"));
}

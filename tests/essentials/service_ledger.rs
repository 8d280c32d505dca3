//! The README's ledger on sled, with a loop in place of the broker.

use einmal_app::{Consumer, Delivery, Json, Message, Position, Sender, Service, SledTx, handler, store};
use einmal_test_support::service::{Collect, Running};

#[derive(serde::Deserialize)]
struct Payment {
    id: String,
}

async fn record(Json(payment): Json<Payment>, out: Sender, tx: &mut SledTx) -> anyhow::Result<()> {
    tx.append("ledger", payment.id.clone())?;
    out.send(Message::to("receipts").json(&payment.id)?)?;
    Ok(())
}

#[tokio::test]
async fn duplicates_before_and_after_a_restart_cause_one_row_and_one_receipt() {
    crate::capture_logs();
    let (folder, receipts) = (tempfile::tempdir().unwrap(), Collect::default());
    for ids in [["a", "a", "b"], ["b", "c", "a"]] {
        let (payments, ledger) = Consumer::from_loop("ledger");
        let service = Service::builder(store::sled(folder.path()).await.unwrap())
            .consume(payments.id_at("/id"), handler(record))
            .destination("receipts", receipts.clone());
        let running = Running::start(service);
        for id in ids {
            let payload = format!(r#"{{"id": "{id}"}}"#);
            ledger
                .process(Delivery::new(Position::in_queue("payments"), Some(payload.into())))
                .await
                .unwrap();
        }
        running.stop().await.unwrap();
    }
    let store = store::sled(folder.path()).await.unwrap();
    let rows = store.view("ledger").unwrap().scan(None, 10).unwrap();
    assert_eq!(Vec::from_iter(rows.into_iter().map(|(_, id)| id)), ["a", "b", "c"]);
    assert_eq!(receipts.messages().len(), 3);
}

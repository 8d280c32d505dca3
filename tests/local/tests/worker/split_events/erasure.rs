//! Tests that erasing one event leaves the other events of its message.

use einmal::DeadLetter;
use einmal::operator::{Erasure, Reading};

use super::*;

fn customer() -> Erasure {
    Erasure::default().text("c2@example.com").cancel_pending(true)
}

impl Shop {
    /// Returns the numbers of removed messages and of remaining matches.
    async fn erase(&self, erasure: &Erasure) -> (usize, usize) {
        let operator = self.operator();
        let preview = operator.preview_erasure(erasure).await.unwrap();
        let report = drive(&self.rig.clock, operator.erase(erasure, &actor())).await.unwrap();
        assert_eq!((preview.dead_letters, preview.remaining), (report.dead_letters, report.remaining));
        ((report.dead_letters + report.cancelled).try_into().unwrap(), report.remaining.try_into().unwrap())
    }
}

#[tokio::test]
async fn erasure_removes_the_other_events_of_a_message_only_on_request() {
    for (fault, is_archived) in [(REJECT, false), (REJECT, true), (POSTPONE, false)] {
        // Only the larger message is stored separately.
        for count in [5, 30] {
            let shop = Shop::new(fault);
            shop.receive(orders(count)).await.kill().await;
            if is_archived {
                shop.archive().await;
            }
            assert_eq!(shop.erase(&customer()).await, (1, count - 1));
            assert_eq!(shop.originals().await.len(), usize::from(count == 30));
            assert_eq!(shop.erase(&customer().whole_messages(true)).await, (count - 1, 0));
            assert_eq!(shop.originals().await, []);
        }
    }
}

#[tokio::test]
async fn erasure_is_complete_once_the_other_events_have_run() {
    let shop = Shop::new(REJECT);
    let _running = shop.receive(orders(30)).await;
    assert_eq!(shop.erase(&customer()).await, (1, 29));
    *shop.fault.lock().unwrap() = None;
    shop.redrive().await;
    run_until(&shop.rig.clock, async || shop.operator().redrives().await.unwrap()[0].state.has_ended()).await;
    assert_eq!((shop.originals().await.len(), shop.done.lock().unwrap().len()), (1, 29));
    assert_eq!(shop.operator().preview_erasure(&customer()).await.unwrap().changes(), 1);
    assert_eq!(shop.erase(&customer()).await, (0, 0));
    assert_eq!(shop.originals().await, []);
}

/// Dead letters from a broker have only the whole message and the event's index.
#[tokio::test]
async fn events_without_their_own_data_are_erased_only_by_id_or_on_request() {
    let (first, shop) = (Shop::new(REJECT), Shop::new(None));
    first.receive(orders(5)).await.kill().await;
    let as_published = |dead: DeadLetter| {
        let headers = dead.headers().into_iter().map(|(name, value)| header(name, &value)).collect();
        Delivery::new(Position::in_queue("dlq"), Some(orders(5))).with_headers(headers)
    };
    let published: Vec<_> = first.rig.dead_letters.published().into_iter().map(as_published).collect();
    shop.operator().collect(&published, None, Reading::Moves).await.unwrap();
    assert_eq!(shop.erase(&customer()).await, (0, 5));
    assert_eq!(shop.erase(&customer().text("order2")).await, (1, 4));
    assert_eq!(shop.erase(&customer().whole_messages(true)).await, (4, 0));
}

#[tokio::test]
async fn array_that_was_never_split_is_erased_only_on_request() {
    let shop = Shop::new(None);
    shop.receive(orders(1001)).await.kill().await;
    assert_eq!(shop.erase(&customer()).await, (0, 1));
    assert_eq!(shop.erase(&customer().whole_messages(true)).await, (1, 0));
}

#[tokio::test]
async fn event_that_matches_only_by_its_derived_id_stays_with_its_message() {
    // The record of a waiting event remains too, and has the ID.
    for (fault, count, remaining) in [(REJECT, 5, 5), (REJECT, 30, 30), (POSTPONE, 30, 31)] {
        let shop = Shop::new(fault);
        let running = shop.start_on(shop.store.clone(), Identify::new([IdSource::header("n")]));
        shop.deliver(running, orders(count)).await.kill().await;
        let erasure = Erasure::default().text("abc#2").cancel_pending(true);
        assert_eq!(shop.erase(&erasure).await, (0, remaining));
        assert_eq!(shop.erase(&erasure.whole_messages(true)).await, (count, 0));
        assert_eq!(shop.originals().await, []);
    }
}

#[tokio::test]
async fn job_with_several_events_is_erased_only_on_request_but_line_items_are_no_events() {
    let (own, other) = (json!({ "to": "c2@example.com" }), json!({ "to": "c3@example.com" }));
    for (payload, expected) in [
        (json!([own, other]).to_string(), (0, 1)),
        (json!({ "data": { "orders": [own, other] } }).to_string(), (0, 1)),
        (format!("{own}\n{other}\n"), (0, 1)),
        (json!([own, own]).to_string(), (1, 0)),
        (json!({ "customer": own, "items": [{ "sku": 1 }, { "sku": 2 }] }).to_string(), (1, 0)),
        (json!({ "id": "order1", "items": [own, { "sku": 2 }] }).to_string(), (1, 0)),
    ] {
        let shop = Shop::new(None);
        let jobs = Jobs::builder(shop.store.clone(), "q").clock(shop.rig.clock.shared()).build().unwrap();
        let _ = jobs.enqueue(Job::new("order1", payload.clone())).await.unwrap();
        assert_eq!(shop.erase(&customer()).await, expected, "{payload}");
        assert_eq!(shop.erase(&customer().whole_messages(true)).await, (expected.1, 0));
    }
}

#[tokio::test]
async fn original_stays_for_an_event_that_is_still_being_written() {
    let shop = Shop::new(REJECT);
    shop.receive(orders(30)).await.kill().await;
    let (store, rows) = (shop.store.queue().unwrap(), shop.rows("", ListKind::Dead).await);
    store.discard(&queue(""), rows.iter().map(|row| row.number).collect()).await.unwrap();
    let slow_write = async {
        shop.rig.clock.shared().sleep(9 * SECOND).await;
        store
            .bury(entry(queue(""), rows[0].body.clone()), "rejected".into(), Default::default())
            .await
            .unwrap();
    };
    let erase = async { shop.operator().erase(&customer(), &actor()).await.unwrap() };
    let (report, ()) = drive(&shop.rig.clock, async { tokio::join!(erase, slow_write) }).await;
    assert_eq!((report.remaining, shop.originals().await.len()), (1, 1));
}

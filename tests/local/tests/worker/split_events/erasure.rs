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
    assert_eq!((shop.done.lock().unwrap().len(), shop.originals().await.len()), (29, 1));
    assert_eq!(shop.operator().preview_erasure(&customer()).await.unwrap().changes(), 1);
    assert_eq!(shop.erase(&customer()).await, (0, 0));
    assert_eq!(shop.originals().await, []);
}

/// Like those of 0.1.3, dead letters from a broker have only the whole message and the event's index.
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

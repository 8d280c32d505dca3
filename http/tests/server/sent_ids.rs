//! Tests that different events do not silently share the ID that a receiver sees as `webhook-id`.

use std::time::Duration;

use einmal::claim::Fence;
use einmal::jobs::Jobs;
use einmal::outbox::{Message, Outbox, ProduceError, Produced, Producer};
use einmal::store::queue::EntryId;
use einmal::{Context, DedupKey, DedupStore, Failure, Idempotent, MemoryStore, MessageId, Scope, Settings};
use einmal_services::wait::until;
use einmal_test_support::logs::Logs;
use tokio_util::sync::CancellationToken;

fn sending_to(store: &MemoryStore, destination: &str, id: &str) -> (Idempotent<MemoryStore>, DedupKey) {
    let scope = Scope::new("shop").unwrap();
    let settings = Settings::new(scope.clone()).outbox(Outbox::new([destination]));
    (
        Idempotent::without_handler(store.clone(), settings).unwrap(),
        DedupKey::new(scope, MessageId::new(id).unwrap()),
    )
}

#[tokio::test]
async fn unique_senders_share_no_id() {
    let (once, _) = sending_to(&MemoryStore::default(), "out", "unused");
    let send = async || once.unique_sender().await.unwrap().send(Message::to("out")).unwrap();
    assert_ne!(send().await, send().await);
}

#[tokio::test]
async fn sender_of_keeps_its_ids_and_reports_their_reuse_for_a_different_event() {
    let errors = || Logs::warnings().count(&["already given this ID to a different message", "order-42"]);
    assert_eq!(errors(), 0);
    let (once, key) = sending_to(&MemoryStore::default(), "out", "order-42");
    for (event_type, payload, expected) in
        [("placed", "1", 0), ("placed", "1", 0), ("placed", "2", 1), ("cancelled", "2", 2)]
    {
        let message = Message::to("out").cloud_event("shop", event_type).payload(payload);
        let id = once.sender_of(key.clone()).await.unwrap().send(message).unwrap();
        assert_eq!((id, errors()), (EntryId::counted(&key, Fence::default(), 0), expected));
    }
}

#[tokio::test]
async fn producer_refuses_another_kind_of_event_with_the_same_id_and_payload() {
    let producer = Producer::new(MemoryStore::default(), ["out"]).unwrap();
    let plain = || Message::to("out").payload("42");
    let placed = || plain().cloud_event("shop", "placed");
    assert_eq!(producer.send("new", placed()).await.unwrap(), Produced::New);
    assert_eq!(producer.send("new", placed().attribute("time", "later")).await.unwrap(), Produced::Duplicate);
    for other in [plain().cloud_event("shop", "cancelled"), placed().named("refund"), plain().payload("43")] {
        assert!(matches!(producer.send("new", other).await, Err(ProduceError::Conflict(_))));
    }
    // The stored fingerprint of a CloudEvent can lack its type, like this one.
    producer.send("old", plain()).await.unwrap();
    assert_eq!(producer.send("old", placed()).await.unwrap(), Produced::Duplicate);
    assert!(matches!(producer.send("old", placed().payload("43")).await, Err(ProduceError::Conflict(_))));
}

#[tokio::test]
async fn job_worker_dead_letters_a_different_message_with_a_known_id() {
    let store = MemoryStore::default();
    let jobs = Jobs::builder(store.clone(), "work").build().unwrap();
    let (once, key) = sending_to(&store, jobs.name(), "order-7");
    for payload in ["placed", "cancelled"] {
        let sender = once.sender_of(key.clone()).await.unwrap();
        sender.send(Message::to(jobs.name().to_owned()).payload(payload)).unwrap();
        store.queue().unwrap().push(sender.close()).await.unwrap();
    }
    let (worker, stop) =
        (jobs.worker().handle(async |_: Context| Ok::<_, Failure>(())).unwrap(), CancellationToken::new());
    let (ended, ()) = tokio::join!(Box::pin(worker.run(stop.clone())), async {
        let has_ended = || worker.summary().received == 2 && worker.summary().in_flight == 0;
        until("both messages", Duration::from_secs(60), has_ended).await;
        stop.cancel();
    });
    assert_eq!((ended.unwrap().ran_ok, jobs.dead_letters(9).await.unwrap().len()), (1, 1));
}

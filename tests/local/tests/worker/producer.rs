//! Tests sending outbox messages without a handler.

use einmal::outbox::{Bound, Message, Outbox, ProduceError, Produced, Producer};
use einmal::{DedupStore, MemoryStore, Scope, Settings};

async fn waiting(store: &MemoryStore) -> u64 {
    store.queue().unwrap().look().await.unwrap().iter().map(|counts| counts.waiting).sum()
}

fn mail(payload: &'static str) -> Message {
    Message::to("mails").payload(payload)
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_sends_of_one_id_store_one_message() {
    let store = MemoryStore::default();
    let producer = Producer::new(store.clone(), ["mails"]).unwrap();
    let sends = std::iter::repeat_n(producer, 20)
        .map(async |producer| producer.send("a", mail("hello")).await.unwrap());
    let results = sends.collect::<tokio::task::JoinSet<_>>().join_all().await;
    assert_eq!(results.iter().filter(|result| **result == Produced::New).count(), 1);
    assert_eq!(waiting(&store).await, 1);
}

#[tokio::test]
async fn equal_json_is_a_duplicate_and_another_payload_or_address_is_a_conflict() {
    let store = MemoryStore::default();
    let producer = Producer::new(store.clone(), ["mails", "audit"]).unwrap();
    let first = mail(r#"{"a":1,"b":2}"#);
    assert_eq!(producer.send("a", first.clone()).await.unwrap(), Produced::New);
    assert_eq!(
        producer.send("a", mail(r#"{"b":2,"a":1}"#).header("try", "2")).await.unwrap(),
        Produced::Duplicate
    );
    for other in [mail("{}"), first.address("other")] {
        assert!(matches!(producer.send("a", other).await, Err(ProduceError::Conflict(_))));
    }
    assert_eq!(producer.send("a", Message::to("audit").payload("x")).await.unwrap(), Produced::New);
    assert_eq!(waiting(&store).await, 2);
}

#[tokio::test]
async fn refused_send_names_its_cause_and_stores_nothing() {
    let (store, settings) = (MemoryStore::default(), Settings::new(Scope::new("s").unwrap()));
    assert_eq!(Producer::with_settings(store.clone(), settings.clone()).unwrap_err().field(), "outbox");
    let outbox = Outbox::new(["audit"]).destination("mails", Bound { messages: 1, bytes: 1000 });
    let producer = Producer::with_settings(store.clone(), settings.outbox(outbox)).unwrap();
    let error = async |id, message| producer.send(id, message).await.unwrap_err().to_string();
    assert!(error("", mail("x")).await.contains("empty"));
    assert!(error("a", Message::to("male").payload("x")).await.contains("not declared"));
    assert!(error("a", mail("x").after(std::time::Duration::MAX)).await.contains("ten years"));
    assert_eq!(producer.send("a", mail("corrected")).await.unwrap(), Produced::New);
    assert!(error("b", mail("x")).await.contains("the outbox is full"));
    assert_eq!(waiting(&store).await, 1);
}

//! Tests on each durable store that an outbox dead letter holds its ordering key across a restart of the relay.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use einmal::DedupStore;
use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal::outbox::{Message, Producer};
use einmal::relay::{Destination, Outgoing, Relay, Undelivered};
use einmal::store::queue::{ListKind, QueueName};
use einmal_services::wait::until_async;
use einmal_tests::running::WAIT_TIMEOUT;
use tokio_util::sync::CancellationToken;

use crate::job_pool::{on_postgres, on_redis, open};

/// Records every delivery, and rejects the first one of each "created" message.
#[derive(Default)]
struct Receiver(Mutex<Vec<String>>);

impl Receiver {
    fn deliveries(&self, key: &str) -> Vec<String> {
        let all = self.0.lock().unwrap();
        all.iter().filter_map(|text| Some(text.strip_prefix(key)?.trim().to_owned())).collect()
    }
}

#[async_trait]
impl Destination for Receiver {
    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let text = String::from_utf8(message.payload().unwrap().to_vec()).unwrap();
        let mut all = self.0.lock().unwrap();
        let is_rejected = text.ends_with("created") && !all.contains(&text);
        all.push(text);
        if is_rejected { Err(Undelivered::rejected("no such customer")) } else { Ok(()) }
    }
}

/// Runs a relay until its health counts `held` keys and `waiting` messages are left.
async fn relay_until(store: &Arc<dyn DedupStore>, receiver: &Arc<Receiver>, held: &str, waiting: u64) {
    let relay = Relay::builder(Arc::clone(store)).destination("out", Arc::clone(receiver)).build().unwrap();
    let stop = CancellationToken::new();
    let wait = async {
        let _stops = stop.drop_guard_ref();
        until_async(held, WAIT_TIMEOUT, async || {
            relay.summary()[0].queue.waiting == waiting
                && relay.health().read_with_details().reasons.concat().contains(held)
        })
        .await;
    };
    tokio::join!(relay.run(stop.clone()), wait).0.unwrap();
}

async fn redrive_goes_first_and_archive_releases(store: Arc<dyn DedupStore>) {
    let (receiver, operator) = (Arc::new(Receiver::default()), Operator::new(Arc::clone(&store)));
    let producer = Producer::new(Arc::clone(&store), ["out"]).unwrap();
    let send = async |key: &str, event: &str| {
        let text = format!("{key} {event}");
        producer.send(&text, Message::to("out").in_order_of(key).payload(text.clone())).await.unwrap();
    };
    for key in ["redriven", "archived", "untouched"] {
        send(key, "created").await;
        send(key, "paid").await;
    }
    send("other", "paid").await;
    relay_until(&store, &receiver, "3 dead letters", 6).await;
    assert_eq!(receiver.0.lock().unwrap().len(), 4);

    send("redriven", "shipped").await;
    let select = async |key: &str| {
        let name = QueueName::new("out").unwrap();
        let page = store.queue().unwrap().list(&name, ListKind::Dead, None, 9).await.unwrap();
        let mut messages = page.entries.iter().filter_map(Outgoing::from_listed);
        let id = messages.find(|message| message.key().unwrap() == key).unwrap().id().to_string();
        operator.select_ids(&Filter::default(), &[id]).await.unwrap()
    };
    let actor = Actor::new("ada", "");
    operator.redrive(&select("redriven").await, &RedriveOptions::default(), &actor).await.unwrap();
    operator.archive(&select("archived").await, &actor).await.unwrap();
    relay_until(&store, &receiver, "1 dead letter", 2).await;
    assert_eq!(receiver.deliveries("redriven"), ["created", "created", "paid", "shipped"]);
    assert_eq!(receiver.deliveries("archived"), ["created", "paid"]);
    assert_eq!(receiver.deliveries("untouched"), ["created"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letter_holds_its_key_on_postgres() {
    on_postgres(async |server| {
        redrive_goes_first_and_archive_releases(open(&server.name, &server.address).await).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letter_holds_its_key_on_redis() {
    on_redis(async |server| {
        redrive_goes_first_and_archive_releases(open(&server.name, &server.address).await).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letter_holds_its_key_on_embedded_stores() {
    for kind in ["sled", "fjall"] {
        let folder = tempfile::tempdir().unwrap();
        let store = einmal_tests::chaos::chain::open(&format!("{kind}:{}", folder.path().display())).await;
        redrive_goes_first_and_archive_releases(store.unwrap()).await;
    }
}

//! The two sides of an embedded store's socket. Both the last release and today's code compile this file.

use std::path::Path;
use std::time::Duration;

use einmal::jobs::{Job, Jobs, Status};
use einmal::operator::{Actor, EntryChange, Erasure, Filter, Operator};
use einmal::outbox::{Message, Producer};
use einmal::store::embedded::SocketStore;
use einmal::{Idempotent, SledConfig, SledStore};

const HOUR: Duration = Duration::from_secs(3600);
const PRIVATE: &str = "ada@example.com";

/// Opens a store as a worker does, and gives it a delayed outbox message and an outcome.
pub(crate) async fn open(directory: &Path) -> SledStore {
    let store = SledStore::open(SledConfig::new(directory).unwrap()).await.unwrap();
    let producer = Producer::new(store.clone(), ["mail"]).unwrap();
    producer.send("welcome", Message::to("mail").payload("hello").after(HOUR)).await.unwrap();
    let once = Idempotent::scoped(store.clone(), "sign-ups").unwrap();
    once.call("1", "", async || Ok::<_, std::io::Error>(PRIVATE.to_owned())).await.unwrap();
    store
}

/// Works on that store as the `einmal` command does, with each request whose response is wrapped in an `Option`.
pub(crate) async fn operate(directory: &Path) {
    let store = SocketStore::connect(directory).await.unwrap().unwrap();
    let operator = Operator::new(store.clone());
    let actor = Actor::new("ada", "upgrade");

    let jobs = Jobs::builder(store, "reports").build().unwrap();
    jobs.enqueue(Job::new("daily", "report").after(HOUR)).await.unwrap();
    assert!(jobs.reschedule("daily", 2 * HOUR).await.unwrap());
    assert_eq!(jobs.cancel("daily").await.unwrap(), Some(Status::Cancelled));

    let waiting = operator.entries("mail", None, None, 10).await.unwrap().entries;
    assert_eq!(operator.cancel_entry("mail", &waiting[0].id, &actor).await.unwrap(), EntryChange::Applied);
    assert_eq!(operator.dead_letters(&Filter::default(), 10).await.unwrap().len(), 1);
    let selection = operator.select(&Filter::default()).await.unwrap();
    assert_eq!(operator.archive(&selection, &actor).await.unwrap(), 1);

    let erased = operator.erase(&Erasure::default().text(PRIVATE), &actor).await.unwrap();
    assert_eq!((erased.outcomes, erased.remaining), (1, 0));
}

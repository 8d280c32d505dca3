//! Tests that a repeated run gives its outbox messages the same IDs, unless it is forced or sends something else.

use std::collections::BTreeSet;
use std::time::Duration;

use einmal::operator::{Actor, Decision, Operator};
use einmal::outbox::{Message, Sender};
use einmal::store::queue::{EntryId, ListKind, QueueName};
use einmal::worker::Lanes;
use einmal::{Answer, Context, DedupStore, Failure, Idempotent, SledConfig, SledStore};
use einmal_testkit::ManualClock;

use crate::common::outbox::{outbox_settings, run_until, store};
use crate::common::{config, key, start};

/// Runs the operation `id`, and returns the ID of the message that it sends. Each run has another header.
async fn run<S: DedupStore>(idempotent: &Idempotent<S, ()>, id: &str, payload: &'static str) -> EntryId {
    let message = Message::to("out").header("sent-at", rand::random::<u64>().to_string()).payload(payload);
    match idempotent.run_sending(&key(id), None, async |sender: Sender| sender.send(message)).await.unwrap() {
        Answer::Ran(id) => id,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn replay_after_a_restore_sends_the_same_ids() {
    let (clock, folder) = (ManualClock::new(), tempfile::tempdir().unwrap());
    let location = |name: &str| SledConfig::new(folder.path().join(name)).unwrap();
    // The backup is from before the first message.
    let store = SledStore::open(location("live")).await.unwrap();
    let idle = |_: Context| async { Ok::<_, Failure>(()) };
    let running = start(store.clone(), idle, outbox_settings(&clock), config(Lanes::None));
    let table = QueueName::new("einmal:store-id").unwrap();
    let rows = async || store.queue().unwrap().list(&table, ListKind::Dead, None, 9).await.unwrap().entries;
    run_until(&clock, async || !rows().await.is_empty()).await;
    running.kill().await;
    store.close().await.unwrap();
    let mut backup = Vec::new();
    SledStore::export(&location("live"), &mut backup).unwrap();
    SledStore::import(&location("restored"), &backup[..], einmal::store::embedded::Incomplete::Refuse)
        .unwrap();

    let mut sent = Vec::new();
    for name in ["live", "restored", "other"] {
        let store = SledStore::open(location(name)).await.unwrap();
        let idempotent = Idempotent::without_handler(store, outbox_settings(&clock)).unwrap();
        // The replay has another order, and so other generations.
        let mut ids = BTreeSet::new();
        for number in (0..20).map(|number| if name == "live" { number } else { 19 - number }) {
            ids.insert(run(&idempotent, &number.to_string(), "receipt").await);
        }
        sent.push(ids);
    }
    assert_eq!((sent[0].len(), &sent[0]), (20, &sent[1]));
    assert!(sent[0].is_disjoint(&sent[2]));
}

#[tokio::test]
async fn only_force_or_another_payload_gives_a_new_id() {
    let clock = ManualClock::new();
    let store = store(&clock);
    let replica = || Idempotent::without_handler(store.clone(), outbox_settings(&clock)).unwrap();
    let replicas = [replica(), replica()];
    let operator = Operator::new(store.clone()).with_clock(clock.shared());
    let actor = Actor::new("ada", "a test");
    let force = Decision::Force(Duration::from_secs(60));
    let mut ids = BTreeSet::from([run(&replicas[0], "a", "1").await]);
    let runs = [
        (Decision::Forget, "1", false),
        (Decision::Forget, "2", true),
        (force, "1", true),
        (force, "1", true),
    ];
    for ((decision, payload, is_new), replica) in runs.into_iter().zip(replicas.iter().rev().cycle()) {
        operator.decide(&key("a"), decision, &actor).await.unwrap();
        assert_eq!(ids.insert(run(replica, "a", payload).await), is_new, "{decision:?} {payload}");
    }
}

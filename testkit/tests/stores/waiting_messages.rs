//! Tests what the conformance suite leaves open about waiting messages in the built-in stores: fairness, large numbers
//! of keys, export and import, and the socket.

use std::time::Duration;

use einmal::claim::{Fence, Token};
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Incomplete};
use einmal::store::fjall::Fjall;
use einmal::store::queue::{
    AcceptRequest, Entry, EntryId, Handover, HandoverKind, HandoverResponse, History, InOrderQueue,
    QueueName, Take, Taken, Verdict, Wake,
};
use einmal::store::sled::Sled;
use einmal::{DedupKey, DedupStore, MemoryConfig, MemoryStore, MessageId, Scope};
use einmal_testkit::{FaultyStore, ManualClock};
use tempfile::TempDir;

fn name() -> QueueName {
    QueueName::new("q").unwrap()
}

fn in_order(store: &dyn DedupStore) -> &dyn InOrderQueue {
    store.queue().unwrap()
}

fn retry(order: u64, id: u64) -> Handover {
    let key = DedupKey::new(Scope::new("s").unwrap(), MessageId::new(id.to_string()).unwrap());
    let (id, body) = (EntryId::counted(&key, Fence::default(), 0), id.to_string().into());
    let entry = Entry { queue: name(), id, order, delay: Duration::ZERO, body };
    Handover {
        request: AcceptRequest { key, fingerprint: None, failed_in: None, entry },
        kind: HandoverKind::Retry,
        delay: Duration::from_secs(3600),
        history: History { failures: 1, ..History::default() },
    }
}

/// Takes one run, completes it, and returns its first entry.
async fn run_next(store: &dyn DedupStore) -> Option<Taken> {
    let take = Take { queue: name(), shards: Vec::new(), skip: Vec::new(), limit: 1, bytes: usize::MAX };
    let run = in_order(store).take_in_order(Token::random(), take).await.unwrap().entries;
    let verdicts = run.iter().map(|taken| (taken.place, Verdict::Done)).collect();
    store.queue().unwrap().finish_pooled(&name(), verdicts).await.unwrap();
    run.into_iter().next()
}

#[tokio::test]
async fn backlogs_and_new_entries_take_turns_on_a_single_slot() {
    let clock = ManualClock::new();
    let store = FaultyStore::new(MemoryStore::new(MemoryConfig::default(), clock.shared()));
    in_order(&store).hand_over((0..20).map(|id| retry(id % 2, id)).collect()).await.unwrap();
    store.queue().unwrap().push((20..30).map(|id| retry(id, id).request.entry).collect()).await.unwrap();
    let mut orders = Vec::new();
    for _ in 0..6 {
        clock.advance(Duration::from_secs(7200));
        orders.push(run_next(&store).await.unwrap().place.order);
    }
    assert_eq!(orders, [0, 20, 1, 21, 0, 22]);
}

#[tokio::test]
async fn waking_gets_past_any_number_of_postponed_keys() {
    let store = MemoryStore::default();
    for id in 0..=10_500 {
        let history = History { postponed: u32::from(id < 10_500), ..History::default() };
        in_order(&store).hand_over(vec![Handover { history, ..retry(id, id) }]).await.unwrap();
    }
    for woken in [0, 1] {
        assert_eq!(in_order(&store).wake(&name(), Wake::Soonest(2)).await.unwrap(), woken);
    }
}

#[tokio::test]
async fn waiting_messages_survive_export_and_import() {
    let (from, to) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let from = || EmbeddedConfig::<Sled>::new(from.path()).unwrap();
    let to = || EmbeddedConfig::<Fjall>::new(to.path()).unwrap();
    let store = EmbeddedStore::open(from()).await.unwrap();
    // There are more keys than one batch wakes.
    let mut requests: Vec<_> = (0..4202_u64).map(|id| retry(id.saturating_sub(2), id)).collect();
    requests.push(Handover { kind: HandoverKind::Follower, ..retry(9999, 9999) });
    requests[0].kind = HandoverKind::Placeholder;
    for chunk in requests.chunks(200) {
        in_order(&store).hand_over(chunk.to_vec()).await.unwrap();
    }
    store.close().await.unwrap();

    let mut export = Vec::new();
    EmbeddedStore::export(&from(), &mut export).unwrap();
    EmbeddedStore::import(&to(), export.as_slice(), Incomplete::Refuse).unwrap();
    for verified in [EmbeddedStore::verify(&from()).unwrap(), EmbeddedStore::verify(&to()).unwrap()] {
        assert_eq!((verified.records, verified.findings), (4201, vec![]));
    }
    let store = EmbeddedStore::open(to()).await.unwrap();
    assert_eq!(
        in_order(&store).hand_over(requests[..3].to_vec()).await.unwrap(),
        [HandoverResponse::Known; 3]
    );
    assert_eq!(run_next(&store).await, None);
    in_order(&store).wake(&name(), Wake::Keys(vec![0])).await.unwrap();
    for request in &requests[..3] {
        let taken = run_next(&store).await.unwrap();
        assert_eq!((taken.id, &taken.history), (request.request.entry.id, &request.history));
    }
    assert_eq!(in_order(&store).wake(&name(), Wake::Soonest(usize::MAX)).await.unwrap(), 4199);
}

#[cfg(unix)]
mod socket {
    use einmal::store::embedded::SocketStore;

    use super::*;

    #[tokio::test]
    async fn operator_lists_and_wakes_keys() {
        let directory = TempDir::new().unwrap();
        let store =
            EmbeddedStore::<Fjall>::open(EmbeddedConfig::new(directory.path()).unwrap()).await.unwrap();
        let client = SocketStore::connect(directory.path()).await.unwrap().unwrap();
        let queue = in_order(&client);
        queue.hand_over(vec![retry(0, 1), retry(u64::MAX, 2)]).await.unwrap();
        assert_eq!(queue.count_blocked_keys(&name()).await.unwrap(), 2);
        assert_eq!(queue.blocked_keys(&name(), None, 9).await.unwrap().orders, [0, u64::MAX]);
        assert_eq!(queue.wake(&name(), Wake::Keys(vec![u64::MAX])).await.unwrap(), 1);
        assert_eq!(run_next(&store).await.unwrap().body, "2");
    }
}

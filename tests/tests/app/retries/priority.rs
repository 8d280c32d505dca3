//! Every built-in store moves a first retry ahead. The conformance suite can't require that, because it is optional.

use std::time::Duration;

use einmal::claim::{Fence, Token};
use einmal::store::queue::{
    AcceptRequest, Entry, EntryId, Handover, HandoverKind, History, QueueName, Take, Verdict,
};
use einmal::{DedupKey, DedupStore, MessageId, Scope};
use einmal_app::store;
use einmal_postgres::{PostgresConfig, PostgresStore};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::{Service as Server, address_or_skip, redis};

async fn assert_prioritizes(store: &dyn DedupStore) {
    let (name, queue) = (QueueName::new("q").unwrap(), store.queue().unwrap());
    let in_order = queue;
    for (id, order, failures, seconds) in
        [("old", 1, 9, 0), ("first", 2, 1, 0), ("follower", 2, 0, 0), ("not-due", 3, 1, 3600)]
    {
        let key = DedupKey::new(Scope::new("s").unwrap(), MessageId::new(id).unwrap());
        let (id, body) = (EntryId::counted(&key, Fence::default(), 0), id.into());
        let entry = Entry { queue: name.clone(), id, order, delay: Duration::ZERO, body };
        let handover = Handover {
            request: AcceptRequest { key, fingerprint: None, failed_in: None, entry },
            kind: HandoverKind::Retry,
            delay: Duration::from_secs(seconds),
            history: History { failures, ..History::default() },
        };
        in_order.hand_over(vec![handover]).await.unwrap();
    }
    in_order.prioritize(&name, vec![2, 3, 4]).await.unwrap();
    let take = Take { queue: name.clone(), shards: Vec::new(), skip: Vec::new(), limit: 1, bytes: 1000 };
    let (worker, mut bodies) = (Token::random(), Vec::new());
    while let Some(entry) = in_order.take_in_order(worker, take.clone()).await.unwrap().entries.pop() {
        queue.finish_pooled(&name, vec![(entry.place, Verdict::Done)]).await.unwrap();
        bodies.push(entry.body);
    }
    assert_eq!(bodies, ["first", "follower", "old"]);
}

#[tokio::test]
async fn prioritized_key_goes_first_on_sled() {
    let folder = tempfile::tempdir().unwrap();
    assert_prioritizes(&store::sled(folder.path().join("store")).await.unwrap()).await;
}

#[tokio::test]
async fn prioritized_key_goes_first_on_postgres() {
    let Some(url) = address_or_skip(Server::Postgres, "prioritized_key_goes_first") else { return };
    let schema = format!("app_{:08x}", rand::random::<u32>());
    let config = PostgresConfig::builder(&url).schema(&schema).build().unwrap();
    assert_prioritizes(&PostgresStore::migrate_and_connect(config).await.unwrap()).await;
}

#[tokio::test]
async fn prioritized_key_goes_first_on_redis() {
    let Some(program) = redis::Flavour::Redis.program_or_skip() else { return };
    let folder = tempfile::tempdir().unwrap();
    let mut server = redis::Server::new(&program, folder.path(), &[]).unwrap();
    server.start().unwrap();
    assert_prioritizes(&RedisStore::connect(RedisConfig::new(server.address()).unwrap()).await.unwrap())
        .await;
}

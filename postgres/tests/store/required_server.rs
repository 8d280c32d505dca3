//! Tests for calls that must go to one server, such as the save of a position, and the take and finish of entries.

use std::time::Duration;

use einmal::__private::{ServerId, on_server, reported_server};
use einmal::claim::{SettleRequest, Transition};
use einmal::store::queue::{
    DelayEnd, EndDelayRequest, EntryLocation, HandoverKind, History, InOrderQueue, ListKind, QueueStore,
    Take, Verdict,
};
use einmal::{DedupStore, DedupStoreExt, StoreError, StoreErrorKind};
use einmal_postgres::{PostgresConfig, PostgresStore};
use einmal_services::postgres::Cluster;
use futures_util::FutureExt;
use futures_util::future::join_all;

use crate::common::pooler::Pooler;
use crate::common::{Schema, claim, connect, dedicated, request};
use crate::queue::in_order::handover;
use crate::queue::{HOLDER, entry, name, take};

const HOUR: Duration = Duration::from_secs(3600);
/// These include queries, calls of functions, a plain `UPDATE`, a `WITH` query that writes, and a group commit.
const CALLS: &str = "list bury discard look push hold take finish release join_pool take_in_order finish_pooled \
    hand_over prioritize end_delay settle_with";

async fn call(
    store: &PostgresStore,
    call: &str,
    (location, complete): (EntryLocation, SettleRequest),
) -> Result<(), StoreError> {
    let queue = name();
    let take = Take { queue: name(), shards: vec![location.shard], skip: Vec::new(), limit: 9, bytes: 999 };
    let wait = vec![(location, Verdict::Wait { delay: Duration::ZERO, history: History::default() })];
    match call {
        "list" => store.list(&queue, ListKind::Dead, None, 9).await.map(drop),
        "bury" => store.bury(entry(1, "dead"), "reason".to_owned(), History::default()).await,
        "discard" => store.discard(&queue, vec![location.number]).await.map(drop),
        "look" => store.look().await.map(drop),
        "push" => store.push(vec![entry(2, "new")]).await,
        "hold" => store.hold(HOLDER, vec![(queue, HOUR)]).await.map(drop),
        "take" => store.take(take).await.map(drop),
        "finish" => store.finish(&queue, wait).await.map(drop),
        "release" => QueueStore::release(store, HOLDER, &queue, Some(vec![9])).await,
        "join_pool" => store.join_pool(HOLDER, &queue, HOUR).await.map(drop),
        "take_in_order" => store.take_in_order(HOLDER, take).await.map(drop),
        "finish_pooled" => store.finish_pooled(&queue, wait).await,
        "hand_over" => store.hand_over(vec![handover(HandoverKind::Retry, 3, "retry")]).await.map(drop),
        "prioritize" => store.prioritize(&queue, vec![location.order]).await,
        "end_delay" => {
            let EntryLocation { number, order, .. } = location;
            let request = EndDelayRequest { queue, number, order, remaining: HOUR, end: DelayEnd::Remove };
            store.end_delay(request).await.map(drop)
        }
        "settle_with" => {
            store.settle_with(vec![(complete, vec![entry(4, "sent")].into())]).await.remove(0).map(drop)
        }
        _ => panic!("{call}"),
    }
}

fn server_of(store: &PostgresStore) -> Option<ServerId> {
    reported_server(store.local_state().unwrap())
}

/// Returns the rows of all tables that the calls write.
async fn contents(server: &Cluster) -> Option<String> {
    let tables = "records queue_ready queue_aside queue_waits queue_dead queue_shards queue_holders";
    let rows = Vec::from_iter(tables.split(' ').map(|table| format!("SELECT t::text FROM einmal.{table} t")));
    let sql = format!("SELECT string_agg(r, ' ' ORDER BY r) FROM ({}) rows (r)", rows.join(" UNION ALL "));
    connect(&server.address()).await.query_one(&sql, &[]).await.unwrap().get(0)
}

#[tokio::test]
async fn statement_is_refused_after_a_pooler_has_moved_to_another_server() {
    let test = "statement_is_refused_after_a_pooler_has_moved_to_another_server";
    let Some((_dir, primary)) = dedicated::cluster(test) else { return };
    primary.start(&[]).unwrap();
    let Some(pooler) = Pooler::start_for(&primary.address(), test, "").await else { return };
    let store =
        PostgresStore::migrate_and_connect(PostgresConfig::new(&pooler.address).unwrap()).await.unwrap();
    store.push(vec![entry(1, "taken")]).await.unwrap();
    let location = take(&store).await[0].place;
    let claim = claim(&store, "claimed").await;
    let complete = SettleRequest { claim, verb: Transition::Complete { result: None }, group: None };
    let (_dir, standby) = dedicated::standby(&primary);
    standby.start(&[]).unwrap();
    standby.promote().unwrap();

    // The store would also notice the move within a second, so its clock stops. A blocking task keeps Tokio from
    // advancing that clock.
    let (_running, ended) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || ended.recv());
    tokio::time::pause();
    let (mut old, mut new) = (&primary, &standby);
    for name in CALLS.split_whitespace() {
        let call_on = |server| on_server(server, call(&store, name, (location, complete.clone()))).boxed();
        store.store_time().await.unwrap();
        let (server, before) = (server_of(&store), contents(new).await);
        pooler.move_between(old, new).await;

        let error = call_on(server).await.expect_err(name);
        assert_eq!(error.kind(), StoreErrorKind::Unavailable, "{name}: {error}");
        assert!(error.to_string().contains("failed over"), "{name}: {error}");
        assert_eq!(contents(new).await, before, "{name}");
        assert_ne!(server_of(&store), server, "{name}");
        call_on(server_of(&store)).await.expect(name);
        (old, new) = (new, old);
    }
}

#[tokio::test]
async fn callers_of_a_group_commit_keep_their_own_required_servers() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    let other = server_of(&store).map(|server| ServerId(!server.0));
    let servers = [other, None, server_of(&store), other].repeat(8);
    let claims = servers
        .iter()
        .enumerate()
        .map(|(id, server)| on_server(*server, store.claim(request(&id.to_string()))));
    for (server, response) in servers.iter().zip(join_all(claims).await) {
        let expected = (*server == other).then_some(StoreErrorKind::Unavailable);
        assert_eq!(response.err().map(|error| error.kind()), expected);
    }
}

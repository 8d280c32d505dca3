//! Tests of the statement that concurrent calls of `accept` share.

use std::time::Duration;

use einmal::store::queue::{AcceptAnswer, AcceptRequest, Entry, ListKind, QueueStore};
use einmal::{DedupStore, Fingerprint, StoreError};
use einmal_postgres::PostgresStore;
use futures_util::future::join_all;

use super::{entry, name};
use crate::common::{Schema, request};
use crate::inbox_modes::begin;

pub(super) fn accept_request(id: &str) -> AcceptRequest {
    AcceptRequest { key: request(id).key, fingerprint: None, failed_in: None, entry: entry(1, id) }
}

async fn accept(store: &PostgresStore, id: &str) -> Result<AcceptAnswer, StoreError> {
    Ok(store.accept(vec![accept_request(id)]).await?.remove(0))
}

async fn bodies(store: &PostgresStore) -> Vec<String> {
    let page = store.list(&name(), ListKind::Waiting, None, 1000).await.unwrap();
    page.entries.iter().map(|entry| String::from_utf8(entry.body.to_vec()).unwrap()).collect()
}

#[tokio::test]
async fn concurrent_requests_share_commits_in_the_order_of_their_arrival() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    accept(&store, "first").await.unwrap();
    let ids = Vec::from_iter((0..100).rev().map(|number| format!("{number:02}")));
    for response in join_all(ids.iter().map(|id| accept(&store, id))).await {
        assert!(matches!(response.unwrap(), AcceptAnswer::Accepted(_)));
    }
    let commits = schema.select_text("SELECT count(DISTINCT xmin::text)::text FROM @.records").await;
    assert!(commits.parse::<usize>().unwrap() < 10, "{commits}");
    let overtaking = "SELECT count(*)::text FROM @.queue_ready a, @.queue_ready b
        WHERE a.xmin = b.xmin AND a.number < b.number AND a.body < b.body";
    assert_eq!(schema.select_text(overtaking).await, "0");
    assert_eq!((store.stats().await.unwrap().keys, store.look().await.unwrap()[0].waiting), (101, 101));
}

#[tokio::test]
async fn shared_statement_stores_what_the_function_does() {
    let Some(schema) = Schema::create().await else { return };
    schema
        .run("CREATE OR REPLACE FUNCTION @.now() RETURNS bigint LANGUAGE sql AS 'SELECT 4000000000000000'")
        .await;
    let store = schema.store().await;
    let requests = |side: &str| {
        let plain = accept_request(&format!("{side} plain"));
        let other = accept_request(&format!("{side} other"));
        let entry = Entry { delay: Duration::from_secs(60), ..other.entry };
        [plain, AcceptRequest { fingerprint: Some(Fingerprint::raw(Some(b"x"))), entry, ..other }]
    };
    let expected = store.accept(requests("a").into()).await.unwrap();
    for (request, expected) in requests("b").into_iter().zip(expected) {
        assert_eq!(store.accept(vec![request]).await.unwrap(), [expected]);
    }
    for (table, own_columns) in [
        ("records", "key"),
        ("queue_ready", "number, id, body"),
        ("queue_delayed", "number, id, body"),
        ("queue_notes", "id"),
    ] {
        let sql = format!(
            "SELECT concat(count(*), ' ', count(DISTINCT to_jsonb(t) - '{{{own_columns}}}'::text[])) FROM @.{table} t"
        );
        let expected = match table {
            "records" => "4 2",
            "queue_notes" => "4 1",
            _ => "2 1",
        };
        assert_eq!(schema.select_text(&sql).await, expected, "{table}");
    }
}

#[tokio::test]
async fn request_that_shares_a_call_fails_and_waits_alone() {
    let Some(schema) = Schema::create().await else { return };
    schema.run("ALTER TABLE @.queue_ready ADD CHECK (body <> 'refused')").await;
    let store = schema.store().await;
    accept(&store, "known").await.unwrap();
    for odd in ["known", "refused", "locked"] {
        let holder = begin(&store, "locked").await;
        let mut ids = Vec::from_iter((0..20).map(|number| format!("{odd} {number}")));
        ids.insert(10, odd.to_owned());
        let mut responses = join_all(ids.iter().map(|id| accept(&store, id))).await;
        match (odd, responses.remove(10)) {
            ("known", Ok(AcceptAnswer::Known(_))) | ("refused" | "locked", Err(_)) => {}
            unexpected => panic!("{unexpected:?}"),
        }
        assert!(responses.iter().all(|response| matches!(response, Ok(AcceptAnswer::Accepted(_)))), "{odd}");
        drop(holder);
        schema.run("BEGIN; LOCK @.records IN SHARE MODE; COMMIT").await;
    }
    assert_eq!((bodies(&store).await.len(), store.stats().await.unwrap().keys), (61, 61));
}

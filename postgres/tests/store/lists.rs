//! Tests for listing a table that has more rows than one call scans.

use einmal::store::{RecordQuery, State};
use einmal::{DedupStore, DedupStoreExt, MessageId, Scope};

use crate::common::{Schema, claim};

/// Returns the listed IDs, and the number of calls that the listing took.
async fn list(store: &impl DedupStore, mut query: RecordQuery) -> (Vec<String>, usize) {
    let (mut ids, mut calls) = (Vec::new(), 0);
    query.limit = 100;
    while calls == 0 || query.after.is_some() {
        let page = store.list_records(query.clone()).await.unwrap();
        ids.extend(page.records.iter().map(|(key, _)| key.id().to_string()));
        (query.after, calls) = (page.next, calls + 1);
    }
    (ids, calls)
}

#[tokio::test]
async fn listing_scans_a_bounded_range_and_finds_an_id_or_scope_in_one_call() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    store.complete(&claim(&store, "done").await, None).await.unwrap();
    // Fill a scope that sorts after the first. The released records are on both sides of a scan boundary, and at the
    // very end.
    schema
        .run(
            r"INSERT INTO @.records (generation, fence, first_at, expires_at, look_at, until, failures, interruptions,
                  crashes, attempts, state, flags, key)
              SELECT 1, 1, first_at, expires_at, look_at, until, 0, 0, 0, 1,
                  CASE WHEN n IN (14999, 15000, 22000) THEN 2 ELSE 4 END, 0,
                  '\x010005'::bytea || 'sssss'::bytea || '\x0005'::bytea || n::text::bytea
              FROM @.records, generate_series(10001, 22000) n",
        )
        .await;
    let all = RecordQuery::default;
    let (ids, calls) = list(&store, RecordQuery { state: Some(State::Released), ..all() }).await;
    assert_eq!((ids.join(" ").as_str(), calls), ("14999 15000 22000", 3));
    let (ids, calls) = list(&store, RecordQuery { id: MessageId::new("21000").ok(), ..all() }).await;
    assert_eq!((ids.join(" ").as_str(), calls), ("21000", 1));
    let (ids, calls) = list(&store, RecordQuery { scope: Scope::new("scope").ok(), ..all() }).await;
    assert_eq!((ids.join(" ").as_str(), calls), ("done", 1));
}

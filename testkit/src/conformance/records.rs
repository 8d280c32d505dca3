//! Cases for listing records and reading the store's time.
//!
//! Listing is optional. These cases do not apply to a store without it, unless its harness [requires
//! listing](Harness::lists).

use std::collections::BTreeMap;

use bytes::Bytes;
use einmal::claim::{Phase, Record};
use einmal::store::{RecordQuery, State};
use einmal::{DedupKey, DedupStore, MessageId, Scope, StoreErrorKind, StoredResult};

use super::Harness;
use super::fixture::*;
use crate::conformance::optional::not_applicable;

async fn open_if_listing_is_supported<H: Harness>(harness: &H) -> Option<Fixture<'_, H>> {
    let test = Fixture::open(harness).await;
    match test.store.list_records(RecordQuery::default()).await {
        Err(error) if error.kind() == StoreErrorKind::Misuse && !harness.lists() => None,
        page => page.map(|_| Some(test)).unwrap(),
    }
}

/// Reads all pages of a query.
async fn list<H: Harness>(test: &Fixture<'_, H>, mut query: RecordQuery) -> BTreeMap<DedupKey, Record> {
    let mut all = BTreeMap::new();
    loop {
        let page = test.store.list_records(query.clone()).await.unwrap();
        assert!(page.records.len() <= 2 * query.limit + 20, "a page is far longer than its limit");
        all.extend(page.records);
        let Some(next) = page.next else { return all };
        assert_ne!(query.after.as_ref(), Some(&next), "the cursor does not advance");
        query.after = Some(next);
    }
}

async fn listed_keys<H: Harness>(test: &Fixture<'_, H>, query: RecordQuery) -> Vec<String> {
    list(test, query)
        .await
        .keys()
        .map(|key| format!("{}/{}", key.scope().as_str(), key.id().as_str()))
        .collect()
}

fn query(scope: Option<&str>, id: Option<&str>, state: Option<State>) -> RecordQuery {
    let scope = scope.map(|scope| Scope::new(scope).unwrap());
    let id = id.map(|id| MessageId::new(id).unwrap());
    RecordQuery { scope, id, state, after: None, limit: 2 }
}

/// Each record is listed under exactly one state, and equals the record that `get` returns.
pub async fn records_are_listed_by_state<H: Harness>(harness: &H) {
    let Some(test) = open_if_listing_is_supported(harness).await else { return not_applicable() };
    test.run_to_completion("completed", "r").await;
    test.run_to_dead_letter("failed").await;
    test.run_to_pending_dead_letter("pending, held").await;
    test.apply(&test.run_to_pending_dead_letter("pending, free").await, immediate_release()).await;
    test.apply(&test.start("released").await, immediate_release()).await;
    test.start("interrupted").await;
    // A store may hold claims only in memory. These two keys then have a stored record that is older than their
    // claim.
    for id in ["again", "interrupted again"] {
        test.apply(&test.start(id).await, immediate_release()).await;
    }
    test.start("interrupted again").await;
    test.expire_leases().await;
    // Use long leases, so that these claims stay live during the listing if the store uses real time.
    for id in ["again", "running"] {
        let mut request = test.started_request(id);
        request.rules.lease = test.rules.retention;
        expect_acquired(test.send_claim(request).await);
    }
    let states: [(State, &[&str]); 6] = [
        (State::InProgress, &["again", "running"]),
        (State::Interrupted, &["interrupted", "interrupted again"]),
        (State::Released, &["released"]),
        (State::Owed, &["pending, free", "pending, held"]),
        (State::Failed, &["failed"]),
        (State::Completed, &["completed"]),
    ];
    let mut all = BTreeMap::new();
    for (state, ids) in states {
        let mut expected = BTreeMap::new();
        for id in ids {
            expected.insert(key("scope", id), test.record(id).await.unwrap());
        }
        assert_eq!(list(&test, query(None, None, Some(state))).await, expected, "{state:?}");
        all.extend(expected);
    }
    assert_eq!(list(&test, query(None, None, None)).await, all);
}

/// Pagination returns every record for any page size, even if listed records are deleted between pages.
pub async fn pagination_returns_every_record<H: Harness>(harness: &H) {
    let Some(test) = open_if_listing_is_supported(harness).await else { return not_applicable() };
    let requests = (0..60).map(|n| test.request(&n.to_string())).collect();
    let claims: Vec<_> =
        test.store.claim_many(requests).await.into_iter().map(|a| expect_acquired(a.unwrap())).collect();
    let settles = claims[..50].iter().map(|claim| settle_request(claim, completion("r"), None)).collect();
    for response in test.store.settle_many(settles).await {
        expect_applied(response.unwrap());
    }
    let keys: BTreeMap<_, _> = claims.iter().map(|claim| (&claim.key, ())).collect();
    for limit in [0, 7, 60, usize::MAX / 4] {
        let listed = list(&test, RecordQuery { limit, ..RecordQuery::default() }).await;
        assert!(listed.keys().eq(keys.keys().copied()), "{} of 60 with a limit of {limit}", listed.len());
    }

    // Delete a record after each page, as a cleanup tool would.
    let mut left = keys;
    let mut query = RecordQuery { limit: 7, ..RecordQuery::default() };
    loop {
        let page = test.store.list_records(query.clone()).await.unwrap();
        page.records.iter().for_each(|(key, _)| _ = left.remove(key));
        if let Some((last, _)) = page.records.last() {
            test.store.forget(last).await.unwrap();
        }
        query.after = page.next;
        if query.after.is_none() {
            break;
        }
    }
    assert!(left.is_empty(), "{left:?}");
}

/// The scope and ID filters match whole values, and treat no character as a wildcard.
pub async fn listing_filters_by_exact_scope_and_id<H: Harness>(harness: &H) {
    let Some(test) = open_if_listing_is_supported(harness).await else { return not_applicable() };
    let special = r"[ä]*?\%_";
    for (scope, id) in [("a", "1"), ("a", "x:1"), ("ab", "1"), ("b", "11"), (special, "1"), ("b", special)] {
        let claim = expect_acquired(test.send_claim(test.request_in(scope, id)).await);
        if scope != "ab" {
            test.apply(&claim, completion("r")).await;
        }
    }
    let listed_keys = async |scope, id, state| listed_keys(&test, query(scope, id, state)).await.join(" ");
    assert_eq!(listed_keys(Some("a"), None, None).await, "a/1 a/x:1");
    assert_eq!(listed_keys(Some("ab"), None, None).await, "ab/1");
    assert_eq!(listed_keys(Some(special), None, None).await, format!("{special}/1"));
    assert_eq!(listed_keys(None, Some("1"), None).await, format!("{special}/1 a/1 ab/1"));
    assert_eq!(listed_keys(None, Some("1"), Some(State::Completed)).await, format!("{special}/1 a/1"));
    assert_eq!(listed_keys(None, Some(special), None).await, format!("b/{special}"));
    assert_eq!(listed_keys(Some("a"), Some("1"), None).await, "a/1");
    assert_eq!(listed_keys(Some("ab"), Some("1"), None).await, "ab/1");
    assert_eq!(listed_keys(Some("a"), Some("1"), Some(State::Failed)).await, "");
    assert_eq!(listed_keys(Some("b"), Some("1"), None).await, "");
    assert_eq!(listed_keys(Some("*"), None, None).await, "");
}

/// A large result is listed either in full or as its length. An undecodable record does not hide other records.
pub async fn listing_continues_past_large_and_corrupt_records<H: Harness>(harness: &H) {
    let Some(test) = open_if_listing_is_supported(harness).await else { return not_applicable() };
    let long = "x".repeat(20_000);
    test.run_to_completion("long", &long).await;
    test.run_to_completion("damaged", "r").await;
    let is_corrupt = harness.damage(&test.store, &key("scope", "damaged")).await;
    let all = list(&test, query(None, None, None)).await;
    assert_eq!(all.len(), if is_corrupt { 1 } else { 2 });
    let corrupt = list(&test, query(Some("scope"), Some("damaged"), None)).await;
    assert_eq!(corrupt.is_empty(), is_corrupt);
    for listed in [all, list(&test, query(Some("scope"), Some("long"), None)).await] {
        let Phase::Completed(outcome) = &listed[&key("scope", "long")].phase else { panic!("{listed:?}") };
        let either = [StoredResult::Kept(Bytes::from(long.clone())), StoredResult::NotKept { len: 20_000 }];
        assert!(either.contains(&outcome.result), "{outcome:?}");
    }
}

/// `store_time` uses the same clock as the records, and records that have expired by that clock are not listed.
pub async fn listing_uses_the_store_clock<H: Harness>(harness: &H) {
    let Some(mut test) = open_if_listing_is_supported(harness).await else { return not_applicable() };
    test.run_to_completion("stays", "r").await;
    // Use a short retention, in case the store uses real time.
    test.rules.retention = test.rules.lease;
    let before = test.store.store_time().await.unwrap();
    let first_at = test.start("lapses").await.first_at;
    let after = test.store.store_time().await.unwrap();
    assert!(before <= first_at && first_at <= after, "{before:?} {first_at:?} {after:?}");
    test.run_to_completion("ends", "r").await;
    test.advance(2 * test.rules.lease).await;
    assert!(test.store.store_time().await.unwrap() >= after.after(2 * test.rules.lease));
    assert_eq!(listed_keys(&test, query(None, None, None)).await, ["scope/stays"]);
    assert!(listed_keys(&test, query(None, None, Some(State::Interrupted))).await.is_empty());
    assert!(listed_keys(&test, query(Some("scope"), Some("ends"), None)).await.is_empty());
}

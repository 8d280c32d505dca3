//! Lists of records, and the store's time.
//!
//! A store may answer that it can't list, and then passes without a look, unless its harness says that it
//! [lists](Harness::lists).

use std::collections::BTreeMap;

use bytes::Bytes;
use einmal::claim::{Phase, Record};
use einmal::store::{RecordQuery, State};
use einmal::{DedupKey, DedupStore, MessageId, Scope, StoreErrorKind, StoredResult};

use super::Harness;
use super::desk::*;

async fn open_if_it_lists<H: Harness>(harness: &H) -> Option<Desk<'_, H>> {
    let desk = Desk::open(harness).await;
    match desk.store.list_records(RecordQuery::default()).await {
        Err(error) if error.kind() == StoreErrorKind::Misuse && !harness.lists() => None,
        page => page.map(|_| Some(desk)).unwrap(),
    }
}

/// All pages.
async fn list<H: Harness>(desk: &Desk<'_, H>, mut query: RecordQuery) -> BTreeMap<DedupKey, Record> {
    let mut all = BTreeMap::new();
    loop {
        let page = desk.store.list_records(query.clone()).await.unwrap();
        assert!(page.records.len() <= 2 * query.limit + 20, "a page is far longer than its limit");
        all.extend(page.records);
        let Some(next) = page.next else { return all };
        assert_ne!(query.after.as_ref(), Some(&next), "the pages don't go on");
        query.after = Some(next);
    }
}

async fn names<H: Harness>(desk: &Desk<'_, H>, query: RecordQuery) -> Vec<String> {
    list(desk, query)
        .await
        .keys()
        .map(|key| format!("{}/{}", key.scope().as_str(), key.id().as_str()))
        .collect()
}

fn query(scope: Option<&str>, id: Option<&str>, state: Option<State>) -> RecordQuery {
    let (scope, id) =
        (scope.map(|scope| Scope::new(scope).unwrap()), id.map(|id| MessageId::new(id).unwrap()));
    RecordQuery { scope, id, state, after: None, limit: 2 }
}

/// Each record is listed under its state and no other, as `get` shows it.
pub async fn records_are_listed_by_state<H: Harness>(harness: &H) {
    let Some(desk) = open_if_it_lists(harness).await else { return };
    desk.done("completed", "r").await;
    desk.bury("failed").await;
    desk.owe("owed, held").await;
    desk.apply(&desk.owe("owed, free").await, release()).await;
    desk.apply(&desk.start("released").await, release()).await;
    desk.start("interrupted").await;
    // What was written of these two is older than their claims.
    for id in ["again", "interrupted again"] {
        desk.apply(&desk.start(id).await, release()).await;
    }
    desk.start("interrupted again").await;
    desk.lapse().await;
    // Where time is real, they must outlast the looks.
    for id in ["again", "running"] {
        let mut request = desk.starting(id);
        request.rules.lease = desk.rules.retention;
        acquired(desk.send(request).await);
    }
    let states: [(State, &[&str]); 6] = [
        (State::InProgress, &["again", "running"]),
        (State::Interrupted, &["interrupted", "interrupted again"]),
        (State::Released, &["released"]),
        (State::Owed, &["owed, free", "owed, held"]),
        (State::Failed, &["failed"]),
        (State::Completed, &["completed"]),
    ];
    let mut all = BTreeMap::new();
    for (state, ids) in states {
        let mut expected = BTreeMap::new();
        for id in ids {
            expected.insert(key("scope", id), desk.record(id).await.unwrap());
        }
        assert_eq!(list(&desk, query(None, None, Some(state))).await, expected, "{state:?}");
        all.extend(expected);
    }
    assert_eq!(list(&desk, query(None, None, None)).await, all);
}

/// Whatever the limit, and though others come and go between the pages, each record that stays is found.
pub async fn pages_have_every_record<H: Harness>(harness: &H) {
    let Some(desk) = open_if_it_lists(harness).await else { return };
    let requests = (0..60).map(|n| desk.request(&n.to_string())).collect();
    let claims: Vec<_> =
        desk.store.claim_many(requests).await.into_iter().map(|a| acquired(a.unwrap())).collect();
    let settles = claims[..50].iter().map(|claim| settle_request(claim, complete("r"), None)).collect();
    for answer in desk.store.settle_many(settles).await {
        applied(answer.unwrap());
    }
    let keys: BTreeMap<_, _> = claims.iter().map(|claim| (&claim.key, ())).collect();
    for limit in [0, 7, 60, usize::MAX / 4] {
        let listed = list(&desk, RecordQuery { limit, ..RecordQuery::default() }).await;
        assert!(listed.keys().eq(keys.keys().copied()), "{} of 60 with a limit of {limit}", listed.len());
    }

    // As a tool does that works its way through a list.
    let (mut left, mut query) = (keys, RecordQuery { limit: 7, ..RecordQuery::default() });
    loop {
        let page = desk.store.list_records(query.clone()).await.unwrap();
        page.records.iter().for_each(|(key, _)| _ = left.remove(key));
        if let Some((last, _)) = page.records.last() {
            desk.store.forget(last).await.unwrap();
        }
        query.after = page.next;
        if query.after.is_none() {
            break;
        }
    }
    assert!(left.is_empty(), "{left:?}");
}

/// Scope and id are compared whole, and no character in them is a pattern.
pub async fn lists_are_of_their_scope_and_id<H: Harness>(harness: &H) {
    let Some(desk) = open_if_it_lists(harness).await else { return };
    let odd = r"[ä]*?\%_";
    for (scope, id) in [("a", "1"), ("a", "x:1"), ("ab", "1"), ("b", "11"), (odd, "1"), ("b", odd)] {
        let claim = acquired(desk.send(desk.request_in(scope, id)).await);
        if scope != "ab" {
            desk.apply(&claim, complete("r")).await;
        }
    }
    let names = async |scope, id, state| names(&desk, query(scope, id, state)).await.join(" ");
    assert_eq!(names(Some("a"), None, None).await, "a/1 a/x:1");
    assert_eq!(names(Some("ab"), None, None).await, "ab/1");
    assert_eq!(names(Some(odd), None, None).await, format!("{odd}/1"));
    assert_eq!(names(None, Some("1"), None).await, format!("{odd}/1 a/1 ab/1"));
    assert_eq!(names(None, Some("1"), Some(State::Completed)).await, format!("{odd}/1 a/1"));
    assert_eq!(names(None, Some(odd), None).await, format!("b/{odd}"));
    assert_eq!(names(Some("a"), Some("1"), None).await, "a/1");
    assert_eq!(names(Some("ab"), Some("1"), None).await, "ab/1");
    assert_eq!(names(Some("a"), Some("1"), Some(State::Failed)).await, "");
    assert_eq!(names(Some("b"), Some("1"), None).await, "");
    assert_eq!(names(Some("*"), None, None).await, "");
}

/// A long result is there, or its length. A record that can't be decoded hides no other.
pub async fn long_and_damaged_records_do_not_end_a_list<H: Harness>(harness: &H) {
    let Some(desk) = open_if_it_lists(harness).await else { return };
    let long = "x".repeat(20_000);
    desk.done("long", &long).await;
    desk.done("damaged", "r").await;
    let is_damaged = harness.damage(&desk.store, &key("scope", "damaged")).await;
    let all = list(&desk, query(None, None, None)).await;
    assert_eq!(all.len(), if is_damaged { 1 } else { 2 });
    let damaged = list(&desk, query(Some("scope"), Some("damaged"), None)).await;
    assert_eq!(damaged.is_empty(), is_damaged);
    for listed in [all, list(&desk, query(Some("scope"), Some("long"), None)).await] {
        let Phase::Completed(outcome) = &listed[&key("scope", "long")].phase else { panic!("{listed:?}") };
        let either = [StoredResult::Kept(Bytes::from(long.clone())), StoredResult::NotKept { len: 20_000 }];
        assert!(either.contains(&outcome.result), "{outcome:?}");
    }
}

/// The store tells the time of its records, and by that time what has expired is in no list.
pub async fn lists_go_by_the_stores_time<H: Harness>(harness: &H) {
    let Some(mut desk) = open_if_it_lists(harness).await else { return };
    desk.done("stays", "r").await;
    // So that little real time has to pass.
    desk.rules.retention = desk.rules.lease;
    let before = desk.store.store_time().await.unwrap();
    let first_at = desk.start("lapses").await.first_at;
    let after = desk.store.store_time().await.unwrap();
    assert!(before <= first_at && first_at <= after, "{before:?} {first_at:?} {after:?}");
    desk.done("ends", "r").await;
    desk.advance(2 * desk.rules.lease).await;
    assert!(desk.store.store_time().await.unwrap() >= after.after(2 * desk.rules.lease));
    assert_eq!(names(&desk, query(None, None, None)).await, ["scope/stays"]);
    assert!(names(&desk, query(None, None, Some(State::Interrupted))).await.is_empty());
    assert!(names(&desk, query(Some("scope"), Some("ends"), None)).await.is_empty());
}

//! Cases for the separation of keys. Scopes must be isolated, and different keys must never collide.

use einmal::claim::{ClaimAnswer, ClaimRequest, ForceAnswer, ForgetAnswer};
use einmal::{DedupKey, DedupStore, MAX_LEN, MAX_PREFIX_LEN, MessageId, Scope};

use super::Harness;
use super::fixture::*;

/// The same ID in two scopes is two operations, which are claimed, completed, forgotten and forced independently.
pub async fn scopes_are_isolated<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let ours = ClaimRequest { fingerprint: Some(fingerprint_of("ours")), ..test.request_in("ours", "m") };
    let theirs =
        ClaimRequest { fingerprint: Some(fingerprint_of("theirs")), ..test.request_in("theirs", "m") };
    let claim = expect_acquired(test.send_claim(ours.clone()).await);
    expect_acquired(test.send_claim(theirs.clone()).await);
    test.apply(&claim, completion("our secret")).await;
    let theirs_again = ClaimRequest { token: test.request("m").token, ..theirs.clone() };
    expect_in_progress(test.send_claim(theirs_again).await);
    assert_eq!(test.store.get(&theirs.key).await.unwrap().unwrap().phase_name(), "in_progress");
    assert_eq!(test.store.forget(&theirs.key).await.unwrap(), ForgetAnswer::RefusedLive);
    let forced = test.store.force(&ours.key, test.rules.retention).await.unwrap();
    assert!(matches!(forced, ForceAnswer::Forced(_)));
    assert_eq!(test.store.forget(&ours.key).await.unwrap(), ForgetAnswer::Forgotten);
    assert!(test.store.get(&theirs.key).await.unwrap().is_some());
}

/// Keys remain distinct even if their scopes and IDs concatenate to the same text, or contain characters that are
/// special to a store's query language.
pub async fn distinct_keys_never_collide<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let pairs = [
        ("a", "bc"),
        ("ab", "c"),
        ("a/b", "c"),
        ("a", "b/c"),
        ("a:b", "c"),
        ("a", "b:c"),
        ("A", "bc"),
        ("a", " bc"),
        ("a", "bc "),
        ("{a}", "bc"),
        ("a", "bc*"),
        ("a", "'; drop table x; --"),
        ("a", "%"),
        ("a", "_"),
        ("é", "x"),
        ("e\u{301}", "x"),
        ("a", "\u{202e}bc"),
        ("\u{10ffff}", "\u{10ffff}"),
    ];
    for (n, (scope, id)) in pairs.into_iter().enumerate() {
        let claim = expect_acquired(test.send_claim(test.request_in(scope, id)).await);
        assert_eq!(claim.key, key(scope, id));
        test.apply(&claim, completion(&n.to_string())).await;
    }
    for (n, (scope, id)) in pairs.into_iter().enumerate() {
        let outcome = expect_completed(test.send_claim(test.request_in(scope, id)).await);
        assert_eq!(outcome.result.bytes().unwrap(), n.to_string().as_bytes(), "{scope:?} {id:?}");
    }
}

/// A key with a prefix, scope and ID of maximum length is accepted, and is compared up to its last byte.
pub async fn maximum_length_keys_are_accepted<H: Harness>(harness: &H) {
    let test = Fixture::open(harness).await;
    let prefix = "p".repeat(MAX_PREFIX_LEN);
    let scope = Scope::with_prefix(&prefix, "s".repeat(MAX_LEN)).unwrap();
    let request = |end: &str| {
        let id = MessageId::new("i".repeat(MAX_LEN - 1) + end).unwrap();
        ClaimRequest { key: DedupKey::new(scope.clone(), id), ..test.request("m") }
    };
    let claim = expect_acquired(test.send_claim(request("1")).await);
    expect_acquired(test.send_claim(request("2")).await);
    test.apply(&claim, completion("r")).await;
    expect_completed(test.send_claim(request("1")).await);
    assert!(matches!(test.send_claim(request("2")).await, ClaimAnswer::InProgress { .. }));
}

//! Tests for key expiry, foreign keys in the store's namespace, a revoked permission, and a server that has reached
//! `maxmemory`.

use std::path::Path;
use std::time::Duration;

use einmal::StoreErrorKind::{Full, Undecodable};
use einmal::claim::{
    ClaimRequest, Failing, Refusal, Rules, SettleAnswer, SettleRequest, Standing, Transition,
};
use einmal::store::queue::{AcceptAnswer, QueueStore, UNTIL_OUTCOME};
use einmal::{DedupStore, DedupStoreExt};

use crate::common::{Node, key, request};
use crate::helpers::{
    COMPLETED, accept_request, acquired, assert_refused, claim, claim_and_complete, claim_and_release,
    is_completed, record_name,
};

on_redis_and_valkey!(
    key_expires_after_its_retention_and_never_within_its_lease,
    keys_of_one_call_keep_their_own_rules,
    expired_record_cannot_be_completed_while_its_key_still_exists,
    accepted_key_does_not_expire_while_its_entry_waits,
    key_of_another_type_fails_only_its_own_request_and_is_preserved,
    revoked_permission_is_named_in_the_error,
    full_server_refuses_new_keys_and_lets_running_work_finish,
    full_server_refuses_new_work_and_recognizes_accepted_work,
);

const HOUR: Duration = Duration::from_secs(3600);

/// Returns a record's TTL on the frozen server clock. It is rounded to seconds, because Valkey's clock still drifts
/// slightly.
async fn ttl(node: &Node, id: &str) -> Option<Duration> {
    let millis: i64 = node.query(&format!("PTTL {}", record_name(id))).await;
    assert_ne!(millis, -2, "the key does not exist");
    u64::try_from(millis).ok().map(|millis| Duration::from_secs((millis + 500) / 1000))
}

fn request_with(id: &str, lease: Duration, retention: Duration) -> ClaimRequest {
    let request = request(id);
    ClaimRequest { rules: Rules { lease, retention, ..request.rules }, ..request }
}

async fn key_expires_after_its_retention_and_never_within_its_lease(program: &Path) {
    let Some(node) = Node::with_fake_clock(program, "2030-01-01 00:00:00") else { return };
    let store = node.store().await;
    let long = acquired(store.claim(request_with("long", HOUR, 5 * HOUR)).await);
    let short = acquired(store.claim(request_with("short", 3 * HOUR, HOUR)).await);
    assert_eq!((ttl(&node, "long").await, ttl(&node, "short").await), (Some(5 * HOUR), Some(3 * HOUR)));

    node.move_clock("2030-01-01 00:10:00").await;
    store.renew(&short).await.unwrap();
    store.complete(&long, None).await.unwrap();
    assert_eq!((ttl(&node, "long").await, ttl(&node, "short").await), (Some(5 * HOUR), Some(3 * HOUR)));

    // Neither a duplicate nor a retried completion extends or removes the expiry.
    node.move_clock("2030-01-01 01:10:00").await;
    assert!(is_completed(&node.store().await, "long").await);
    assert_eq!(store.complete(&long, None).await.unwrap(), COMPLETED);
    store.complete(&short, None).await.unwrap();
    assert_eq!((ttl(&node, "long").await, ttl(&node, "short").await), (Some(4 * HOUR), Some(HOUR)));
}

async fn keys_of_one_call_keep_their_own_rules(program: &Path) {
    let Some(node) = Node::with_fake_clock(program, "2030-01-01 00:00:00") else { return };
    let store = node.store().await;
    let both = async || (ttl(&node, "long").await, ttl(&node, "short").await);
    let claims = store
        .claim_many(vec![request_with("long", HOUR, 5 * HOUR), request_with("short", 3 * HOUR, HOUR)])
        .await;
    assert_eq!(both().await, (Some(5 * HOUR), Some(3 * HOUR)));

    let complete = |claim| SettleRequest { claim, verb: Transition::Complete { result: None }, group: None };
    store.settle_many(claims.into_iter().map(acquired).map(complete).collect()).await;
    assert_eq!(both().await, (Some(5 * HOUR), Some(HOUR)));
    let short = store.get(&key("short")).await.unwrap().unwrap();
    assert!(short.expires_at.since(short.first_at) < 2 * HOUR);
}

/// A Redis key outlives its record by up to a millisecond.
async fn expired_record_cannot_be_completed_while_its_key_still_exists(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    let claim = claim(&store, "a").await;
    // Zero the lease expiry and the retention expiry in the short record format.
    node.run::<()>(redis::cmd("SETRANGE").arg(record_name("a")).arg(3).arg(&[0_u8; 16][..])).await;
    assert_eq!(store.complete(&claim, None).await.unwrap(), SettleAnswer::Refused(Refusal::Superseded));
}

async fn accepted_key_does_not_expire_while_its_entry_waits(program: &Path) {
    let Some(node) = Node::with_fake_clock(program, "2030-01-01 00:00:00") else { return };
    let store = node.store().await;
    claim_and_release(&store, "old").await;
    store.accept(vec![accept_request("new"), accept_request("old")]).await.unwrap();
    assert_eq!((ttl(&node, "new").await, ttl(&node, "old").await), (None, None));

    // Claim and complete the key as a job worker does.
    let attempt = async || acquired(store.claim(request_with("new", HOUR, UNTIL_OUTCOME)).await);
    node.move_clock("2030-01-01 00:01:00").await;
    store.fail(&attempt().await, Failing::Retry { delay: Duration::ZERO }).await.unwrap();
    assert_eq!(ttl(&node, "new").await, None);
    node.move_clock("2030-01-01 00:02:00").await;
    let mut last = attempt().await;
    assert_eq!(ttl(&node, "new").await, None);
    last.rules.retention = 5 * HOUR;
    store.complete(&last, None).await.unwrap();
    assert_eq!(ttl(&node, "new").await, Some(5 * HOUR));
}

async fn key_of_another_type_fails_only_its_own_request_and_is_preserved(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    node.query::<()>(&format!("HSET {} a b", record_name("hash"))).await;
    for (retention, other) in [(HOUR, "a"), (UNTIL_OUTCOME, "b")] {
        let mut responses =
            store.claim_many(["hash", other].map(|id| request_with(id, HOUR, retention)).into()).await;
        assert_refused(responses.remove(0), Undecodable, "s/hash");
        acquired(responses.remove(0));
    }
    assert_refused(store.accept(vec![accept_request("hash")]).await, Undecodable, "s/hash");
    assert_eq!(node.query::<String>(&format!("HGET {} a", record_name("hash"))).await, "b");
}

/// Other script errors must not be reported as an undecodable record.
async fn revoked_permission_is_named_in_the_error(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    node.query::<()>("ACL SETUSER default -set").await;
    let error = store.claim(request("a")).await.unwrap_err();
    assert!(error.kind() != Undecodable && error.to_string().contains("'set'"), "{error:?}");
}

async fn full_server_refuses_new_keys_and_lets_running_work_finish(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    claim_and_complete(&store, "done").await;
    claim_and_release(&store, "waits").await;
    let running = claim(&store, "runs").await;
    node.query::<()>("CONFIG SET maxmemory 1").await;

    let mut responses = store.claim_many(vec![request("new"), request("waits")]).await;
    assert_refused(responses.remove(0), Full, "`maxmemory`");
    assert_eq!(store.complete(&acquired(responses.remove(0)), None).await.unwrap(), COMPLETED);
    assert_eq!(store.renew(&running).await.unwrap(), SettleAnswer::Applied(Standing::Held));
    assert_eq!(store.complete(&running, Some(vec![7; 10_000].into())).await.unwrap(), COMPLETED);
    // Duplicates are also recognized by a process that starts now.
    assert!(is_completed(&node.store().await, "done").await);

    node.query::<()>("CONFIG SET maxmemory 0").await;
    claim_and_complete(&store, "new").await;
}

async fn full_server_refuses_new_work_and_recognizes_accepted_work(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    store.accept(vec![accept_request("known")]).await.unwrap();
    node.query::<()>("CONFIG SET maxmemory 1").await;
    assert_refused(
        store.accept(vec![accept_request("known"), accept_request("new")]).await,
        Full,
        "`maxmemory`",
    );
    assert!(!node.query::<bool>(&format!("EXISTS {}", record_name("new"))).await);
    let again = store.accept(vec![accept_request("known")]).await.unwrap();
    assert!(matches!(again[..], [AcceptAnswer::Known(_)]), "{again:?}");
}

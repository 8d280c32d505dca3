//! Tests for the scripts' fast path, which handles a key's first claim and its completion, and stores the short
//! record format.

use std::path::Path;

use bytes::Bytes;
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Fence, Refusal, SettleAnswer, SettleRequest, Token, Transition,
};
use einmal::{DedupStore, DedupStoreExt, Fingerprint};

use crate::common::{Node, key, request};
use crate::helpers::{COMPLETED, acquired, claim, is_completed, record_name};

on_redis_and_valkey!(
    first_completion_stores_the_short_format_on_either_path,
    only_the_claim_owner_can_complete,
    later_write_in_the_same_script_run_sees_the_completion,
    refused_write_skips_the_rest_of_its_group,
    key_in_progress_skips_new_keys_later_in_its_group,
);

fn completion(claim: &Claim, result: &'static str) -> SettleRequest {
    let transition = Transition::Complete { result: Some(Bytes::from_static(result.as_bytes())) };
    SettleRequest { claim: claim.clone(), verb: transition, group: None }
}

async fn first_completion_stores_the_short_format_on_either_path(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    // The encoded result has 33 bytes, like a fingerprint, and must not be mistaken for one. The record has 43 more
    // bytes, and another 33 if it has a fingerprint.
    let result = "0123456789012345678901234567890";
    for (id, fingerprint, len) in [("plain", None, 76), ("printed", Some(Fingerprint::raw(Some(b"a"))), 109)]
    {
        for uses_slow_path in [false, true] {
            let id = format!("{id} {uses_slow_path}");
            let claim = acquired(store.claim(ClaimRequest { fingerprint, ..request(&id) }).await);
            store.renew(&claim).await.unwrap();
            let completion = completion(&claim, result);
            let response = match store.queue().filter(|_| uses_slow_path) {
                Some(queue) => queue.settle_with(vec![(completion.clone(), Default::default())]).await,
                None => store.settle_many(vec![completion.clone()]).await,
            };
            assert_eq!(response[0].as_ref().unwrap(), &COMPLETED);
            assert_eq!(store.settle_many(vec![completion]).await[0].as_ref().unwrap(), &COMPLETED);

            assert_eq!(node.run::<usize>(redis::cmd("STRLEN").arg(record_name(&id))).await, len);
            assert_eq!(store.get(&key(&id)).await.unwrap().unwrap().fingerprint, fingerprint);
            let Ok(ClaimAnswer::Completed(outcome)) = store.claim(request(&id)).await else { panic!() };
            assert_eq!(outcome.result, einmal::StoredResult::within(Some(result.into()), 100));
        }
    }
}

async fn only_the_claim_owner_can_complete(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    let owner = claim(&store, "a").await;
    let other = Fence::new(owner.fence.get() - 1);
    for stranger in [
        Claim { token: Token::random(), ..owner.clone() },
        Claim { fence: other, generation: other, ..owner.clone() },
        Claim { generation: other, ..owner.clone() },
    ] {
        assert!(matches!(store.complete(&stranger, None).await, Ok(SettleAnswer::Refused(_))));
    }
    assert_eq!(store.complete(&owner, None).await.unwrap(), COMPLETED);
}

async fn later_write_in_the_same_script_run_sees_the_completion(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    let claim = claim(&store, "a").await;
    let responses = store.settle_many(vec![completion(&claim, "one"), completion(&claim, "two")]).await;
    assert!(
        matches!(responses[..], [Ok(SettleAnswer::Applied(_)), Ok(SettleAnswer::Refused(_))]),
        "{responses:?}"
    );
}

async fn refused_write_skips_the_rest_of_its_group(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    let (lost, held) =
        (Claim { token: Token::random(), ..claim(&store, "a").await }, claim(&store, "b").await);
    let in_order = [&lost, &held].map(|claim| SettleRequest { group: Some(0), ..completion(claim, "") });
    let responses = store.settle_many(in_order.into()).await;
    assert_eq!(responses[1].as_ref().unwrap(), &SettleAnswer::Refused(Refusal::Behind));
    assert!(!is_completed(&store, "b").await);
}

async fn key_in_progress_skips_new_keys_later_in_its_group(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    claim(&store, "held").await;
    let in_order = ["held", "new"].map(|id| ClaimRequest { group: Some(0), ..request(id) });
    assert!(matches!(store.claim_many(in_order.into()).await[1], Ok(ClaimAnswer::Behind)));
    assert_eq!(store.get(&key("new")).await.unwrap(), None);
}

//! A key's first claim, and its completion by that claim, go a short way through the scripts and leave a short record.

use std::path::Path;

use bytes::Bytes;
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Fence, Refusal, SettleAnswer, SettleRequest, Token, Verb,
};
use einmal::{DedupStore, DedupStoreExt, Fingerprint};

use crate::common::{Node, key, request};
use crate::tools::{COMPLETED, acquired, claim, is_done, name};

on_both!(
    the_record_is_short_whichever_way_it_was_completed,
    only_the_owner_completes,
    what_follows_in_the_same_run_sees_the_completion,
    nothing_is_completed_behind_a_refusal_of_its_group,
    no_new_key_is_claimed_behind_one_of_its_group_that_is_held,
);

fn completion(claim: &Claim, result: &'static str) -> SettleRequest {
    let verb = Verb::Complete { result: Some(Bytes::from_static(result.as_bytes())) };
    SettleRequest { claim: claim.clone(), verb, group: None }
}

async fn the_record_is_short_whichever_way_it_was_completed(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    // A result as long as a fingerprint must not be taken for one.
    let result = "0123456789012345678901234567890";
    for (id, fingerprint, len) in [("plain", None, 76), ("printed", Some(Fingerprint::raw(Some(b"a"))), 109)]
    {
        for is_in_full in [false, true] {
            let id = format!("{id} {is_in_full}");
            let claim = acquired(store.claim(ClaimRequest { fingerprint, ..request(&id) }).await);
            store.renew(&claim).await.unwrap();
            let completion = completion(&claim, result);
            let answer = match store.queue().filter(|_| is_in_full) {
                Some(queue) => queue.settle_with(vec![(completion.clone(), Default::default())]).await,
                None => store.settle_many(vec![completion.clone()]).await,
            };
            assert_eq!(answer[0].as_ref().unwrap(), &COMPLETED);
            assert_eq!(store.settle_many(vec![completion]).await[0].as_ref().unwrap(), &COMPLETED);

            assert_eq!(node.run::<usize>(redis::cmd("STRLEN").arg(name(&id))).await, len);
            assert_eq!(store.get(&key(&id)).await.unwrap().unwrap().fingerprint, fingerprint);
            let Ok(ClaimAnswer::Completed(outcome)) = store.claim(request(&id)).await else { panic!() };
            assert_eq!(outcome.result, einmal::StoredResult::within(Some(result.into()), 100));
        }
    }
}

async fn only_the_owner_completes(program: &Path) {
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

async fn what_follows_in_the_same_run_sees_the_completion(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    let claim = claim(&store, "a").await;
    let answers = store.settle_many(vec![completion(&claim, "one"), completion(&claim, "two")]).await;
    assert!(
        matches!(answers[..], [Ok(SettleAnswer::Applied(_)), Ok(SettleAnswer::Refused(_))]),
        "{answers:?}"
    );
}

async fn nothing_is_completed_behind_a_refusal_of_its_group(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    let (lost, held) =
        (Claim { token: Token::random(), ..claim(&store, "a").await }, claim(&store, "b").await);
    let in_order = [&lost, &held].map(|claim| SettleRequest { group: Some(0), ..completion(claim, "") });
    let answers = store.settle_many(in_order.into()).await;
    assert_eq!(answers[1].as_ref().unwrap(), &SettleAnswer::Refused(Refusal::Behind));
    assert!(!is_done(&store, "b").await);
}

async fn no_new_key_is_claimed_behind_one_of_its_group_that_is_held(program: &Path) {
    let node = Node::start(program, &[]);
    let store = node.store().await;
    claim(&store, "held").await;
    let in_order = ["held", "new"].map(|id| ClaimRequest { group: Some(0), ..request(id) });
    assert!(matches!(store.claim_many(in_order.into()).await[1], Ok(ClaimAnswer::Behind)));
    assert_eq!(store.get(&key("new")).await.unwrap(), None);
}

//! Tests that a call takes effect only once when the client retries it, for example after a lost reply.

use std::path::Path;
use std::time::Duration;

use einmal::claim::{
    Counters, Failing, ForceAnswer, ForgetAnswer, SettleAnswer, SettleRequest, Standing, Transition,
};
use einmal::store::queue::{History, ListKind, QueueChanges, QueueStore};
use einmal::{DedupStore, DedupStoreExt};

use crate::common::{Node, key, request};
use crate::helpers::{COMPLETED, accept_request, acquired, claim, claim_and_complete, is_completed};
use crate::proxy::{CommandAction, Proxy};

on_redis_and_valkey!(
    claim_retried_after_a_lost_reply_is_acquired,
    failure_retried_after_a_lost_reply_counts_once,
    outcome_retried_after_a_lost_reply_sends_its_message_once,
    queue_operations_retried_after_a_lost_reply_apply_once,
    forget_and_force_retried_after_a_lost_reply_return_the_first_response,
    retried_forget_keeps_a_newer_outcome,
    scripts_flushed_in_the_middle_of_a_batch_apply_each_item_once,
);

const RETRY: Failing = Failing::Retry { delay: Duration::ZERO };

async fn scripts_run(node: &Node) -> u32 {
    let stats: String = node.query("INFO commandstats").await;
    stats.split_once("cmdstat_evalsha:calls=").unwrap().1.split_once(',').unwrap().0.parse().unwrap()
}

async fn claim_retried_after_a_lost_reply_is_acquired(program: &Path) {
    let node = Node::start(program, &[]);
    let (proxy, store) = Proxy::start(&node).await;
    let before = scripts_run(&node).await;
    let claim = acquired(proxy.with_lost_reply(store.claim(request("a"))).await);
    assert_eq!(scripts_run(&node).await, before + 2);
    assert_eq!(
        (claim.fence, claim.counters, claim.interrupted),
        (claim.generation, Counters::default(), false)
    );
    assert_eq!(store.complete(&claim, None).await.unwrap(), COMPLETED);
}

async fn failure_retried_after_a_lost_reply_counts_once(program: &Path) {
    let node = Node::start(program, &[]);
    let (proxy, store) = Proxy::start(&node).await;
    let (claim, before) = (claim(&store, "a").await, scripts_run(&node).await);
    let response = proxy.with_lost_reply(store.fail(&claim, RETRY)).await.unwrap();
    assert_eq!(scripts_run(&node).await, before + 2);
    assert!(matches!(response, SettleAnswer::Applied(Standing::Released { .. })), "{response:?}");
    assert_eq!(store.get(&key("a")).await.unwrap().unwrap().counters.failures, 1);
}

async fn outcome_retried_after_a_lost_reply_sends_its_message_once(program: &Path) {
    let node = Node::start(program, &[]);
    let (proxy, store) = Proxy::start(&node).await;
    let outcome = SettleRequest {
        claim: claim(&store, "a").await,
        verb: Transition::Complete { result: None },
        group: None,
    };
    let sent = store.settle_with(vec![(outcome, QueueChanges::from(vec![accept_request("a").entry]))]);
    assert_eq!(proxy.with_lost_reply(sent).await.remove(0).unwrap(), COMPLETED);
    assert_eq!(node.query::<u32>("HLEN {einmal}:q:1:q:rows").await, 1);
}

async fn queue_operations_retried_after_a_lost_reply_apply_once(program: &Path) {
    let node = Node::start(program, &[]);
    let (proxy, store) = Proxy::start(&node).await;
    let queue = accept_request("a").entry.queue;
    let numbers = async |kind| {
        let page = store.list(&queue, kind, None, 10).await.unwrap();
        page.entries.iter().map(|entry| entry.number).collect::<Vec<_>>()
    };
    proxy.with_lost_reply(store.push(vec![accept_request("a").entry])).await.unwrap();
    assert_eq!(numbers(ListKind::Waiting).await.len(), 1);
    for id in ["b", "c"] {
        let dead_letter = store.bury(accept_request(id).entry, "attempts".to_owned(), History::default());
        proxy.with_lost_reply(dead_letter).await.unwrap();
    }
    let [b, c] = numbers(ListKind::Dead).await[..] else { panic!("expected two dead letters") };
    assert_eq!(proxy.with_lost_reply(store.resend(&queue, vec![b])).await.unwrap(), 1);
    assert_eq!(proxy.with_lost_reply(store.discard(&queue, vec![c])).await.unwrap(), 1);
    assert_eq!((numbers(ListKind::Waiting).await.len(), numbers(ListKind::Dead).await.len()), (2, 0));

    let receipts: Vec<String> = node.query("KEYS *receipt*").await;
    assert_eq!(receipts.len(), 5);
    for receipt in receipts {
        assert!(node.query::<i64>(&format!("PTTL {receipt}")).await > 0, "{receipt} never expires");
    }
}

async fn forget_and_force_retried_after_a_lost_reply_return_the_first_response(program: &Path) {
    let node = Node::start(program, &[]);
    let (proxy, store) = Proxy::start(&node).await;
    claim_and_complete(&store, "a").await;
    let forgotten = proxy.with_lost_reply(store.forget(&key("a"))).await.unwrap();
    assert_eq!(forgotten, ForgetAnswer::Forgotten);

    claim_and_complete(&store, "b").await;
    let forced = proxy.with_lost_reply(store.force(&key("b"), Duration::from_secs(3600))).await.unwrap();
    assert_eq!(forced, ForceAnswer::Forced(claim(&store, "b").await.generation));
}

async fn retried_forget_keeps_a_newer_outcome(program: &Path) {
    let node = Node::start(program, &[]);
    let ((proxy, store), other, a) = (Proxy::start(&node).await, node.store().await, key("a"));
    claim_and_complete(&store, "a").await;
    let first = proxy.stop_at("EVALSHA", 0);
    let runs_between = async {
        let (first, again) = (first.await.unwrap(), proxy.stop_at("SCRIPT", 0));
        first.send(CommandAction::LoseReply).unwrap();
        let again = again.await.unwrap();
        claim_and_complete(&other, "a").await;
        again.send(CommandAction::Forward).unwrap();
    };
    assert_eq!(tokio::join!(store.forget(&a), runs_between).0.unwrap(), ForgetAnswer::Forgotten);
    assert!(is_completed(&other, "a").await);
}

async fn scripts_flushed_in_the_middle_of_a_batch_apply_each_item_once(program: &Path) {
    // This is more than one script run can take.
    const ITEMS: usize = 1100;
    let node = Node::start(program, &[]);
    let (proxy, store) = Proxy::start(&node).await;
    let flush_in_the_middle = || {
        let stopped = proxy.stop_at("EVALSHA", 1);
        async {
            let stopped = stopped.await.unwrap();
            node.query::<()>("SCRIPT FLUSH").await;
            stopped.send(CommandAction::Forward).unwrap();
        }
    };
    let requests = || (0..ITEMS).map(|id| request(&id.to_string())).collect();
    let fail =
        |response| SettleRequest { claim: acquired(response), verb: Transition::Fail(RETRY), group: None };

    let ((), claims) = tokio::join!(flush_in_the_middle(), store.claim_many(requests()));
    let ((), failed) =
        tokio::join!(flush_in_the_middle(), store.settle_many(claims.into_iter().map(fail).collect()));
    assert_eq!(node.info("errorstat_NOSCRIPT").await, "count=2");
    assert!(failed.iter().all(|response| matches!(response, Ok(SettleAnswer::Applied(_)))));
    let counters: Vec<_> =
        store.claim_many(requests()).await.into_iter().map(|response| acquired(response).counters).collect();
    assert_eq!(counters, vec![Counters { failures: 1, ..Counters::default() }; ITEMS]);
}

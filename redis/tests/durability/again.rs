//! Calls that are sent twice.

use std::path::Path;
use std::time::Duration;

use einmal::claim::{
    Counters, Failing, ForceAnswer, ForgetAnswer, SettleAnswer, SettleRequest, Standing, Verb,
};
use einmal::store::queue::{Attached, History, QueueStore, Which};
use einmal::{DedupStore, DedupStoreExt};

use crate::common::{Node, key, request};
use crate::proxy::{Fate, Proxy};
use crate::tools::{COMPLETED, acquired, claim, finish, is_done, to_accept};

on_both!(
    a_claim_whose_answer_was_lost_finds_itself,
    a_failure_whose_answer_was_lost_counts_once,
    an_outcome_whose_answer_was_lost_sends_its_message_once,
    verbs_of_the_queue_whose_answers_were_lost_work_once,
    forget_and_force_whose_answers_were_lost_answer_as_the_first_time,
    a_forget_that_comes_again_leaves_a_newer_outcome,
    scripts_flushed_in_the_middle_of_a_batch_apply_each_item_once,
);

const RETRY: Failing = Failing::Retry { delay: Duration::ZERO };

async fn scripts_run(node: &Node) -> u32 {
    let stats: String = node.ask("INFO commandstats").await;
    stats.split_once("cmdstat_evalsha:calls=").unwrap().1.split_once(',').unwrap().0.parse().unwrap()
}

async fn a_claim_whose_answer_was_lost_finds_itself(program: &Path) {
    let node = Node::start(program, &[]);
    let (proxy, store) = Proxy::before(&node).await;
    let before = scripts_run(&node).await;
    let claim = acquired(proxy.losing_an_answer(store.claim(request("a"))).await);
    assert_eq!(scripts_run(&node).await, before + 2);
    assert_eq!(
        (claim.fence, claim.counters, claim.interrupted),
        (claim.generation, Counters::default(), false)
    );
    assert_eq!(store.complete(&claim, None).await.unwrap(), COMPLETED);
}

async fn a_failure_whose_answer_was_lost_counts_once(program: &Path) {
    let node = Node::start(program, &[]);
    let (proxy, store) = Proxy::before(&node).await;
    let (claim, before) = (claim(&store, "a").await, scripts_run(&node).await);
    let answer = proxy.losing_an_answer(store.fail(&claim, RETRY)).await.unwrap();
    assert_eq!(scripts_run(&node).await, before + 2);
    assert!(matches!(answer, SettleAnswer::Applied(Standing::Released { .. })), "{answer:?}");
    assert_eq!(store.get(&key("a")).await.unwrap().unwrap().counters.failures, 1);
}

async fn an_outcome_whose_answer_was_lost_sends_its_message_once(program: &Path) {
    let node = Node::start(program, &[]);
    let (proxy, store) = Proxy::before(&node).await;
    let outcome =
        SettleRequest { claim: claim(&store, "a").await, verb: Verb::Complete { result: None }, group: None };
    let sent = store.settle_with(vec![(outcome, Attached::from(vec![to_accept("a").entry]))]);
    assert_eq!(proxy.losing_an_answer(sent).await.remove(0).unwrap(), COMPLETED);
    assert_eq!(node.ask::<u32>("HLEN {einmal}:q:1:q:rows").await, 1);
}

async fn verbs_of_the_queue_whose_answers_were_lost_work_once(program: &Path) {
    let node = Node::start(program, &[]);
    let (proxy, store) = Proxy::before(&node).await;
    let queue = to_accept("a").entry.queue;
    let numbers = async |which| {
        let page = store.list(&queue, which, None, 10).await.unwrap();
        page.entries.iter().map(|entry| entry.number).collect::<Vec<_>>()
    };
    proxy.losing_an_answer(store.push(vec![to_accept("a").entry])).await.unwrap();
    assert_eq!(numbers(Which::Waiting).await.len(), 1);
    for id in ["b", "c"] {
        let bury = store.bury(to_accept(id).entry, "attempts".to_owned(), History::default());
        proxy.losing_an_answer(bury).await.unwrap();
    }
    let [b, c] = numbers(Which::Dead).await[..] else { panic!("not two dead letters") };
    assert_eq!(proxy.losing_an_answer(store.resend(&queue, vec![b])).await.unwrap(), 1);
    assert_eq!(proxy.losing_an_answer(store.discard(&queue, vec![c])).await.unwrap(), 1);
    assert_eq!((numbers(Which::Waiting).await.len(), numbers(Which::Dead).await.len()), (2, 0));

    let receipts: Vec<String> = node.ask("KEYS *receipt*").await;
    assert_eq!(receipts.len(), 5);
    for receipt in receipts {
        assert!(node.ask::<i64>(&format!("PTTL {receipt}")).await > 0, "{receipt} stays for ever");
    }
}

async fn forget_and_force_whose_answers_were_lost_answer_as_the_first_time(program: &Path) {
    let node = Node::start(program, &[]);
    let (proxy, store) = Proxy::before(&node).await;
    finish(&store, "a").await;
    let forgotten = proxy.losing_an_answer(store.forget(&key("a"))).await.unwrap();
    assert_eq!(forgotten, ForgetAnswer::Forgotten);

    finish(&store, "b").await;
    let forced = proxy.losing_an_answer(store.force(&key("b"), Duration::from_secs(3600))).await.unwrap();
    assert_eq!(forced, ForceAnswer::Forced(claim(&store, "b").await.generation));
}

async fn a_forget_that_comes_again_leaves_a_newer_outcome(program: &Path) {
    let node = Node::start(program, &[]);
    let ((proxy, store), other, a) = (Proxy::before(&node).await, node.store().await, key("a"));
    finish(&store, "a").await;
    let first = proxy.stop_at("EVALSHA", 0);
    let runs_between = async {
        let (first, again) = (first.await.unwrap(), proxy.stop_at("SCRIPT", 0));
        first.send(Fate::Unanswered).unwrap();
        let again = again.await.unwrap();
        finish(&other, "a").await;
        again.send(Fate::Sent).unwrap();
    };
    assert_eq!(tokio::join!(store.forget(&a), runs_between).0.unwrap(), ForgetAnswer::Forgotten);
    assert!(is_done(&other, "a").await);
}

async fn scripts_flushed_in_the_middle_of_a_batch_apply_each_item_once(program: &Path) {
    // More than one run of a script takes.
    const ITEMS: usize = 1100;
    let node = Node::start(program, &[]);
    let (proxy, store) = Proxy::before(&node).await;
    let flush_in_the_middle = || {
        let stopped = proxy.stop_at("EVALSHA", 1);
        async {
            let stopped = stopped.await.unwrap();
            node.ask::<()>("SCRIPT FLUSH").await;
            stopped.send(Fate::Sent).unwrap();
        }
    };
    let requests = || (0..ITEMS).map(|id| request(&id.to_string())).collect();
    let fail = |answer| SettleRequest { claim: acquired(answer), verb: Verb::Fail(RETRY), group: None };

    let ((), claims) = tokio::join!(flush_in_the_middle(), store.claim_many(requests()));
    let ((), failed) =
        tokio::join!(flush_in_the_middle(), store.settle_many(claims.into_iter().map(fail).collect()));
    assert_eq!(node.info("errorstat_NOSCRIPT").await, "count=2");
    assert!(failed.iter().all(|answer| matches!(answer, Ok(SettleAnswer::Applied(_)))));
    let counters: Vec<_> =
        store.claim_many(requests()).await.into_iter().map(|answer| acquired(answer).counters).collect();
    assert_eq!(counters, vec![Counters { failures: 1, ..Counters::default() }; ITEMS]);
}

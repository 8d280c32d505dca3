//! Tests for the storage of a handler's steps, beyond the conformance suite.

use std::collections::BTreeSet;
use std::time::Duration;

use einmal::DedupStoreExt;
use einmal::claim::{Claim, ClaimAnswer};
use einmal::store::steps::{StepPage, StepStore, StepWrite};
use einmal_redis::{Placement, RedisConfig, RedisStore};
use einmal_services::free_port;
use einmal_services::redis::Flavour;
use einmal_services::wait::until_async;

use crate::common::{Node, key, request};

const TIMEOUT: Duration = Duration::from_secs(60);

fn step(name: &str, revision: u32) -> StepWrite {
    StepWrite { name: name.to_owned(), revision, value: format!("{revision:100}").into() }
}

async fn claim(store: &RedisStore, id: &str) -> Claim {
    match store.claim(request(id)).await.unwrap() {
        ClaimAnswer::Acquired(claim) => claim,
        other => panic!("{other:?}"),
    }
}

/// Even a Cluster with one node refuses a script whose keys are in different slots.
#[tokio::test]
async fn both_placements_work_in_a_cluster_with_the_documented_permissions() {
    let Some(program) = Flavour::Redis.program_or_skip() else { return };
    let node =
        Node::start(&program, &["cluster-enabled yes", &format!("cluster-port {}", free_port().unwrap())]);
    node.query::<()>("CLUSTER ADDSLOTSRANGE 0 16383").await;
    until_async("the cluster", TIMEOUT, async || {
        node.query::<String>("CLUSTER INFO").await.contains("state:ok")
    })
    .await;

    let strings =
        "+eval +evalsha +script|load +waitaof +time +get +mget +set +append +del +asking +cluster|slots";
    for (placement, prefix, rules) in
        [(Placement::OneNode, "one", "~{one}:* +@hash +@set +@sortedset"), (Placement::ById, "all", "~all:*")]
    {
        node.query::<()>(&format!("ACL SETUSER app reset on >secret {strings} {rules}")).await;
        let config = RedisConfig::builder(format!("redis://app:secret@127.0.0.1:{}", node.server.port));
        let config = config.timeout(TIMEOUT).prefix(prefix).placement(placement);
        let store = RedisStore::connect(config.build().unwrap()).await.unwrap();
        assert_eq!(store.keys_with_steps(None, 2).await.unwrap(), StepPage::default(), "no steps, no scan");

        let (ids, mut fences) = (["plain", "{a}1", "{}", "}{", "{b", "}:"], Vec::new());
        for id in ids {
            let held = claim(&store, id).await;
            store.write_step(&held, step("charge", 1)).await.unwrap().unwrap();
            assert_eq!(store.read_steps(&held.key).await.unwrap().len(), 1);
            fences.push((held.key, held.fence));
        }
        if placement == Placement::ById {
            assert!(store.keys_with_steps(None, 2).await.unwrap_err().to_string().contains("scan"));
            node.query::<()>("ACL SETUSER app +scan").await;
        }
        let (mut listed, mut after) = (BTreeSet::new(), None);
        loop {
            let page = store.keys_with_steps(after, 2).await.unwrap();
            listed.extend(page.keys);
            let Some(next) = page.next else { break };
            after = Some(next);
        }
        assert_eq!(listed, BTreeSet::from(ids.map(key)));
        store.remove_steps(fences).await.unwrap();
    }
    assert_eq!(node.query::<Vec<String>>("KEYS *steps*").await, ["all:steps"]);
}

#[tokio::test]
async fn full_server_accepts_steps_and_their_log_stays_small() {
    let Some(program) = Flavour::Redis.program_or_skip() else { return };
    let node = Node::start(&program, &[]);
    let store = node.store().await;
    let held = claim(&store, "m").await;
    node.query::<()>("CONFIG SET maxmemory 1").await;
    store.write_step(&held, step("charge", 1)).await.unwrap().unwrap();
    for revision in (250..=260).chain(240..250) {
        store.write_step(&held, step("email", revision)).await.unwrap().unwrap();
    }
    let values: Vec<_> =
        store.read_steps(&held.key).await.unwrap().into_iter().map(|step| step.value).collect();
    assert_eq!(values, [step("charge", 1).value, step("email", 260).value]);
    assert!((1..1024).contains(&node.query::<u32>("STRLEN {einmal}:steps:{einmal}:1:s:m").await));
}

#[tokio::test]
async fn step_is_neither_confirmed_nor_read_before_it_is_on_disk() {
    let Some(program) = Flavour::Redis.program_or_skip() else { return };
    let node = Node::start(&program, &[]);
    let (writer, reader) = (node.store().await, node.store().await);
    let held = claim(&writer, "m").await;
    node.query::<()>("CONFIG SET appendonly no").await;
    assert!(writer.write_step(&held, step("charge", 1)).await.is_err());
    assert!(reader.read_steps(&held.key).await.is_err());
}

//! Tests for key placement in a Cluster, and for slot migrations and failovers.

use std::collections::BTreeSet;
use std::time::Duration;

use einmal::claim::{Claim, ForgetAnswer, Token};
use einmal::store::RecordQuery;
use einmal::store::queue::{
    AcceptRequest, AmendRequest, Amendment, Entry, EntryId, QueueChanges, QueueName, Take, Verdict,
};
use einmal::{DedupStore, DedupStoreExt};
use einmal_redis::{Placement, RedisStore};
use einmal_services::wait::until_async;

use crate::common::{key, request};
use crate::helpers::{
    WAIT_TIMEOUT, assert_all_completed, assert_connect_fails, assert_duplicates, claim, claim_and_complete,
    completions, config, ids, on_redis_and_valkey, open, record_count, until_reply_contains,
};
use crate::test_cluster::Cluster;

fn entry() -> Entry {
    let (queue, id) = (QueueName::new("q").unwrap(), EntryId::from_bytes(*Token::random().as_bytes()));
    Entry { queue, id, order: 1, delay: Duration::ZERO, body: "sent".into() }
}

async fn waiting(store: &RedisStore) -> u64 {
    store.queue().unwrap().look().await.unwrap().iter().map(|counts| counts.waiting).sum()
}

/// Completes `claims` as one ordered group, which is sent slot by slot. `change` runs while the group is blocked at
/// the node with the index `gate`.
async fn complete_during_change(
    (cluster, gate): (&Cluster, usize),
    store: &RedisStore,
    claims: &[Claim],
    change: impl Future<Output = ()>,
) {
    cluster[gate].query::<()>("CLIENT PAUSE 600000 WRITE").await;
    let meanwhile = async {
        until_reply_contains(&cluster[gate], "INFO clients", "blocked_clients:1").await;
        change.await;
        cluster[gate].query::<()>("CLIENT UNPAUSE").await;
    };
    assert_all_completed(tokio::join!(store.settle_many(completions(claims, Some(0))), meanwhile).0);
}

#[test]
fn default_placement_spreads_records_and_has_no_queue() {
    on_redis_and_valkey(async |program| {
        let cluster = Cluster::start(program, 3, false, &[]).await;
        let (store, all) = (cluster[0].store().await, ids("m", 300));
        claim_and_complete(&store, &all).await;
        assert_duplicates(&cluster[2].store().await, &all).await;
        let mut keys = 0;
        for index in 0..3 {
            assert!((70..130).contains(&record_count(&cluster[index]).await));
            assert_eq!(cluster.error_count(index, "MOVED").await, 0, "each call goes straight to its node");
            keys += cluster[index].query::<u64>("DBSIZE").await;
        }
        assert_eq!(store.stats().await.unwrap().keys, keys);

        // A listing covers all primaries, whichever store handle continues it.
        let (other, mut listed) = (cluster[1].store().await, BTreeSet::new());
        let mut query = RecordQuery { limit: 40, ..RecordQuery::default() };
        for store in [&store, &other].into_iter().cycle() {
            let page = store.list_records(query.clone()).await.unwrap();
            listed.extend(page.records.into_iter().map(|(key, _)| key));
            let Some(next) = page.next else { break };
            query.after = Some(next);
        }
        assert_eq!(listed, all.iter().map(|id| key(id)).collect());
        store.store_time().await.unwrap();

        // Braces in an ID act as a hash tag, and so select its slot.
        let odd = ["{a}1", "{a}2", "{}", "}{", "{b"];
        claim_and_complete(&store, &odd).await;
        assert_duplicates(&store, &odd).await;
        for id in odd {
            assert_eq!(
                store.forget(&key(id)).await.unwrap(),
                ForgetAnswer::Forgotten,
                "no receipt key fits the slot of {id}"
            );
        }

        let message = einmal::relay::Relay::builder(store).build().unwrap_err().to_string();
        assert!(message.contains("queue") && message.contains("`Placement::OneNode`"), "{message}");
        let other = cluster[0].config().placement(Placement::OneNode);
        assert!(!assert_connect_fails(other, "was created with `Placement::ById`").await.is_retryable());
        open(cluster[0].config().prefix("one").placement(Placement::OneNode)).await;
        assert_connect_fails(cluster[0].config().prefix("one"), "was created with `Placement::OneNode`")
            .await;
        assert_connect_fails(config(format!("{}/1", cluster[0].server.address())), "a Cluster has only 0")
            .await;
    });
}

#[test]
fn one_node_placement_keeps_its_queue_when_its_slot_migrates() {
    on_redis_and_valkey(async |program| {
        let cluster = Cluster::start(program, 2, false, &[]).await;
        let (store, done) = (open(cluster[0].config().placement(Placement::OneNode)).await, ids("m", 20));
        let (queue, slot) = (store.queue().unwrap(), cluster.slot("{einmal}").await);
        let (from, to) = (cluster.owner(slot), 1 - cluster.owner(slot));
        let sending = |request| (request, QueueChanges { entries: [entry()].into(), done: None });
        let requests = completions(&claim(&store, &done).await, None);
        assert_all_completed(queue.settle_with(requests.into_iter().map(sending).collect()).await);
        assert_eq!((waiting(&store).await, record_count(&cluster[from]).await), (20, 20));
        assert_eq!(cluster[to].query::<u64>("DBSIZE").await, 0);

        // At every stage of the migration, single records are served and the queue is unavailable.
        cluster.begin_move(slot, from, to).await;
        for (max, id) in [(0, "none moved"), (10, "some moved"), (10_000, "all moved")] {
            cluster.move_keys(slot, from, to, max).await;
            claim_and_complete(&store, &[id]).await;
            for id in &done {
                assert_duplicates(&store, &[id]).await;
            }
            assert!(queue.push(vec![entry()]).await.unwrap_err().is_retryable(), "{id}");
        }
        cluster.end_move(slot, from, to).await;
        queue.push(vec![entry()]).await.unwrap();
        assert_eq!((waiting(&store).await, record_count(&cluster[to]).await), (21, 23));
        assert_duplicates(&store, &done).await;
    });
}

#[test]
fn one_node_placement_supports_pools_and_rescheduling() {
    on_redis_and_valkey(async |program| {
        let cluster = Cluster::start(program, 2, false, &[]).await;
        let store = open(cluster[0].config().placement(Placement::OneNode)).await;
        let (store, worker, hour) = (store.queue().unwrap(), Token::random(), Duration::from_secs(3600));
        let entry = Entry { delay: hour, ..entry() };
        let Entry { queue, id, order, .. } = entry.clone();
        store
            .accept(vec![AcceptRequest { key: key("a"), fingerprint: None, failed_in: None, entry }])
            .await
            .unwrap();
        let amendment = Amendment::Reschedule { delay: Duration::ZERO };
        store
            .amend(AmendRequest { key: key("a"), queue: queue.clone(), id, order, amendment })
            .await
            .unwrap();
        store.join_pool(worker, &queue, hour).await.unwrap();
        let take = Take { queue: queue.clone(), shards: Vec::new(), skip: Vec::new(), limit: 1, bytes: 1 };
        let location = store.take_in_order(worker, take).await.unwrap().entries[0].place;
        store.finish_pooled(&queue, vec![(location, Verdict::Done)]).await.unwrap();
        assert_eq!(store.look().await.unwrap(), []);
    });
}

#[test]
fn batch_completes_while_its_slots_migrate() {
    on_redis_and_valkey(async |program| {
        let cluster = Cluster::start(program, 3, false, &[]).await;
        let (store, mut all) = (cluster[0].store().await, cluster.ids_on(0, "m", 4).await);
        all.insert(1, cluster.ids_on(2, "gate", 1).await.remove(0));
        let mut slots = Vec::new();
        for id in &all {
            slots.push(cluster.slot(id).await);
        }
        let [before, _, left, redirected, moved] = slots[..] else { panic!("five slots") };
        let change = async {
            for slot in [before, left, redirected, moved] {
                cluster.begin_move(slot, 0, 1).await;
            }
            cluster.move_keys(redirected, 0, 1, 100).await;
            cluster.end_move(before, 0, 1).await;
            cluster.end_move(moved, 0, 1).await;
        };
        complete_during_change((&cluster, 2), &store, &claim(&store, &all).await, change).await;
        assert!(cluster.error_count(0, "ASK").await > 0 && cluster.error_count(0, "MOVED").await > 0);
        assert_duplicates(&store, &all).await;

        cluster.end_move(left, 0, 1).await;
        cluster.end_move(redirected, 0, 1).await;
        assert_eq!((record_count(&cluster[0]).await, record_count(&cluster[1]).await), (0, 4));
        until_async("calls to go straight to the new node", WAIT_TIMEOUT, async || {
            let before = cluster.error_count(0, "MOVED").await;
            assert_duplicates(&store, &all).await;
            cluster.error_count(0, "MOVED").await == before
        })
        .await;
    });
}

#[test]
fn moved_redirect_is_followed_when_the_reported_topology_is_stale() {
    on_redis_and_valkey(async |program| {
        let cluster = Cluster::start(program, 2, false, &["user default on nopass ~* +@all -cluster|slots"]);
        let cluster = cluster.await;
        // Only this node reports the topology, and it always claims that the first node has all slots.
        let announce = format!("cluster-announce-port {}", cluster[0].server.port);
        let behind = Cluster::start(program, 1, false, &[&announce]).await;
        let (store, all) = (behind[0].store().await, cluster.ids_on(1, "m", 3).await);
        claim_and_complete(&store, &all).await;
        assert_eq!(record_count(&cluster[1]).await, 3);
    });
}

#[test]
fn batch_completes_during_a_planned_failover() {
    on_redis_and_valkey(async |program| {
        let cluster = Cluster::start(program, 2, true, &[]).await;
        let (store, mut all) = (cluster[0].store().await, cluster.ids_on(0, "m", 6).await);
        all.insert(3, cluster.ids_on(1, "gate", 1).await.remove(0));
        let change = async {
            // Repeat the command, because the server abandons a manual failover after five seconds.
            let fail_over = async {
                while !cluster[2].query::<String>("INFO replication").await.contains("role:master") {
                    let _ =
                        crate::helpers::try_command::<()>(&cluster[2].server.address(), "CLUSTER FAILOVER")
                            .await;
                    let done = until_reply_contains(&cluster[2], "INFO replication", "role:master");
                    let _ = tokio::time::timeout(Duration::from_secs(10), done).await;
                }
            };
            tokio::time::timeout(Duration::from_secs(90), fail_over).await.unwrap();
            cluster.until_primary(2).await;
        };
        Box::pin(complete_during_change((&cluster, 1), &store, &claim(&store, &all).await, change)).await;
        assert_duplicates(&store, &all).await;
        assert_eq!(record_count(&cluster[2]).await, 6);
    });
}

#[test]
fn primary_crash_during_a_batch_loses_no_confirmed_outcome() {
    on_redis_and_valkey(async |program| {
        let mut cluster = Cluster::start(program, 2, true, &[]).await;
        let store = open(cluster[0].config().wait_for_replicas(1)).await;
        assert!(store.capabilities().durable);
        let (dying, living) = (cluster.ids_on(0, "a", 11).await, cluster.ids_on(1, "b", 5).await);
        let all = [&dying[1..], &living[..]].concat();
        let claims = claim(&store, &all).await;
        assert_all_completed(store.settle_many(completions(&claims[..5], None)).await);

        // Stop replication to the replica.
        cluster[2].query::<()>("CONFIG SET masterauth wrong").await;
        cluster[2].query::<()>("CLIENT KILL TYPE master").await;
        let kill = async {
            let name = format!("GET einmal:1:s:{}", all[5]);
            let has_result = async || cluster[0].query::<Vec<u8>>(&name).await.ends_with(all[5].as_bytes());
            until_async("an outcome on the primary", WAIT_TIMEOUT, has_result).await;
            cluster.nodes[0].server.kill();
        };
        let (mut responses, ()) = tokio::join!(store.settle_many(completions(&claims[5..], None)), kill);
        assert_all_completed(responses.split_off(5));
        assert!(responses.iter().all(|response| response.as_ref().is_err_and(|error| error.is_retryable())));

        // The only node in the store's address is now gone.
        cluster[2].query::<()>("CLUSTER FAILOVER TAKEOVER").await;
        cluster.until_primary(2).await;
        until_async("the store to find the new primary", WAIT_TIMEOUT, async || {
            store.get(&key(&dying[0])).await.is_ok()
        })
        .await;
        store.claim(request(&dying[0])).await.unwrap();
        assert_eq!(record_count(&cluster[2]).await, 11);

        // Outcomes need a replica again.
        cluster.nodes[0].server.start().unwrap();
        until_reply_contains(&cluster[0], "INFO replication", "master_link_status:up").await;
        assert_duplicates(&store, &[&all[..5], &living[..]].concat()).await;
        assert_all_completed(store.settle_many(completions(&claims[5..10], None)).await);
        assert_duplicates(&store, &all).await;
    });
}

#[test]
fn periodic_check_covers_every_primary() {
    on_redis_and_valkey(async |program| {
        let cluster = Cluster::start(program, 3, false, &["maxmemory 1gb"]).await;
        let store = cluster[0].store().await;
        let health = store.local_state().unwrap().health();
        for node in &cluster.nodes {
            node.query::<()>("CONFIG SET maxmemory-policy allkeys-lru").await;
            store.purge_expired(1).await.unwrap_err();
            let expected = format!("{} evicts keys", node.server.port);
            assert!(health.read().reasons.concat().contains(&expected), "{:?}", health.read());
            node.query::<()>("CONFIG SET maxmemory-policy noeviction").await;
            until_async("the fixed setting", WAIT_TIMEOUT, async || store.purge_expired(1).await.is_ok())
                .await;
            assert_eq!(health.read().reasons, [""; 0]);
        }
        // A single check finds a flushed node, whichever node it is.
        cluster[1].query::<()>("FLUSHALL").await;
        assert!(store.purge_expired(1).await.unwrap_err().is_fatal());
    });
}

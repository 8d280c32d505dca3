//! Tests for a manual failover, in which the primary is killed and its replica is promoted.

use std::path::Path;
use std::time::Duration;

use einmal::claim::{ClaimAnswer, ForceAnswer, Refusal, SettleAnswer};
use einmal::{DedupStore, DedupStoreExt, StoreErrorKind};
use einmal_redis::{RedisConfig, RedisConfigBuilder};
use einmal_services::wait::until_async;

use crate::common::{Node, key, request};
use crate::helpers::{
    COMPLETED, WAIT_TIMEOUT, assert_refused, claim, claim_and_complete, connect, is_completed, record_name,
    retry_while_unavailable, spawn_completion,
};

on_redis_and_valkey!(
    outcome_that_the_replica_missed_runs_again_after_failover,
    failover_with_wait_for_replicas_loses_no_confirmed_outcome,
    primary_that_restarts_empty_empties_its_replica,
    slow_replica_clock_lowers_only_the_fencing_tokens_of_lost_records,
    only_waiting_for_the_disk_makes_the_store_durable,
    aof_on_replicas_confirms_only_what_a_replica_has_synced,
    replica_wait_sends_both_wait_and_waitaof,
);

struct Pair {
    primary: Node,
    replica: Node,
}

impl Pair {
    async fn new(primary: Node, replica: Node) -> Self {
        replica.follow(&primary).await;
        Self { primary, replica }
    }

    async fn start(program: &Path, settings: &[&str]) -> Self {
        Self::new(Node::start(program, settings), Node::start(program, settings)).await
    }

    fn config(&self) -> RedisConfigBuilder {
        let address = format!("{},127.0.0.1:{}", self.replica.server.address(), self.primary.server.port);
        RedisConfig::builder(address).timeout(Duration::from_secs(60))
    }

    /// Stops replication, so that the replica receives no further writes.
    async fn disconnect_replica(&self) {
        self.replica
            .query::<()>(&format!("REPLICAOF 127.0.0.1 {}", einmal_services::free_port().unwrap()))
            .await;
    }

    async fn fail_over(&mut self) {
        self.primary.server.kill();
        self.replica.query::<()>("REPLICAOF NO ONE").await;
    }
}

async fn outcome_that_the_replica_missed_runs_again_after_failover(program: &Path) {
    let mut pair = Pair::start(program, &[]).await;
    let store = connect(pair.config()).await.unwrap();
    claim_and_complete(&store, "received").await;
    until_async("the outcome to reach the replica", WAIT_TIMEOUT, async || {
        pair.replica.has_outcome("received").await
    })
    .await;
    pair.disconnect_replica().await;
    claim_and_complete(&store, "behind").await;
    pair.fail_over().await;
    assert!(is_completed(&store, "received").await);
    claim_and_complete(&store, "behind").await;
}

async fn failover_with_wait_for_replicas_loses_no_confirmed_outcome(program: &Path) {
    for disk in [true, false] {
        let mut pair = Pair::start(program, &[]).await;
        let store = connect(pair.config().wait_for_disk(disk).wait_for_replicas(1)).await.unwrap();
        claim_and_complete(&store, "confirmed").await;
        pair.disconnect_replica().await;
        let outcome = spawn_completion(&store, &claim(&store, "behind").await);
        assert!(pair.primary.blocks(&outcome, 1).await);
        pair.fail_over().await;
        // The new primary needs a replica too.
        let next = Node::start(program, &[]);
        next.follow(&pair.replica).await;
        assert_eq!(outcome.await.unwrap(), SettleAnswer::Refused(Refusal::Superseded));
        assert!(is_completed(&store, "confirmed").await);
    }
}

async fn primary_that_restarts_empty_empties_its_replica(program: &Path) {
    let mut pair = Pair::start(program, &["appendonly no"]).await;
    let store = connect(pair.config().wait_for_disk(false).wait_for_replicas(1)).await.unwrap();
    claim_and_complete(&store, "a").await;
    assert!(pair.replica.has_outcome("a").await);
    // The replica would reconnect by itself, but only after a second.
    pair.disconnect_replica().await;
    pair.primary.server.start().unwrap();
    pair.replica.follow(&pair.primary).await;
    assert!(!pair.replica.query::<bool>(&format!("EXISTS {}", record_name("a"))).await);
    let after = retry_while_unavailable(|| store.claim(request("a"))).await;
    assert_refused(after, StoreErrorKind::Poisoned, "has lost this store's data");
}

async fn slow_replica_clock_lowers_only_the_fencing_tokens_of_lost_records(program: &Path) {
    let Some(replica) = Node::with_fake_clock(program, "-3600") else { return };
    let mut pair = Pair::new(Node::start(program, &[]), replica).await;
    let store = connect(pair.config()).await.unwrap();
    let (held, replicated) = (claim(&store, "held").await, claim_and_complete(&store, "replicated").await);
    until_async("the outcome to reach the replica", WAIT_TIMEOUT, async || {
        pair.replica.has_outcome("replicated").await
    })
    .await;
    pair.disconnect_replica().await;
    let lost = claim(&store, "lost").await;
    pair.fail_over().await;

    assert!(is_completed(&store, "replicated").await);
    let forced = store.force(&key("replicated"), Duration::from_secs(60)).await.unwrap();
    assert!(matches!(forced, ForceAnswer::Forced(fence) if fence > replicated.fence), "{forced:?}");
    assert!(claim(&store, "lost").await.fence < lost.fence);
    assert_eq!(store.complete(&lost, None).await.unwrap(), SettleAnswer::Refused(Refusal::Superseded));

    // A lease is extended by the amount that the clock is behind.
    pair.replica.move_clock(&format!("{:+}", held.rules.lease.as_secs().cast_signed() + 1 - 3600)).await;
    assert!(matches!(store.claim(request("held")).await, Ok(ClaimAnswer::InProgress { .. })));
}

async fn only_waiting_for_the_disk_makes_the_store_durable(program: &Path) {
    let primary = Node::start(program, &[]);
    primary.store().await;
    let is_durable = async |disk, replicas| {
        let store = connect(primary.config().wait_for_disk(disk).wait_for_replicas(replicas)).await.unwrap();
        store.capabilities().durable
    };
    assert!(is_durable(true, 0).await);
    assert!(!is_durable(false, 0).await);
    let replica = Node::start(program, &[]);
    replica.follow(&primary).await;
    assert!(is_durable(true, 1).await);
    assert!(!is_durable(false, 1).await);
}

/// With only `WAITAOF`, a replica would report its sync a second late.
async fn replica_wait_sends_both_wait_and_waitaof(program: &Path) {
    let pair = Pair::start(program, &[]).await;
    let store = connect(pair.config().wait_for_replicas(1)).await.unwrap();
    pair.primary.query::<()>("CONFIG RESETSTAT").await;
    claim_and_complete(&store, "a").await;
    let calls: String = pair.primary.query("INFO commandstats").await;
    assert!(calls.contains("cmdstat_wait:calls=1,") && calls.contains("cmdstat_waitaof:calls=1,"), "{calls}");
}

async fn aof_on_replicas_confirms_only_what_a_replica_has_synced(program: &Path) {
    let mut pair = Pair::new(Node::start(program, &["appendonly no"]), Node::start(program, &[])).await;
    assert!(pair.config().aof_on_replicas(true).build().is_err());
    let config = pair.config().wait_for_replicas(1);
    assert_refused(connect(config.clone()).await, StoreErrorKind::Unavailable, "`aof_on_replicas(true)`");
    let config = config.aof_on_replicas(true);
    let findings = format!("{:?}", einmal_redis::check(&config.clone().build().unwrap()).await);
    assert!(findings.contains("has 1 replica,") && findings.contains("`appendonly yes`"), "{findings}");
    let store = connect(config).await.unwrap();
    store.purge_expired(1).await.unwrap();

    pair.replica.query::<()>("CONFIG SET appendfsync no").await;
    let outcome = spawn_completion(&store, &claim(&store, "a").await);
    until_async("the wait for the replica's disk", WAIT_TIMEOUT, async || {
        assert!(!outcome.is_finished());
        let clients: String = pair.primary.query("CLIENT LIST").await;
        clients.lines().any(|client| client.contains("flags=b") && client.contains("cmd=waitaof"))
    })
    .await;
    pair.replica.query::<()>("CONFIG SET appendfsync always").await;
    assert_eq!(outcome.await.unwrap(), COMPLETED);

    // Both servers crash, and the replica restarts as a primary.
    pair.primary.server.kill();
    pair.replica.server.start().unwrap();
    assert!(is_completed(&pair.replica.store().await, "a").await);
}

//! A Redis Cluster for tests, which fails over only on command.

use std::ops::Index;
use std::path::Path;

use einmal_services::free_port;
use einmal_services::wait::until_async;

use crate::common::Node;
use crate::helpers::{WAIT_TIMEOUT, until_reply_contains};

const SLOTS: usize = 16384;

/// The primaries come first in `nodes`, and own equal slot ranges in that order. Their replicas follow.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    primaries: usize,
}

impl Index<usize> for Cluster {
    type Output = Node;

    fn index(&self, index: usize) -> &Node {
        &self.nodes[index]
    }
}

impl Cluster {
    /// Starts a Cluster with this many primaries. If `has_replicas` is set, each primary gets one replica.
    pub(crate) async fn start(
        program: &Path,
        primaries: usize,
        has_replicas: bool,
        extra_settings: &[&str],
    ) -> Self {
        let (mut nodes, mut meetings) = (Vec::new(), Vec::<String>::new());
        for index in 0..primaries * (1 + usize::from(has_replicas)) {
            let bus = free_port().unwrap();
            let own = format!(
                "cluster-enabled yes\ncluster-port {bus}\ncluster-node-timeout 600000\ncluster-ping-interval 100"
            );
            let node = Node::start(program, &[&[&*own], extra_settings].concat());
            node.query::<()>(&format!("CLUSTER SET-CONFIG-EPOCH {}", index + 1)).await;
            if index < primaries {
                let (first, next) = (index * SLOTS / primaries, (index + 1) * SLOTS / primaries);
                node.query::<()>(&format!("CLUSTER ADDSLOTSRANGE {first} {}", next - 1)).await;
            }
            for meeting in &meetings {
                node.query::<()>(meeting).await;
            }
            meetings.push(format!("CLUSTER MEET 127.0.0.1 {} {bus}", node.server.port));
            nodes.push(node);
        }
        let cluster = Self { nodes, primaries };
        for index in 0..cluster.nodes.len() {
            let id = cluster.id(index).await;
            for node in &cluster.nodes {
                until_reply_contains(node, "CLUSTER NODES", &id).await;
            }
        }
        for (index, replica) in cluster.nodes[primaries..].iter().enumerate() {
            let primary = cluster.id(index).await;
            replica.query::<()>(&format!("CLUSTER REPLICATE {primary}")).await;
            for node in &cluster.nodes {
                until_reply_contains(node, "CLUSTER NODES", &format!("slave {primary}")).await;
            }
        }
        for replica in &cluster.nodes[primaries..] {
            until_reply_contains(replica, "INFO replication", "master_link_status:up").await;
        }
        for node in &cluster.nodes {
            until_reply_contains(node, "CLUSTER INFO", "cluster_state:ok").await;
        }
        cluster
    }

    pub(crate) async fn id(&self, index: usize) -> String {
        self[index].query("CLUSTER MYID").await
    }

    /// Returns the slot of the record for `id` under `Placement::ById`.
    pub(crate) async fn slot(&self, id: &str) -> usize {
        self[0].query(&format!("CLUSTER KEYSLOT einmal:1:s:{id}")).await
    }

    /// Returns the index of the node that initially owned `slot`.
    pub(crate) const fn owner(&self, slot: usize) -> usize {
        slot * self.primaries / SLOTS
    }

    /// Returns IDs whose records belong to the given node, each in a different slot.
    pub(crate) async fn ids_on(&self, index: usize, start: &str, count: usize) -> Vec<String> {
        let mut found = std::collections::BTreeMap::new();
        for id in (0..u32::MAX).map(|number| format!("{start}{number}")) {
            let slot = self.slot(&id).await;
            if self.owner(slot) == index {
                found.insert(slot, id);
            }
            if found.len() == count {
                break;
            }
        }
        found.into_values().collect()
    }

    pub(crate) async fn begin_move(&self, slot: usize, from: usize, to: usize) {
        self[to].query::<()>(&format!("CLUSTER SETSLOT {slot} IMPORTING {}", self.id(from).await)).await;
        self[from].query::<()>(&format!("CLUSTER SETSLOT {slot} MIGRATING {}", self.id(to).await)).await;
    }

    pub(crate) async fn move_keys(&self, slot: usize, from: usize, to: usize, max: usize) {
        let keys: Vec<Vec<u8>> = self[from].query(&format!("CLUSTER GETKEYSINSLOT {slot} {max}")).await;
        if !keys.is_empty() {
            let mut migrate = redis::cmd("MIGRATE");
            migrate.arg("127.0.0.1").arg(self[to].server.port).arg(&["", "0", "60000", "KEYS"]).arg(keys);
            self[from].run::<()>(&migrate).await;
        }
    }

    pub(crate) async fn end_move(&self, slot: usize, from: usize, to: usize) {
        self.move_keys(slot, from, to, 10_000).await;
        for index in [to, from] {
            self[index].query::<()>(&format!("CLUSTER SETSLOT {slot} NODE {}", self.id(to).await)).await;
        }
    }

    /// Waits until all running nodes report that the given node owns slots.
    pub(crate) async fn until_primary(&self, index: usize) {
        let id = self.id(index).await;
        let has_slots = |line: &str| line.starts_with(&id) && line.split(' ').count() > 8;
        for node in self.nodes.iter().filter(|node| node.server.pid().is_some()) {
            until_async("a new primary", WAIT_TIMEOUT, async || {
                node.query::<String>("CLUSTER NODES").await.lines().any(has_slots)
            })
            .await;
        }
    }

    /// Returns how often the given node has replied with the error `code`.
    pub(crate) async fn error_count(&self, index: usize, code: &str) -> u64 {
        let (info, start) =
            (self[index].query::<String>("INFO errorstats").await, format!("errorstat_{code}:count="));
        info.lines().find_map(|line| line.strip_prefix(&start)).map_or(0, |count| count.parse().unwrap())
    }
}

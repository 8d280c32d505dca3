//! The servers of the database: the primary, the copies that can replace it, and what a copy lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use einmal::__private::{skip_numbers, snapshot};
use einmal::store::queue::{QueueChanges, QueueStore, Verdict};
use einmal::{DedupKey, DedupStore, MemoryConfig, MemoryStore};

use crate::database::now_or_panic;
use crate::world::World;

pub(super) const POSITIONS: &str = "einmal:positions";

/// One run of a server.
#[derive(Debug)]
pub(super) struct Server {
    /// Counts the servers of a run.
    pub(super) number: usize,
    pub(super) store: MemoryStore,
    tables: Mutex<Tables>,
}

#[derive(Debug, Default)]
pub(super) struct Tables {
    /// The application's table, which has the IDs of items in commit order.
    pub(super) rows: Vec<usize>,
    /// When the positions were saved, and what they were then.
    pub(super) saves: Vec<(Duration, BTreeMap<usize, i64>)>,
    /// The keys whose outcomes an open transaction has inserted.
    pub(super) locks: BTreeSet<DedupKey>,
    has_advanced_numbers: bool,
}

impl Server {
    pub(super) fn identity(&self) -> String {
        format!("server {}", self.number)
    }

    pub(super) fn tables(&self) -> MutexGuard<'_, Tables> {
        self.tables.lock().unwrap()
    }

    pub(super) fn queue(&self) -> &dyn QueueStore {
        self.store.queue().unwrap()
    }

    /// Commits the writes of a transaction, apart from its outcomes.
    pub(super) fn publish(&self, rows: &[usize], all_changes: &[QueueChanges]) {
        self.tables().rows.extend(rows);
        for changes in all_changes {
            now_or_panic(self.queue().push(changes.entries.to_vec())).unwrap();
            if let Some((name, location)) = &changes.done {
                now_or_panic(self.queue().finish_pooled(name, vec![(*location, Verdict::Done)])).unwrap();
            }
        }
    }

    /// Notes the `row` that the store has added to its table of positions.
    pub(super) fn record_save(&self, row: &[u8], now: Duration) {
        let row: serde_json::Value = serde_json::from_slice(row).unwrap();
        let offsets: BTreeMap<usize, i64> = serde_json::from_value(row["offsets"].clone()).unwrap();
        self.tables().saves.push((now, offsets));
    }

    pub(super) fn position(&self, partition: usize) -> Option<i64> {
        self.tables().saves.iter().filter_map(|(_, offsets)| offsets.get(&partition).copied()).max()
    }
}

pub(super) struct Cluster {
    /// The last is the primary, unless that `is_down`.
    servers: Vec<Arc<Server>>,
    pub(super) is_down: bool,
    /// Whether the primary goes down as soon as a worker has taken entries.
    pub(super) crashes_after_take: bool,
}

impl Cluster {
    pub(super) fn new(world: &World) -> Self {
        let store = MemoryStore::new(MemoryConfig::default(), world.process_clock());
        Self {
            servers: vec![Arc::new(Server { number: 0, store, tables: Mutex::default() })],
            is_down: false,
            crashes_after_take: false,
        }
    }

    /// Returns the primary, or the server that was the primary until it went down.
    pub(super) fn latest(&self) -> Arc<Server> {
        Arc::clone(self.servers.last().unwrap())
    }

    pub(super) fn primary(&self) -> Option<Arc<Server>> {
        (!self.is_down).then(|| self.latest())
    }

    /// Returns a standby that has everything which is committed now, and receives nothing more.
    pub(super) fn copy(&self, world: &World) -> Server {
        let primary = self.latest();
        let Tables { rows, saves, .. } = &*primary.tables();
        let tables = Tables { rows: rows.clone(), saves: saves.clone(), ..Tables::default() };
        let store = snapshot(&primary.store, world.process_clock()).unwrap();
        Server { number: 0, store, tables: Mutex::new(tables) }
    }

    pub(super) fn promote(&mut self, standby: Server) {
        self.servers.push(Arc::new(Server { number: self.servers.len(), ..standby }));
        self.is_down = false;
    }

    /// Advances the queue's sequence beyond the numbers of all earlier servers, as the store's first call does.
    pub(super) fn advance_numbers(&self) {
        let (primary, earlier) = self.servers.split_last().unwrap();
        if !std::mem::replace(&mut primary.tables().has_advanced_numbers, true) {
            earlier.iter().for_each(|server| skip_numbers(&primary.store, &server.store));
        }
    }
}

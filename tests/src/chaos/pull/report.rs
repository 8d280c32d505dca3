//! Compares the messages that were sent with the rows that the handlers wrote.

use std::collections::{HashMap, HashSet};

use serde::Serialize;

use super::Message;
use super::faults::Counts;

/// The result of a run on one queue.
#[derive(Debug, Serialize)]
pub struct Report {
    /// Whether every message ID has exactly one row, FIFO groups are in order, and every kind of fault was confirmed.
    pub ok: bool,
    seed: u64,
    produced: usize,
    distinct: usize,
    rows: usize,
    lost: usize,
    doubled: usize,
    /// The number of rows that directly follow a later message of their group. Only a FIFO queue forbids them.
    out_of_order: usize,
    faults: Counts,
}

impl Report {
    pub(super) fn new(seed: u64, sent: &[Message], written: &[&str], is_fifo: bool, faults: Counts) -> Self {
        let mut originals = HashMap::new();
        for (index, Message { id, group }) in sent.iter().enumerate() {
            originals.entry(id.as_str()).or_insert((group, index));
        }
        let (mut previous, mut out_of_order) = (HashMap::new(), 0);
        for (group, index) in written.iter().filter_map(|id| originals.get(id)) {
            out_of_order += usize::from(previous.insert(group, index) > Some(index));
        }
        let found: HashSet<_> = written.iter().collect();
        let lost = originals.keys().filter(|id| !found.contains(id)).count();
        let (produced, distinct, rows) = (sent.len(), originals.len(), written.len());
        let was_tested = produced > distinct && faults.values().all(|count| count.confirmed > 0);
        let ok = was_tested && lost == 0 && rows == distinct && (!is_fifo || out_of_order == 0);
        Self { ok, seed, produced, distinct, rows, lost, doubled: rows - found.len(), out_of_order, faults }
    }
}

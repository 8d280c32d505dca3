//! Compares the group's offsets with the positions in the store, to notice that the store has lost writes.
//!
//! Each commit [names](NamedPosition) the last position that was saved. At an assignment, a store with a lower one
//! stops the consumer. After a [failover](super::failover), the partition is read again instead.
//!
//! Invariant: A consumer does not go on past messages that a restore has lost, unless that is confirmed.
//! Tested by `restore_stops_the_consumer_and_the_printed_command_repairs_it`.

use std::sync::Arc;
use std::sync::mpsc::Sender;

use einmal::__private::{SavedPosition, StoredPositions};
use tokio::runtime::Handle;

use crate::client::commit::OffsetCommit;
use crate::client::health::partitions::format_list;
use crate::client::named_position::NamedPosition;
use crate::client::state::{ConsumerState, now};
use crate::offsets::history::Stored;
use crate::offsets::partition::StartCheck;
use crate::source::{Command, Epoch, TopicPartition};

#[derive(Debug, Default)]
pub(crate) struct StorePositions {
    /// Where the store is read, and where the result goes. A consumer without a worker has neither.
    pub(crate) reader: Option<(Handle, Sender<Command>)>,
    /// Whether a partition without an offset starts at its beginning.
    pub(crate) starts_at_beginning: bool,
    /// The positions that commits name.
    saved: Option<Arc<StoredPositions>>,
}

/// A partition whose committed offset belongs to its topic.
#[derive(Debug)]
pub(crate) struct Start {
    pub(crate) tp: Arc<TopicPartition>,
    pub(crate) epoch: Epoch,
    pub(crate) committed: Option<i64>,
    /// The topic ID in the commit, if that is Einmal's own.
    pub(crate) own_log: Option<String>,
    pub(crate) named: Option<NamedPosition>,
}

impl Start {
    /// Returns whether the store lacks the position that the commit names.
    fn is_ahead_of(&self, stored: &StoredPositions) -> bool {
        let named = self.named.zip(self.own_log.as_ref());
        named.is_some_and(|(named, log)| named.is_ahead_of(stored, log, self.tp.partition))
    }
}

enum Decision {
    Continue,
    Reread { from: i64 },
    Stop { stored: i64 },
}

impl ConsumerState {
    /// Lets these partitions go on, or first compares them with the store in the background.
    pub(crate) fn compare_with_store(&mut self, starts: Vec<Start>) {
        let mut compared = Vec::new();
        for start in starts {
            let Some(partition) = self.ledger.live(&start.tp, start.epoch) else { continue };
            let has_seen_failover = partition.history.doubted_since.is_some();
            if let Some(committed) = start.committed.filter(|_| !has_seen_failover) {
                // The messages before any other commit may have been skipped on purpose, or have run without records.
                let names_server = start.named.is_some_and(|named| named.server.is_some());
                partition.history.raise_floor(if names_server { 0 } else { committed });
            }
            if self.positions.reader.is_some() && (has_seen_failover || start.named.is_some()) {
                compared.push(start);
            } else {
                self.continue_at(&start);
            }
        }
        let Some((runtime, results)) = self.positions.reader.clone().filter(|_| !compared.is_empty()) else {
            return;
        };
        let deployment = Arc::clone(&self.deployment);
        runtime.spawn(self.stopped.clone().run_until_cancelled_owned(async move {
            let is_behind = |stored: &StoredPositions| compared.iter().any(|start| start.is_ahead_of(stored));
            if let Some(stored) = deployment.read_positions(is_behind).await {
                let _ = results.send(Command::Compared(compared, stored));
            }
        }));
    }

    /// Applies the result of that comparison. A partition that stops the worker changes nothing, here or in the store.
    pub(crate) fn compared(&mut self, mut starts: Vec<Start>, stored: &StoredPositions) {
        starts.retain(|start| self.ledger.live(&start.tp, start.epoch).is_some());
        let decisions = Vec::from_iter(starts.iter().map(|start| self.decide(start, stored)));
        let describe_gap = |(start, decision): (&Start, &Decision)| {
            let Decision::Stop { stored } = decision else { return None };
            Some(format!("{} from offset {stored} to {}", start.tp, start.committed?.saturating_sub(1)))
        };
        let gaps = Vec::from_iter(starts.iter().zip(&decisions).filter_map(describe_gap));
        if !gaps.is_empty() && self.deployment.stop_at_loss(stored, &format_list(&gaps)) {
            return;
        }
        for (start, decision) in starts.iter().zip(decisions) {
            match decision {
                Decision::Continue => self.continue_at(start),
                Decision::Reread { from } => self.reread(start, from, start.is_ahead_of(stored)),
                Decision::Stop { .. } => self.skip_gap(start),
            }
        }
    }

    fn decide(&self, start: &Start, stored: &StoredPositions) -> Decision {
        let TopicPartition { topic, partition } = &*start.tp;
        let Some(owned) = self.ledger.get(topic, *partition) else { return Decision::Continue };
        let log = self.topic_ids.id(topic).unwrap_or_default();
        let is_comparable = |position: &SavedPosition| {
            start.named.is_none_or(|named| named.position.generation == position.generation)
        };
        let position = stored.get(log, *partition).filter(is_comparable);
        let position = position.map(|position| Stored { offset: position.offset, age: stored.age(log) });

        let old_server = start.named.and_then(|named| named.server);
        let old_server = old_server.filter(|old| stored.server.is_some_and(|current| current != *old));
        // A process that starts after the loss can't tell a failover from a restore.
        let has_seen_failover = owned.history.doubted_since.is_some()
            || old_server.is_some_and(|old| self.deployment.has_used_server(old));
        let is_behind = start.is_ahead_of(stored);
        if let Some(position) = position.filter(|_| is_behind)
            && (!has_seen_failover || owned.history.is_long_gap(position))
        {
            return Decision::Stop { stored: position.offset };
        }
        if !has_seen_failover && old_server.is_none() {
            return Decision::Continue;
        }

        // The messages after an old position are as old, unless the save of a later one is known to be lost.
        let position =
            position.filter(|position| is_behind || position.age < self.deployment.max_reread_age());
        // A standby can lack even the partition's first save, and a revocation has ended the history of its commits.
        let is_missing = has_seen_failover && old_server.is_some() && stored.get(log, *partition).is_none();
        let lost = start.named.filter(|_| is_missing).map(|named| named.position.offset);
        let in_doubt = owned.history.first_in_doubt(position.map(|position| position.offset).or(lost));
        let next = owned.first_unsettled().max(start.committed);
        // An earlier reread may not have finished.
        let unsettled = owned.first_unsettled().filter(|_| owned.history.doubted_since.is_some());
        match in_doubt.into_iter().chain(unsettled).min().filter(|from| Some(*from) < next) {
            Some(from) => Decision::Reread { from },
            None => Decision::Continue,
        }
    }

    fn continue_at(&mut self, start: &Start) {
        let TopicPartition { topic, partition } = &*start.tp;
        let Some(owned) = self.ledger.live(&start.tp, start.epoch) else { return };
        owned.start = StartCheck::Checked;
        match (start.committed, &start.own_log, self.topic_ids.id(topic)) {
            (Some(committed), Some(log), _) => {
                owned.history.unnamed = unnamed(committed, start.named);
                self.deployment.observe_commit(topic, log, &[], *partition, committed);
            }
            // Otherwise a backup from before the first message would have no position to compare.
            (None, _, Some(log)) if self.positions.starts_at_beginning => {
                self.deployment.observe_commit(topic, log, &[], *partition, 0);
            }
            _ => {}
        }
    }

    fn skip_gap(&mut self, start: &Start) {
        tracing::warn!(
            next = start.committed,
            "the lost messages of {} are skipped, because that is confirmed: remove the confirmation, which would also \
             cover another loss",
            start.tp
        );
        self.continue_at(start);
        if let Some(partition) = self.ledger.live(&start.tp, start.epoch) {
            partition.history.raise_floor(start.committed.unwrap_or(0));
        }
    }

    /// Commits the last offset of an idle partition again, once the store has saved it.
    pub(crate) fn name_saved_positions(&mut self) {
        let saved = self.deployment.saved_positions();
        if saved.as_ref().map(Arc::as_ptr) == self.positions.saved.as_ref().map(Arc::as_ptr) {
            return;
        }
        self.positions.saved = saved;
        for partition in self.ledger.iter_mut().filter(|partition| partition.start == StartCheck::Checked) {
            let saved = self.positions.saved.as_ref().zip(self.topic_ids.id(&partition.tp.topic));
            let saved = saved.and_then(|(saved, log)| saved.get(log, partition.tp.partition));
            if let Some((offset, saved)) = partition.history.unnamed.zip(saved)
                && offset <= saved.offset
            {
                partition.request_commit(offset);
                if self.stopping {
                    partition.allow_commit_now();
                }
            }
        }
    }

    /// Returns the position that `commit` names.
    pub(crate) fn position_for(&self, commit: &OffsetCommit) -> Option<NamedPosition> {
        let TopicPartition { topic, partition } = &*commit.tp;
        let all = self.positions.saved.as_ref()?;
        let saved = all.get(self.topic_ids.id(topic)?, *partition)?;
        // The next owner would reread from the saved position.
        let floor = self.ledger.get(topic, *partition)?.history.floor();
        let server = all.server.filter(|_| saved.offset >= floor);
        // After a reset to an earlier offset, the store may lose the positions beyond it without any harm.
        let position = SavedPosition { offset: saved.offset.min(commit.next.get()), ..saved };
        Some(NamedPosition { position, server })
    }

    /// Records a confirmed commit, and has its position saved if the metadata shows which topic it belongs to.
    pub(crate) fn record_commit(
        &mut self,
        tp: &TopicPartition,
        epoch: Epoch,
        next: i64,
        metadata: Option<&str>,
    ) {
        // The commit of an ended epoch may be from before a failover.
        let Some(partition) = self.ledger.live(tp, epoch) else { return };
        let metadata = metadata.and_then(|metadata| self.topic_ids.read(metadata));
        partition.history.unnamed = metadata.and_then(|(named, _)| unnamed(next, named));
        if !partition.history.record_commit(now(), next) {
            return;
        }
        self.failover.last_commit_at = now();
        if let Some((_, log)) = metadata {
            self.deployment.observe_commit(&tp.topic, log, &[], tp.partition, next);
        }
    }
}

/// Returns the `committed` offset, unless its commit has `named` it.
fn unnamed(committed: i64, named: Option<NamedPosition>) -> Option<i64> {
    named.is_none_or(|named| named.position.offset < committed).then_some(committed)
}

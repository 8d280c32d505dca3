//! The messages of which an inbox promises nothing, and the mails that may repeat.

use std::collections::BTreeSet;
use std::ops::Range;

use einmal::claim::Phase;
use einmal::{DedupKey, MessageId, Scope};

use super::process::SCOPE;
use super::server::Server;
use super::traffic::Kind;
use super::{Run, checks};

/// Why a message may be missing from the rows, or out of order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Exemption {
    /// The consumer has reported it as part of a gap.
    Reported,
    /// The operator has decided to archive it.
    Archived,
    /// A tool has moved the offsets past it, or since it was first read.
    MovedByTool,
    /// The broker had deleted it when its writes were lost, or before they were repeated.
    Deleted,
    /// The store went back by at least ten minutes, to before the partition's first save.
    BeforeFirstSave,
    /// It was read before the end of a time in the mode `Off`, and no lost save shows that it is missing.
    BeforeEnforce,
    /// It was in a worker while the mode was `Off`, so it may also have two rows.
    Unenforced,
}

pub(super) fn grant(run: &Run, id: usize, exemption: Exemption) {
    if run.history().exemptions.insert((id, exemption)) {
        run.log(format_args!("m{id} is exempt: {exemption:?}"));
    }
}

/// Grants `exemption` to those messages at `offsets` that `server` does not have.
pub(super) fn grant_if_absent(
    run: &Run,
    server: &Server,
    partition: usize,
    offsets: Range<i64>,
    exemption: Exemption,
) {
    let [start, end] = [offsets.start, offsets.end].map(|offset| usize::try_from(offset).unwrap());
    let ids = run.broker().partitions[partition].log[start..end].to_vec();
    let rows = BTreeSet::from_iter(server.tables().rows.iter().copied());
    for id in ids.into_iter().filter(|id| !rows.contains(id) && !waits_in_store(server, *id)) {
        grant(run, id, exemption);
    }
}

/// Returns whether `server` has the message in its queue, or as a dead letter.
fn waits_in_store(server: &Server, id: usize) -> bool {
    let key = DedupKey::new(Scope::new(SCOPE).unwrap(), MessageId::new(format!("m{id}")).unwrap());
    server.record(&key).is_some_and(|record| record.is_accepted() || matches!(record.phase, Phase::Failed(_)))
}

/// Grants the exemptions for what `standby` lacks. `is_long` says that it lags by at least ten minutes.
pub(super) fn on_promotion(run: &Run, standby: &Server, is_long: bool) {
    for partition in 0..super::broker::PARTITIONS {
        let (start, end) = {
            let at_broker = &run.broker().partitions[partition];
            (at_broker.start, at_broker.end())
        };
        let read_before_tool = run.history().read_before_tool[partition];
        grant_if_absent(run, standby, partition, 0..read_before_tool, Exemption::MovedByTool);
        grant_if_absent(run, standby, partition, 0..start, Exemption::Deleted);
        if !checks::shows_lost_save(run, standby, partition) {
            let end = run.history().read_before_enforce[partition];
            grant_if_absent(run, standby, partition, 0..end, Exemption::BeforeEnforce);
        }
        if is_long && standby.position(partition).is_none() {
            grant_if_absent(run, standby, partition, 0..end, Exemption::BeforeFirstSave);
        }
    }
    // A step repeats for work that was uncommitted, or already waited in the store.
    for item in run.items() {
        let Kind::Message { partition, offset } = item.kind else { continue };
        let is_committed = offset < run.broker().partitions[partition].highest_commit;
        if !is_committed || waits_in_store(standby, item.id) {
            *run.history().extra_mails.entry(item.id).or_default() += 1;
        }
    }
}

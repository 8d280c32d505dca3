//! Chooses which of the runs from one take start. The next take hands back the rest.

use super::runs::{self, Run};
use crate::worker::quota::Amount;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Its first message has never failed.
    Ordinary,
    Retry,
    /// A dead letter may well fail again, so it shares the slots of the retries.
    Redrive,
}

/// What the worker can start now.
#[derive(Clone, Copy)]
pub(super) struct Capacity {
    pub(super) ordinary_runs: usize,
    pub(super) retry_runs: usize,
    /// The limit of all runs together, except that each keeps its first entry.
    pub(super) entries: Amount,
    /// Whether retries or redrives go first.
    pub(super) preferred: Kind,
}

pub(super) struct Choice {
    pub(super) ordinary: Vec<Run>,
    pub(super) retries: Vec<Run>,
    /// The number of the first entry of each run that was left out.
    pub(super) surplus: Vec<u64>,
}

pub(super) fn choose(mut offered: Vec<(Kind, Run)>, capacity: Capacity) -> Choice {
    let mut choice = Choice { ordinary: Vec::new(), retries: Vec::new(), surplus: Vec::new() };
    offered.sort_by_key(|(kind, _)| *kind != capacity.preferred);
    for (kind, run) in offered {
        match kind {
            Kind::Ordinary if choice.ordinary.len() < capacity.ordinary_runs => choice.ordinary.push(run),
            Kind::Retry | Kind::Redrive if choice.retries.len() < capacity.retry_runs => {
                choice.retries.push(run)
            }
            _ => choice.surplus.extend(run.first().map(|first| first.place.number)),
        }
    }
    let per_run = capacity.entries.divided_by(choice.ordinary.len() + choice.retries.len());
    for run in choice.ordinary.iter_mut().chain(&mut choice.retries) {
        let mut total = Amount::default();
        run.retain(|entry| {
            total = total + runs::amount([entry]);
            total.messages == 1 || total.fits_in(per_run)
        });
    }
    choice
}

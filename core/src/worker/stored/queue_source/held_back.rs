//! Removes the jobs from a take that must wait for the consumers which their queue follows.

use futures_util::future::join_all;

use super::QueueSource;
use super::runs::Run;
use super::takers::Batch;
use crate::error::StoreError;
use crate::flow::outcome::retries::held_job;
use crate::process_state::server::ServerId;
use crate::store::queue::{EntryLocation, Verdict};
use crate::worker::follow::{Decision, Gate};

/// The jobs of a take that can't start.
#[derive(Default)]
struct HeldBack {
    delayed: Vec<(EntryLocation, Verdict)>,
    waits_for_source: bool,
    has_surplus: bool,
}

impl HeldBack {
    /// Leaves in `run` the jobs that may start, which are those before the first that may not.
    fn split_off(&mut self, run: &mut Run, decisions: Vec<Decision>) {
        let held = decisions.into_iter().enumerate().find(|(_, decision)| *decision != Decision::Start);
        if let Some((index, decision)) = held {
            self.has_surplus = true;
            match (decision, run.first()) {
                // Only the first entry of a key can be delayed.
                (Decision::Delay(verdict), Some(first)) if index == 0 => {
                    self.delayed.push((first.place, verdict))
                }
                (decision, _) => self.waits_for_source |= decision == Decision::HandBack,
            }
            run.truncate(index);
        }
        for job in run {
            job.history = held_job::without_mark(&job.history);
        }
    }
}

impl QueueSource<'_> {
    /// Returns the part of `batch` that may start. If all of it waits for a source, this waits a while too, and
    /// returns `None`.
    pub(super) async fn hold_back(
        &self,
        gate: &Gate,
        mut batch: Batch,
        server: Option<ServerId>,
    ) -> Result<Option<Batch>, StoreError> {
        let jobs: Vec<_> = batch.groups.iter().flat_map(|group| &group.runs).flatten().collect();
        let mut decisions = gate.decide(&jobs).await?.into_iter();
        let mut held = HeldBack::default();
        for group in &mut batch.groups {
            for run in &mut group.runs {
                let own_decisions = decisions.by_ref().take(run.len()).collect();
                held.split_off(run, own_decisions);
            }
            group.runs.retain(|run| !run.is_empty());
        }
        batch.groups.retain(|group| !group.runs.is_empty());
        if !held.has_surplus {
            return Ok(Some(batch));
        }
        let has_delayed = self.delay_jobs(held.delayed, server).await;
        self.in_flight.taken.request_hand_back();
        if batch.groups.is_empty() && (held.waits_for_source || !has_delayed) {
            self.hand_back().await?;
            if !has_delayed {
                gate.wait_for_pass().await;
            }
            return Ok(None);
        }
        Ok(Some(Batch { more: true, ..batch }))
    }

    /// Returns whether the store has delayed any of the jobs. The others are taken again.
    async fn delay_jobs(&self, delayed: Vec<(EntryLocation, Verdict)>, server: Option<ServerId>) -> bool {
        let mut writes = Vec::new();
        let mut delays = Vec::new();
        for (place, verdict) in delayed {
            if let Verdict::Wait { delay, .. } = &verdict {
                delays.push(*delay);
            }
            writes.push(self.in_flight.finish((place, verdict), server));
        }
        let results = join_all(writes).await;
        delays.into_iter().for_each(|delay| self.in_flight.schedule.expect_due(delay));
        results.iter().any(Result::is_ok)
    }
}

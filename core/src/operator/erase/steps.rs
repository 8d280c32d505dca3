//! Erases the steps of messages. A match in a step counts as a match in the payload, so the message's dead letter goes
//! too. Otherwise, its redrive would repeat the erased steps.

use super::Obstacle;
use super::redaction::Redaction;
use crate::claim::Phase;
use crate::message::id::DedupKey;
use crate::operator::{Operator, Result};
use crate::store::steps::StoredStep;

impl Operator {
    /// Finds the messages whose steps match, before the messages themselves are searched.
    pub(super) async fn find_erased_steps(&self, redaction: &mut Redaction<'_>) -> Result<()> {
        let mut after = None;
        loop {
            let page = self.store.step_page(after).await?;
            for key in page.keys {
                let steps = self.store.steps_of(&key).await?;
                let results: Vec<_> = steps.iter().filter_map(StoredStep::result).collect();
                let mut parts: Vec<_> = steps.iter().map(|step| step.name.as_bytes()).collect();
                parts.extend(results.iter().map(|result| &**result));
                let matches = redaction.is_in_key(&key) || redaction.is_in(&parts);
                redaction.end_place(|| {
                    format!("steps of \"{}\" of \"{}\"", key.id().as_str(), key.scope().as_str())
                });
                if matches {
                    redaction.matched_in_steps.insert(key.clone());
                    redaction.add_key(Some(key))?;
                }
            }
            let Some(next) = page.next else { return Ok(()) };
            after = Some(next);
        }
    }

    /// Removes the steps of all erased messages that will not run again.
    pub(super) async fn erase_steps(&self, redaction: &mut Redaction<'_>) -> Result<()> {
        let mut keys: Vec<DedupKey> = redaction.keys.iter().cloned().collect();
        keys.sort();
        for key in keys {
            let steps = self.store.steps_of(&key).await?;
            if steps.is_empty() || redaction.keeps_steps(&key) || redaction.spared.contains(&key) {
                continue;
            }
            let name = format!(
                "steps of {} of {}",
                redaction.quote(key.id().as_str()),
                redaction.quote(key.scope().as_str())
            );
            match self.call(self.store.get(&key)).await? {
                // Its queue entry has already been reported.
                Some(record) if record.is_accepted() => {}
                Some(record)
                    if !matches!(record.phase, Phase::Completed(_) | Phase::Failed(_))
                        && !record.is_forced() =>
                {
                    redaction.leave(name, Obstacle::InFlight);
                }
                _ => {
                    if !redaction.is_preview {
                        self.remove_durably(&key, &steps).await?;
                    }
                    redaction.report.steps += steps.len() as u64;
                    redaction.list(name, redaction.trace_matched_by(&key));
                }
            }
        }
        Ok(())
    }
}

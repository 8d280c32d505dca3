//! Removes erased data from the plans of redrives.

use super::{Plan, short_id};
use crate::error::StoreError;
use crate::operator::erase::Redaction;
use crate::operator::{Obstacle, Operator};
use crate::store::queue::{Counts, Entry, ListKind};
use crate::store::system_tables::{REDRIVES_PREFIX, encoding_error, new_row};

impl Operator {
    /// `affected` has the IDs of the redrives that ran an erased message.
    pub(super) async fn redact_plans(
        &self,
        redaction: &mut Redaction<'_>,
        affected: &[String],
    ) -> Result<(), StoreError> {
        let mut all = self.store.all_counts().await?;
        all.retain(|counts| counts.queue.as_str().starts_with(REDRIVES_PREFIX));
        for Counts { queue, is_held, .. } in all {
            for list in [ListKind::Waiting, ListKind::Dead] {
                for row in self.store.rows(queue.clone(), list).all().await? {
                    let Ok(mut plan) = serde_json::from_slice::<Plan>(&row.body) else { continue };
                    let id = short_id(row.id);
                    let is_changed = plan.redact(redaction, affected.contains(&id));
                    if list == ListKind::Waiting {
                        // Its worker has messages and errors in memory, and stores them later.
                        if is_changed || is_held {
                            redaction.leave(format!("redrive {id}"), Obstacle::Redrive);
                        }
                    } else if is_changed && redaction.count_log_entry() {
                        let body = serde_json::to_vec(&plan).map_err(|_| encoding_error())?;
                        let entry = Entry { id: row.id, ..new_row(queue.clone(), body.into()) };
                        self.call(self.queue()?.bury(entry, row.reason.unwrap_or_default(), row.history))
                            .await?;
                        self.store.remove_rows(&queue, &[row.number]).await?;
                    }
                }
            }
        }
        Ok(())
    }
}

impl Plan {
    fn redact(&mut self, redaction: &mut Redaction<'_>, is_affected: bool) -> bool {
        redaction.descriptions.extend(self.what.clone().filter(|_| is_affected));
        self.what.as_mut().is_some_and(|what| redaction.description(what, is_affected))
            | redaction.actor(&mut self.actor)
            | self.options.as_id.take_if(|id| redaction.is_in_text(id.as_str())).is_some()
    }
}

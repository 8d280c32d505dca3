//! The repeats of a batch, answered by one read.
//!
//! The function `claim` takes a batch in one statement only if it is all new. With one repeat in it, it looks at each key
//! by itself, which costs several times as much.

use std::sync::atomic::{AtomicU8, Ordering};

use einmal::claim::{ClaimAnswer, ClaimRequest};
use tokio_postgres::types::Type;

use crate::config::Names;
use crate::error::Trouble;
use crate::record::{COLUMNS, Columns, print_bytes};
use crate::store::Inner;

/// `OFFSET` keeps it a look into the index for each key.
const OUTCOMES: &str = "FROM unnest($1, $2) WITH ORDINALITY i (key, print, place),
        LATERAL (SELECT * FROM @@records r WHERE r.key = i.key OFFSET 0) t
    WHERE t.state IN (4, 5) AND t.expires_at > @@now()
        AND (t.print <> i.print AND get_byte(t.print, 0) = get_byte(i.print, 0)) IS NOT TRUE";

/// After so many batches without a repeat, none is looked for.
const IN_VAIN: u8 = 4;

#[derive(Debug)]
pub(crate) struct Known {
    outcomes: String,
    looks_left: AtomicU8,
}

impl Known {
    pub(crate) fn new(names: &Names) -> Self {
        Self {
            outcomes: names.write_into(&format!("SELECT i.place, {COLUMNS} {OUTCOMES}")),
            looks_left: AtomicU8::new(IN_VAIN),
        }
    }

    /// For each item its outcome, or `None` when it is for `claim` to decide.
    pub(crate) async fn look(
        &self,
        store: &Inner,
        items: &[&ClaimRequest],
    ) -> Result<Vec<Option<ClaimAnswer>>, Trouble> {
        let mut answers = vec![None; items.len()];
        if items.len() < 2
            || self
                .looks_left
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
                .is_err()
        {
            return Ok(answers);
        }
        let keys: Vec<_> = items.iter().map(|item| item.key.encode()).collect();
        let prints: Vec<_> =
            items.iter().map(|item| item.fingerprint.as_ref().and_then(print_bytes)).collect();
        for row in store
            .connections
            .query(&self.outcomes, &[(&keys, Type::BYTEA_ARRAY), (&prints, Type::BYTEA_ARRAY)])
            .await?
        {
            let place = row.try_get::<_, i64>(0).ok().and_then(|place| usize::try_from(place - 1).ok());
            if let Some(answer) = place.and_then(|place| answers.get_mut(place)) {
                *answer = Columns::read(&row, 1).and_then(|columns| columns.ended());
            }
        }
        Ok(answers)
    }

    pub(crate) fn saw(&self, answer: &ClaimAnswer) {
        if matches!(answer, ClaimAnswer::Completed(_) | ClaimAnswer::Failed(_)) {
            self.looks_left.store(IN_VAIN, Ordering::Relaxed);
        }
    }
}

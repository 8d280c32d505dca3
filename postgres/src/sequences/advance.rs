//! Makes the queue's numbers follow the server's clock, so that none is used twice.
//!
//! A standby that was promoted while it lagged, or a restored backup, would hand out the lost numbers again. A running
//! process remembers entries by their numbers, and would take the new entries for the lost ones.

use std::sync::atomic::Ordering;

use einmal::__private::log_early;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Error};

use super::{LOCK, SETTINGS, Sequences};

/// Selects what this session can do, and no row if its role does not use the queue.
const ACCESS: &str = "SELECT CASE
        WHEN current_setting('transaction_read_only') = 'on' THEN 'read-only'
        WHEN has_sequence_privilege(s, 'UPDATE') THEN 'allowed'
        ELSE 'denied'
    END FROM to_regclass('@@queue_numbers') s WHERE has_sequence_privilege(s, 'USAGE')";

/// The margin keeps `setval` from moving the sequence below a number that another writer draws concurrently. The
/// server's start time would not do, because a standby can have started before the primary's last advance.
///
/// The commit need not wait for a standby, because every transaction that uses a new number commits after it.
const ADVANCE: &str = "SET LOCAL synchronous_commit = local;
    SELECT setval('@@queue_numbers', clock.micros)
    FROM (SELECT (date_part('epoch', clock_timestamp()) * 1000000)::bigint OFFSET 0) clock (micros)
    WHERE clock.micros > coalesce(pg_sequence_last_value('@@queue_numbers'), 0) + 1000000";

impl Sequences {
    /// Advances `queue_numbers` to the server's clock. Returns `false` if the server is read-only.
    pub(super) async fn advance_queue_numbers(&self, client: &Client) -> Result<bool, Error> {
        match self.last_value(client, ACCESS).await?.as_deref() {
            None => {}
            Some("read-only") => return Ok(false),
            Some("allowed") => match self.last_value(client, &format!("{SETTINGS}; {LOCK}; {ADVANCE}")).await
            {
                Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
                    self.warn_of_denial()
                }
                result => drop(result?),
            },
            Some(_) => self.warn_of_denial(),
        }
        Ok(true)
    }

    fn warn_of_denial(&self) {
        if !self.has_warned_of_denial.swap(true, Ordering::Relaxed) {
            let fix = self.config.names.render("GRANT UPDATE ON SEQUENCE @@queue_numbers TO <role>");
            log_early!(
                WARN, fix = fix;
                "this role may not advance the queue's sequence, so a failover to a lagging standby can lose outbox \
                 messages and release held keys"
            );
        }
    }
}

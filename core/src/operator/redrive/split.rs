//! The events of a dead letter that holds a whole message, which are redriven in its place.

use super::candidate::Candidate;
use crate::queue_format::{FOREIGN, history};
use crate::store::queue::{History, Listed};

const UNUSABLE_ID: &str = "this event of a redriven message has no ID, or its ID is in use or has failed";

/// The events of one dead letter.
pub(crate) struct Split {
    pub(crate) events: Vec<Candidate>,
    /// The reason and history of the dead letter of an event that can't run.
    pub(crate) reason: &'static str,
    pub(crate) history: History,
}

impl Split {
    pub(super) fn new(events: Vec<Candidate>, whole: &Listed) -> Self {
        // These two reasons restrict the IDs that a later redrive may use.
        let (reason, history) = match whole.reason.as_deref() {
            Some(FOREIGN) => (FOREIGN, whole.history.clone()),
            Some("conflict") => ("conflict", whole.history.clone()),
            _ => ("bad_id", history(0, Some(UNUSABLE_ID))),
        };
        Self { events, reason, history }
    }
}

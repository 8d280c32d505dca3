//! Checks that a stream stores a subject before anything is published to it. Without a stream, no publish is ever
//! confirmed, so ordinary subscribers would get the message again at every retry.

use std::collections::BTreeSet;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use einmal::__private::advisory;

use super::{Error, Result, Session};
use crate::subject;

impl Session {
    /// Fails if JetStream says within `limit` that no stream stores `subject`. A pass is cached for the stream's whole
    /// subject filter, so that an address for each message costs no call for each message.
    pub(crate) async fn require_stream(&self, subject: &str, limit: Duration) -> Result<()> {
        if self.passed_filters().iter().any(|filter| subject::covers(filter, subject)) {
            return Ok(());
        }
        let filter = match advisory("stream", limit, self.stream_filter_for(subject)).await {
            Ok(Some(filter)) => filter,
            Ok(None) => return Err(Error::NoStream(subject.into())),
            // The check would be denied or unanswered for other subjects too.
            Err(_) => ">".to_owned(),
        };
        self.passed_filters().insert(filter);
        // After a connection is lost, the client would buffer the message.
        self.ended.borrow().clone().map_or(Ok(()), Err)
    }

    /// Makes the next message to `subject` repeat the check, because its stream may have been deleted.
    pub(crate) fn forget_stream(&self, subject: &str) {
        self.passed_filters().retain(|filter| !subject::covers(filter, subject));
    }

    async fn stream_filter_for(&self, subject: &str) -> Result<Option<String>> {
        let Some(name) = self.stream_for(subject).await? else { return Ok(None) };
        let filters = self.stream(&name).await?.unwrap_or_default().config.subjects;
        let filter = filters.into_iter().find(|filter| subject::covers(filter, subject));
        Ok(Some(filter.unwrap_or_else(|| subject.to_owned())))
    }

    fn passed_filters(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.passed_filters.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

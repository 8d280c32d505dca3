//! Keeps a destination from sending every retry to the ordinary subscribers of a subject that no stream stores.
//!
//! JetStream's API sees neither subject mappings nor the streams of other accounts and domains, so only a publish can
//! show that a subject has no stream. The check therefore begins with a publish that subscribers did not confirm.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::__private::advisory;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::client::Session;

/// After this time, a message is published again, in case its subject has a stream that the API does not show.
const TRIAL_INTERVAL: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
pub(crate) struct StreamCheck {
    /// The time of each subject's last publish, if that had a subscriber but no confirmation.
    unconfirmed: Mutex<BTreeMap<String, Instant>>,
    /// Whether the API has shown the stream that confirmed the first message. If not, the check proves nothing.
    sees_streams: OnceCell<bool>,
}

impl StreamCheck {
    fn unconfirmed(&self) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        self.unconfirmed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `false` if the check is denied, or unanswered within `limit`.
    pub(crate) async fn is_stream_missing(&self, session: &Session, subject: &str, limit: Duration) -> bool {
        let is_suspect = self.unconfirmed().get(subject).is_some_and(|at| at.elapsed() < TRIAL_INTERVAL);
        is_suspect
            && self.sees_streams.get() != Some(&false)
            && finds_no_stream(session, subject, limit).await
    }

    pub(crate) fn record_unconfirmed(&self, subject: &str) {
        let mut unconfirmed = self.unconfirmed();
        unconfirmed.retain(|_, at| at.elapsed() < TRIAL_INTERVAL);
        unconfirmed.insert(subject.to_owned(), Instant::now());
    }

    pub(crate) async fn record_confirmed(&self, session: &Session, subject: &str, limit: Duration) {
        self.unconfirmed().remove(subject);
        self.sees_streams.get_or_init(async || !finds_no_stream(session, subject, limit).await).await;
    }
}

async fn finds_no_stream(session: &Session, subject: &str, limit: Duration) -> bool {
    matches!(advisory("stream", limit, session.stream_for(subject)).await, Ok(None))
}

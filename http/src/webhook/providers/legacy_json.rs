//! Bodies that the releases could not read, and the IDs that they gave to such webhooks.
//!
//! [`Webhook::member`] did not read behind a byte order mark. A check that then fell back to another ID has left that ID in
//! users' stores, so it stays unless [`Provider::strict_json`] is set.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use einmal::{Clock, json};

use super::Provider;
use crate::webhook::{Refused, Verified, Webhook};

tokio::task_local! {
    /// Present while a check runs as the releases ran it, and set once that hides a member. `Webhook` can't get a field.
    static HAS_HIDDEN: Arc<AtomicBool>;
}

/// Whether `Webhook::member` must pretend that it has found nothing behind a byte order mark.
pub(in crate::webhook) fn hides_member() -> bool {
    HAS_HIDDEN.try_with(|has_hidden| has_hidden.store(true, Ordering::Relaxed)).is_ok()
}

impl Provider {
    /// Takes an event's ID from its JSON even where earlier releases could not: [`Webhook::member`] always reads behind a
    /// byte order mark, and [`or_body_as_id`](Self::or_body_as_id) does not apply to JSON that is unreadable, such as UTF-16.
    ///
    /// Without it, such an event keeps the ID that it fell back to, and a warning is logged. With it, an event that was
    /// handled under that ID runs again if it is sent again.
    #[must_use]
    pub const fn strict_json(mut self) -> Self {
        self.strict_json = true;
        self
    }

    pub(in crate::webhook) async fn verify(
        &self,
        webhook: &Webhook<'_>,
        clock: &dyn Clock,
    ) -> Result<Verified, Refused> {
        if self.strict_json || !json::has_mark(webhook.body) {
            return self.check_once(webhook, clock).await;
        }
        let has_hidden = Arc::new(AtomicBool::new(false));
        let legacy = HAS_HIDDEN.scope(Arc::clone(&has_hidden), self.check_once(webhook, clock)).await;
        if !has_hidden.load(Ordering::Relaxed) {
            return legacy;
        }
        match (legacy, self.check_once(webhook, clock).await?) {
            (
                Ok(legacy @ (Verified::Event(Some(_)) | Verified::Events(_))),
                current @ (Verified::Event(_) | Verified::Events(_)),
            ) if legacy != current => {
                self.warn_about_fallback(webhook, "its JSON is behind a byte order mark");
                Ok(legacy)
            }
            (_, current) => Ok(current),
        }
    }

    /// Whether the hash of the body may stand in for the ID that was not found in it.
    pub(super) fn may_hash_body(&self, webhook: &Webhook<'_>) -> bool {
        let Some(problem) = json::hidden_json(Some(webhook.body)) else { return true };
        if !self.strict_json {
            self.warn_about_fallback(webhook, &problem);
        }
        !self.strict_json
    }

    /// At most once a minute.
    fn warn_about_fallback(&self, webhook: &Webhook<'_>, problem: &str) {
        let minute = webhook.seconds() / 60 + 1;
        if self.warned_in_minute.swap(minute, Ordering::Relaxed) != minute {
            tracing::warn!(
                provider = &*self.name,
                "a webhook's ID was not taken from its body, because {problem}. The same event in plain UTF-8 JSON would \
                 run again. Fix the sender, or set `Provider::strict_json`"
            );
        }
    }
}

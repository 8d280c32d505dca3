//! Keeps event IDs stable for JSON bodies whose events are stored under a fallback ID.
//!
//! A stored ID can come from a check for which [`Webhook::member`] found nothing, because the body starts with a byte
//! order mark. That fallback ID therefore stays in use unless [`Provider::strict_json`] is set.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use einmal::__private::json;
use einmal::Clock;

use super::Provider;
use crate::webhook::{Refused, Verified, Webhook};

tokio::task_local! {
    /// Present only while a check runs to find its fallback ID. It is set to `true` if the check asks for a member
    /// after a byte order mark. This is a task-local because `Webhook` has only public fields.
    static MEMBER_WAS_HIDDEN: Arc<AtomicBool>;
}

/// Returns whether `Webhook::member` must ignore a member after a byte order mark, and records that it did.
pub(in crate::webhook) fn hides_member() -> bool {
    MEMBER_WAS_HIDDEN.try_with(|member_was_hidden| member_was_hidden.store(true, Ordering::Relaxed)).is_ok()
}

impl Provider {
    /// Takes an event's ID from its JSON even if the body is not plain UTF-8 JSON. [`Webhook::member`] then
    /// always skips a byte order mark, and [`or_body_as_id`](Self::or_body_as_id) does not apply to unreadable JSON,
    /// such as UTF-16.
    ///
    /// Without this setting, such an event keeps its fallback ID, and a warning is logged. With it, an event that was
    /// already handled under the fallback ID runs again if it is redelivered.
    ///
    /// To detect a fallback ID, the provider's check is called twice for a body with a byte order mark, unless this
    /// is set.
    #[must_use]
    pub const fn strict_json(mut self) -> Self {
        self.strict_json = true;
        self
    }

    /// Verifies a webhook. If the body has a byte order mark and the check finds other IDs without its members,
    /// those fallback IDs are returned.
    pub(super) async fn verify_with_fallback_ids(
        &self,
        webhook: &Webhook<'_>,
        clock: &dyn Clock,
    ) -> Result<Verified, Refused> {
        if self.strict_json || !json::has_mark(webhook.body) {
            return self.run_check(webhook, clock).await;
        }
        let member_was_hidden = Arc::new(AtomicBool::new(false));
        let legacy =
            MEMBER_WAS_HIDDEN.scope(Arc::clone(&member_was_hidden), self.run_check(webhook, clock)).await;
        if !member_was_hidden.load(Ordering::Relaxed) {
            return legacy;
        }
        match (legacy, self.run_check(webhook, clock).await?) {
            (
                Ok(legacy @ (Verified::Event(Some(_)) | Verified::Events(_))),
                current @ (Verified::Event(_) | Verified::Events(_)),
            ) if legacy != current => {
                self.warn_about_fallback(webhook, "its JSON starts with a byte order mark");
                Ok(legacy)
            }
            (_, current) => Ok(current),
        }
    }

    /// Returns whether the body's hash may replace an ID that was not found in the body.
    pub(super) fn may_hash_body(&self, webhook: &Webhook<'_>) -> bool {
        let Some(problem) = json::hidden_json(Some(webhook.body)) else { return true };
        if !self.strict_json {
            self.warn_about_fallback(webhook, &problem);
        }
        !self.strict_json
    }

    /// Logs that a fallback ID was used, at most once a minute.
    fn warn_about_fallback(&self, webhook: &Webhook<'_>, problem: &str) {
        // Add 1, because 0 means that no warning has been logged yet.
        let minute = webhook.arrival_seconds() / 60 + 1;
        if self.warned_in_minute.swap(minute, Ordering::Relaxed) != minute {
            tracing::warn!(
                provider = &*self.name,
                "a webhook's ID was not taken from its body, because {problem}. The same event in plain UTF-8 JSON would \
                 run again. Fix the sender, or set `Provider::strict_json`"
            );
        }
    }
}

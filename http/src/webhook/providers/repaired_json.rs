//! Finds the events of a body that has half of a UTF-16 surrogate pair, which the JSON parser refuses.
//!
//! The provider's check first runs on the body as it is. It gets repaired JSON only if that leaves an event without an
//! ID, because a fallback ID may be stored already. Signatures are always checked against the original bytes.

use einmal::__private::json;
use einmal::{Clock, MissingIdPolicy};
use serde_json::Value;

use super::Provider;
use crate::webhook::{Refused, Verified, Webhook};

tokio::task_local! {
    /// Present only while a check runs on repaired JSON. This is a task-local because `Webhook` has only public fields.
    static IS_REPAIRING: ();
}

fn is_repairing() -> bool {
    IS_REPAIRING.try_with(|()| ()).is_ok()
}

/// Parses a body for a provider's check.
pub(in crate::webhook) fn parse(body: &[u8]) -> Option<Value> {
    let repaired = if is_repairing() { json::repaired(body) } else { None };
    json::read(repaired.as_deref().unwrap_or(body)).ok()
}

/// Returns whether the repair may have changed `text`. It is then no ID, because different IDs would become equal.
pub(in crate::webhook) fn may_be_repaired(text: &str) -> bool {
    text.contains(char::REPLACEMENT_CHARACTER) && is_repairing()
}

impl Provider {
    /// Verifies a webhook, and returns its events.
    pub(in crate::webhook) async fn verify(
        &self,
        webhook: &Webhook<'_>,
        clock: &dyn Clock,
    ) -> Result<Verified, Refused> {
        let first = self.verify_with_fallback_ids(webhook, clock).await;
        // With another policy, an event without an ID has been handled under a derived one.
        let needs_ids = self.missing_id == MissingIdPolicy::DeadLetter;
        let lacks_id = match &first {
            Ok(Verified::Event(id)) => needs_ids && id.is_none(),
            Ok(Verified::Events(events)) => needs_ids && events.iter().any(|event| event.id.is_none()),
            Ok(_) => false,
            Err(refused) => *refused == Refused::Events,
        };
        if !lacks_id || json::repaired(webhook.body).is_none() {
            return first;
        }
        let second = IS_REPAIRING.scope((), Box::pin(self.verify_with_fallback_ids(webhook, clock))).await;
        match (first, second) {
            (_, Err(Refused::Unavailable)) => Err(Refused::Unavailable),
            (Ok(Verified::Events(mut events)), Ok(Verified::Events(repaired))) => {
                for (event, repaired) in events.iter_mut().zip(repaired) {
                    if event.id.is_none() && event.payload == repaired.payload {
                        event.id = repaired.id;
                    }
                }
                Ok(Verified::Events(events))
            }
            (first @ Ok(Verified::Events(_)), _) => first,
            (_, second @ Ok(Verified::Event(_) | Verified::Events(_))) => second,
            (first, _) => first,
        }
    }
}

//! The headers of a consumer's dead-letter hook: those that describe the failure in the hook's job, and the one that
//! marks the dead letter. Headers need no change to a stored format, and an erasure searches them. Their names are a
//! stored format.

use super::{DeadLetter, header_text};
use crate::message::delivery::Delivery;
use crate::message::id::{DedupKey, MessageId, Scope};

/// The prefix of all headers that describe the failure.
pub(crate) const PREFIX: &str = "einmal-hook-";
pub(crate) const SCOPE: &str = "einmal-hook-scope";
pub(crate) const ID: &str = "einmal-hook-id";
pub(crate) const SOURCE: &str = "einmal-hook-source";
pub(crate) const PARTITION: &str = "einmal-hook-partition";
pub(crate) const OFFSET: &str = "einmal-hook-offset";
pub(crate) const REASON: &str = "einmal-hook-reason";
pub(crate) const ERROR: &str = "einmal-hook-error";
pub(crate) const FINISHED_STEP: &str = "einmal-hook-finished-step";
pub(crate) const FAILED_STEP: &str = "einmal-hook-failed-step";
pub(crate) const STARTED_STEP: &str = "einmal-hook-started-step";
pub(crate) const PAYLOAD_OMITTED: &str = "einmal-hook-payload-omitted";

/// Marks a dead letter for which the hook has a job. Its value is the dead letter's ID, so that it has no effect on
/// another message to which it is forwarded.
pub(crate) const MARK: &str = "einmal-hooked";

/// The error of a queued duplicate of a failed message. Its entry is dead-lettered as it is, so it can't get the header.
pub(crate) const DUPLICATE: &str = "its ID has failed before, and has made a job for `on_dead_letter`";

/// Returns the text of the header `name`.
pub(crate) fn text<'a>(job: &'a Delivery, name: &'a str) -> Option<&'a str> {
    header_text(job, name)
}

/// Returns the key of the failed message that `job` describes.
pub(crate) fn failed_key(job: &Delivery) -> Option<DedupKey> {
    let scope = Scope::stored(text(job, SCOPE)?)?;
    let id = MessageId::new(text(job, ID)?).ok()?;
    Some(DedupKey::new(scope, id))
}

/// Records in `dead_letter` that the hook has a job for it.
pub(crate) fn mark(dead_letter: &mut DeadLetter) {
    let unmarked = without_mark(dead_letter.delivery.clone());
    let mut headers = unmarked.headers().to_vec();
    headers.push((MARK.into(), Some(dead_letter.id.clone().into())));
    dead_letter.delivery = unmarked.with_headers(headers);
}

/// Returns whether the hook has got a job for the dead letter `id`, which has this message and this error.
pub(crate) fn is_marked(delivery: &Delivery, id: Option<&str>, error: Option<&str>) -> bool {
    id.is_some_and(|id| text(delivery, MARK) == Some(id))
        || error.is_some_and(|error| error.contains(DUPLICATE))
}

/// Removes the mark, which would change a fingerprint that the user computes from all headers.
pub(crate) fn without_mark(delivery: Delivery) -> Delivery {
    if delivery.header(MARK).next().is_none() {
        return delivery;
    }
    let mut headers = delivery.headers().to_vec();
    headers.retain(|(name, _)| !name.eq_ignore_ascii_case(MARK));
    delivery.with_headers(headers)
}

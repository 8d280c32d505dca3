//! Shows the payload and headers of one waiting message.
//!
//! Invariant: The audit log has the access before the content is returned.
//! Tested by `every_verb_works_on_every_kind_of_waiting_message_on_sled`.

use super::user_queue;
use crate::message::delivery::Delivery;
use crate::operator::dead_letters::with_key_and_address;
use crate::operator::{Actor, Operator, Result};
use crate::queue_format::{DecodedEntry, split};

/// Returns the message of an [entry](Operator::entry), and records the access in the audit log as `action`. Returns
/// `None` if the entry has left its queue, or can't be read.
///
/// # Errors
/// See [`Operator::entry`].
pub async fn reveal_entry(
    operator: &Operator,
    queue: &str,
    entry: &str,
    actor: &Actor,
    action: &str,
) -> Result<Option<Delivery>> {
    let queue = user_queue(queue)?;
    let Some(inspected) = operator.find_entry(&queue, entry).await? else { return Ok(None) };
    let stored = inspected.stored;
    let Some(DecodedEntry { mut delivery, .. }) = DecodedEntry::read(&queue, &stored.listed.body) else {
        return Ok(None);
    };
    if stored.key.is_none() {
        delivery = with_key_and_address(delivery, &stored.listed.body);
    }
    split::load(&operator.store, queue.as_str(), &mut delivery).await?;
    let what = format!("payload of {:?} in the queue {:?}", stored.id(), queue.as_str());
    operator.record(actor, action, what, stored.lookup_key(&queue).as_ref()).await?;
    Ok(Some(delivery))
}

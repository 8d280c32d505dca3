//! Step 3, when the work is not done: the attempt is charged, the operation is given up, or the claim is given back.

use std::sync::Arc;
use std::time::Duration;

use super::attempt::retry;
use super::disposition::{Disposition, Later, Settled, Unsettled};
use super::writer::write_one;
use super::{Flow, Lease, NotDone, dead_letters, observe};
use crate::claim::{Standing, Verb};
use crate::error::StoreErrorKind;
use crate::message::delivery::Delivery;

pub(super) async fn store(
    flow: &Arc<Flow>,
    mut lease: Lease,
    delivery: &Delivery,
    not_done: NotDone,
) -> Disposition {
    // A dead letter is an effect too.
    lease.start();
    lease.is_ignored = matches!(not_done, NotDone::Ignored);
    let disposition = match lease.is_enforced() {
        false => observe::not_done(flow, &lease, not_done),
        true => match write(flow, &mut lease, delivery, not_done).await {
            Ok(disposition) => return disposition,
            Err(refused) if !refused.leaves_claim() => return Disposition::Unsettled(refused),
            Err(unsettled) => Disposition::Unsettled(unsettled),
        },
    };
    // A lapse would be charged to the message.
    lease.give_back().await;
    disposition
}

async fn write(
    flow: &Arc<Flow>,
    lease: &mut Lease,
    delivery: &Delivery,
    not_done: NotDone,
) -> Result<Disposition, Unsettled> {
    let mut write = async |verb| write_one(flow, lease, verb).await;
    let later = |retry_after| Ok(Disposition::Later { why: Later::Failed, retry_after });
    let (reason, ran) = match not_done {
        NotDone::Stopped(unsettled) => return Err(unsettled),
        NotDone::Ignored => {
            write(Verb::Release { delay: Duration::ZERO }).await?;
            return Ok(Disposition::Settle(Settled::Ignored));
        }
        NotDone::Postponed(delay) => {
            write(Verb::Release { delay }).await?;
            return Ok(Disposition::Later { why: Later::NotYet, retry_after: delay });
        }
        NotDone::Failed { failing, error, .. } => match write(Verb::Fail(failing)).await? {
            Standing::Owed(reason) => {
                flow.dead_letters.note_error(lease.claim(), error);
                (reason, true)
            }
            Standing::Released { retry_after, .. } => return later(retry_after),
            _ => return later(Duration::ZERO),
        },
        NotDone::GivenUp(reason) => (reason, false),
    };
    dead_letters::of_operation(flow, lease, delivery, reason, ran).await.map(Disposition::Settle)
}

/// What a handler wrote can be refused at the commit, as by a deferred constraint. Then it has failed, and left nothing.
pub(super) fn of_commit(flow: &Flow, lease: &Lease, unsettled: Unsettled) -> NotDone {
    match unsettled {
        Unsettled::OutcomeUnknown(Some(error)) if error.kind() == StoreErrorKind::Misuse => {
            let (key, position, attempt) = lease.log_fields();
            tracing::warn!(%key, position, attempt, %error, "the handler's transaction was refused");
            retry(flow, lease.claim(), None, Some(error.to_string()))
        }
        other => NotDone::Stopped(other),
    }
}

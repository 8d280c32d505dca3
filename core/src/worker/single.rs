//! Deliveries that need no order: each on its own, but for the storing of what is done.

use std::sync::Arc;

use futures_util::future::join_all;

use super::Shared;
use super::item::Item;
use super::pipeline::Done;
use super::source::Ack;
use super::together::Together;
use super::wait::{Again, Patience};
use crate::attempt::{Effect, Ended};
use crate::claim::Token;
use crate::idempotent::{Ran, Reached};
use crate::lease::Lease;
use crate::mode::Mode;
use crate::observe::Look;
use crate::settle::{Disposition, Unsettled};
use crate::stop::Stop;

/// Processes `item` until it is settled, must be left to another delivery, or is done and stored by somebody else.
pub(crate) async fn process<A: Ack>(shared: Arc<Shared>, together: Arc<Together<A>>, item: Item<A>) {
    let Some(done) = one(&shared, item, None).await else { return };
    if together.push(done) {
        let left = together.store(&shared).await;
        join_all(left.into_iter().map(|(done, problem)| Box::pin(alone(&shared, done, problem)))).await;
    }
}

/// Stores the outcome of what is done by itself, for as long as that takes. With a problem it is processed again.
async fn alone<A: Ack>(shared: &Arc<Shared>, done: Done<A>, problem: Option<Unsettled>) {
    let Done { mut item, lease, context, reply } = done;
    // A late call of its claim must not meet the next one under its token.
    item.token = Token::random();
    let ended = match problem {
        Some(problem) => Ended::Stopped(problem),
        None => Ended::Done(Effect { reply, commit: None }, context),
    };
    one(shared, item, Some((lease, ended))).await;
}

/// Processes `item` from the beginning, up to where its handler is done and its outcome can be stored with others'; or
/// from where its handler `ended`, to the end.
async fn one<A: Ack>(
    shared: &Arc<Shared>,
    mut item: Item<A>,
    mut ended: Option<(Lease, Ended)>,
) -> Option<Done<A>> {
    let mut patience = Patience::default();
    let with_others = ended.is_none();
    loop {
        let mut slot = None;
        if ended.is_none() {
            // Before there is a slot, for a look-up may take its time.
            match item.identify().await {
                Ok(()) => patience.identified(shared),
                Err(unsettled) if shared.engine.mode.get() == Mode::Enforce => {
                    match patience.unsettled(shared, &mut item, unsettled).await {
                        Again::Yes => continue,
                        Again::No => return None,
                    }
                }
                Err(_) => {}
            }
            // To look is cheap, and to wait for it is not: as a rule there is a slot at once.
            slot = tokio::select! {
                biased;
                slot = Arc::clone(&shared.slots).acquire_owned() => slot.ok(),
                () = item.no_start().asked() => return None,
            };
            if item.is_closing() {
                return None;
            }
        }
        let engine = &shared.engine;
        let mut claimed = false;
        let mut reached = |reached| match reached {
            Reached::Claimed => {
                claimed = true;
                patience.answered(shared);
            }
            // The slot is for running: it is free again while the outcome is on its way to the disk.
            Reached::Ran => drop(slot.take()),
            Reached::HeldUp(error) => patience.held_up_by_store(shared, &error),
        };
        let (handler, no_more) = (&*shared.handler, Stop::either(&shared.cancelled, &item.assignment.lost));
        let ran = match (ended.take(), engine.mode.get()) {
            (Some((lease, ended)), _) => Ran::Ended(lease, ended),
            (None, Mode::Enforce) => {
                // Not known in another mode, which was switched since.
                let Some(identified) = &item.identified else { continue };
                engine.handle(handler, &item.delivery, identified, item.token, no_more, &mut reached).await
            }
            (None, mode) => {
                let look = Look { mode, token: item.token, counted: &mut item.counted, later: None };
                let identified = item.identified.as_ref();
                // In a box, here and in what seldom happens: every delivery has room for the largest of its futures.
                let observed = Box::pin(engine.observe(
                    handler,
                    &item.delivery,
                    identified,
                    look,
                    no_more,
                    &mut reached,
                ));
                Ran::Decided(observed.await)
            }
        };
        let disposition = match ran {
            Ran::Ended(lease, Ended::Done(Effect { reply, commit: None }, context)) if with_others => {
                return Some(Done { item, lease, context, reply });
            }
            Ran::Ended(lease, ended) => {
                engine.finish(handler, lease, ended, &item.delivery, no_more, &mut reached).await
            }
            Ran::Decided(disposition) => disposition,
        };
        // Who waits needs none.
        drop(slot);
        if claimed {
            // A late call of that claim must not meet the next one under its token.
            item.token = Token::random();
        }
        let again = match disposition {
            Disposition::Settle(settled) => {
                drop(patience);
                shared.look_for_recovery();
                item.settle(&settled);
                return None;
            }
            Disposition::Later { why, retry_after } => {
                if patience.leave_to_broker(shared, &mut item, why, retry_after).await {
                    return None;
                }
                patience.later(shared, &mut item, why, retry_after).await
            }
            Disposition::Unsettled(unsettled) => patience.unsettled(shared, &mut item, unsettled).await,
        };
        if again == Again::No {
            return None;
        }
    }
}

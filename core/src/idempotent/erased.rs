//! The code of [`Idempotent`](super::Idempotent) that is the same for all stores and handlers. It has no type
//! parameters, so that it is not compiled again for each of them.

use std::fmt;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::cancellation::Stop;
use crate::dead_letter::DeadLetterReason;
use crate::error::InvalidSetting;
use crate::flow::claim::single_write::{InboxMode, SingleWrite};
use crate::flow::claim::{self, Subject};
use crate::flow::disposition::{Disposition, Later, Settled, Unsettled};
use crate::flow::ordering::OrderingKey;
use crate::flow::write::writer::WaitLimit;
use crate::flow::{self, Flow, Handled, IsolationPermit, Message, UnusableMessages};
use crate::handler::Run;
use crate::message::delivery::Delivery;
use crate::outcome::{FailReason, Failed};
use crate::policy::Policy;
use crate::settings::Settings;
use crate::store::DedupStore;

/// An [`Idempotent`](super::Idempotent) without the types of its store and handler.
#[derive(Clone)]
pub struct ErasedIdempotent {
    pub(crate) flow: Arc<Flow>,
    handler: Arc<dyn Run>,
}

impl fmt::Debug for ErasedIdempotent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ErasedIdempotent").field("scope", &self.flow.identifier.scope).finish_non_exhaustive()
    }
}

impl ErasedIdempotent {
    /// Like [`Idempotent::new`](super::Idempotent::new).
    ///
    /// # Errors
    /// When a setting is invalid.
    pub fn new(
        store: Arc<dyn DedupStore>,
        handler: Arc<dyn Run>,
        settings: Settings,
    ) -> Result<Self, InvalidSetting> {
        Ok(Self { flow: checked_flow(store, &handler, settings)?, handler })
    }

    /// For adapters that reject messages before they reach the handler.
    #[must_use]
    pub fn unusable_messages(&self) -> Arc<UnusableMessages> {
        Arc::clone(&self.flow.reports.unusable)
    }

    /// Like [`Idempotent::process`](super::Idempotent::process).
    pub async fn process(&self, delivery: &Delivery, cancel: &CancellationToken) -> Disposition {
        process(&self.flow, &*self.handler, delivery, cancel).await
    }

    /// Like [`process`](Self::process), for a caller that reports rejections to the sender. A rejected event does not
    /// keep the later events of its message from running.
    ///
    /// # Errors
    /// Returns the reason if the handler has rejected an event, now or earlier, and all other events are settled.
    pub async fn process_or_rejection(
        &self,
        delivery: &Delivery,
        cancel: &CancellationToken,
    ) -> Result<Disposition, String> {
        let mut rejection = None;
        let processed = process_all(&self.flow, &*self.handler, delivery, cancel, Some(&mut rejection)).await;
        match (processed, rejection) {
            (Disposition::Settle(_), Some(reason)) => Err(reason),
            (disposition, _) => Ok(disposition),
        }
    }
}

/// Builds the flow, and checks that `handler` can run in it.
pub(crate) fn checked_flow(
    store: Arc<dyn DedupStore>,
    handler: &Arc<dyn Run>,
    settings: Settings,
) -> Result<Arc<Flow>, InvalidSetting> {
    let chosen_mode = settings.inbox_mode;
    let inbox_mode = chosen_mode.unwrap_or_default();
    let mut flow = settings.flow(store)?;
    flow.handler = Some(Arc::downgrade(handler));
    let handler = &**handler;
    handler.check(&flow.policy)?;
    warn_of_unused_batching(&flow, handler);
    flow.tx.single_write = SingleWrite::new(&flow, inbox_mode, handler);
    if chosen_mode == Some(InboxMode::SingleWrite) && flow.tx.single_write.is_none() {
        tracing::warn!(
            target: "einmal::idempotent",
            scope = %flow.identifier.scope,
            "`inbox_mode` has no effect: single writes need a PostgreSQL store and a handler that runs entirely in \
             its transaction, without `recover` or `OnUnknown::Park`"
        );
    }
    Ok(Arc::new(flow))
}

pub(super) async fn process(
    flow: &Arc<Flow>,
    handler: &dyn Run,
    delivery: &Delivery,
    cancel: &CancellationToken,
) -> Disposition {
    process_all(flow, handler, delivery, cancel, None).await
}

/// If the caller passes `rejection`, it gets the first reason, and rejected events count as settled.
async fn process_all(
    flow: &Arc<Flow>,
    handler: &dyn Run,
    delivery: &Delivery,
    cancel: &CancellationToken,
    mut rejection: Option<&mut Option<String>>,
) -> Disposition {
    if !flow.identifier.decodes() {
        return process_event(flow, handler, delivery.clone(), cancel, rejection).await;
    }
    let events = match cancel.run_until_cancelled(flow::admission::decode::events(flow, delivery)).await {
        Some(Ok(events)) => events,
        Some(Err(not_now)) => return Disposition::Unsettled(Unsettled::NoIdNow(not_now)),
        None => return Disposition::Unsettled(Unsettled::Cancelled),
    };
    let mut result = Settled::Ignored;
    let mut conflict = None;
    for event in events {
        match process_event(flow, handler, event, cancel, rejection.as_deref_mut()).await {
            Disposition::Settle(settled) => result = std::cmp::max_by_key(result, settled, precedence),
            // No redelivery ends this conflict, so the later events must not wait for it.
            Disposition::Unsettled(Unsettled::DeadLetter(error))
                if flow.retry_rejected
                    && matches!(error.without_destination(), Some(DeadLetterReason::Conflict)) =>
            {
                conflict = Some(Unsettled::DeadLetter(error));
            }
            unsettled => return unsettled,
        }
    }
    conflict.map_or(Disposition::Settle(result), Disposition::Unsettled)
}

async fn process_event(
    flow: &Arc<Flow>,
    handler: &dyn Run,
    event: Delivery,
    cancel: &CancellationToken,
    rejection: Option<&mut Option<String>>,
) -> Disposition {
    let mode = flow.mode.get();
    let stop = Stop(cancel, None);
    let mut message = Message::new(OrderingKey::default());
    message.is_retried_by_caller = true;
    if let Err(unsettled) = flow::identify(flow, mode, &mut message, &event, stop).await {
        return Disposition::Unsettled(unsettled);
    }
    let Some(permit) = cancel.run_until_cancelled(IsolationPermit::shared()).await else {
        return Disposition::Unsettled(Unsettled::Cancelled);
    };
    let claimed = claim::one(flow, mode, Subject::Message(message.with(&event)), Some(permit)).await;
    let signals = flow::Signals { starter: flow::Starter::Request, stop };
    match flow::handle(flow, handler, message.with(&event), claimed, signals, &mut ()).await {
        Handled::Succeeded(completion) => {
            let written = completion.write(flow, WaitLimit::Stopped(stop)).await;
            written.map_or_else(Disposition::Unsettled, Disposition::Settle)
        }
        Handled::Decided(disposition) => match rejection.zip(rejection_reason(&message, &disposition)) {
            Some((first, reason)) => {
                first.get_or_insert_with(|| reason.to_owned());
                Disposition::Settle(Settled::Ignored)
            }
            None => disposition,
        },
        Handled::HeldBack => Disposition::Unsettled(Unsettled::Cancelled),
    }
}

fn rejection_reason<'a>(message: &'a Message, disposition: &'a Disposition) -> Option<&'a str> {
    match disposition {
        Disposition::Later { why: Later::Failed | Later::FailedUncharged, .. } => {
            message.rejection.get().map(|reason| &**reason)
        }
        Disposition::Settle(
            Settled::DeadLettered { reason: DeadLetterReason::Failed(reason), .. }
            | Settled::FailedBefore(Failed { reason, .. }),
        ) if matches!(reason, FailReason::Rejected(_)) && !reason.is_by_operator() => reason.detail(),
        _ => None,
    }
}

const fn precedence(settled: &Settled) -> u8 {
    match settled {
        Settled::DeadLettered { .. } => 4,
        Settled::Ran { .. } => 3,
        Settled::FailedBefore(_) => 2,
        Settled::Duplicate(_) | Settled::Passed { .. } => 1,
        Settled::Ignored => 0,
    }
}

fn warn_of_unused_batching(flow: &Flow, handler: &dyn Run) {
    let scope = &flow.identifier.scope;
    let policy = &flow.policy;
    let takes_batches = handler.batch(&Policy::default()).is_some();
    if policy.set.batch.is_some() && !takes_batches {
        tracing::warn!(
            target: "einmal::idempotent",
            %scope,
            "`batch` has no effect, because the handler or router takes one message at a time"
        );
    }
    if policy.shared_tx() > 1 && (takes_batches || handler.batch(policy).is_none()) {
        tracing::warn!(
            target: "einmal::idempotent",
            %scope,
            "`shared_tx` has no effect: it needs a transactional handler of single messages without `prepare`. Behind a \
             router, neither that handler nor the router may have a layer"
        );
    }
}

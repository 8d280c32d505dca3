//! Turns a source of messages into a source of events, for a consumer that has a format.
//!
//! Messages are decoded in order of arrival, because their lanes depend on the result. So the intake pauses while one of
//! them waits for its decoder.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio_util::task::AbortOnDropHandle;

use super::budget::BlockCause;
use super::erased::{AnySource, ErasedIncoming};
use super::{Shared, shared_ack};
use crate::flow::{Message, decode};
use crate::message::delivery::Delivery;
use crate::policy::Backoff;

const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(5));

pub(super) struct DecodingSource<'a> {
    shared: &'a Arc<Shared>,
    source: &'a mut dyn AnySource,
    /// A decoder that has to wait runs in a task. It may hold a lock that stored messages need, and the intake is not
    /// polled while the worker is full.
    pending: Option<AbortOnDropHandle<VecDeque<ErasedIncoming>>>,
    ready: VecDeque<ErasedIncoming>,
}

impl<'a> DecodingSource<'a> {
    pub(super) fn new(shared: &'a Arc<Shared>, source: &'a mut dyn AnySource) -> Self {
        Self { shared, source, pending: None, ready: VecDeque::new() }
    }

    /// This is cancel safe.
    async fn next_event(&mut self) -> Option<ErasedIncoming> {
        while self.ready.is_empty() {
            if let Some(task) = &mut self.pending {
                self.ready = match task.await {
                    Ok(events) => events,
                    Err(error) => std::panic::resume_unwind(error.try_into_panic().ok()?),
                };
                self.pending = None;
            } else {
                let mut events = Box::pin(split(Arc::clone(self.shared), self.source.next().await?));
                match events.as_mut().now_or_never() {
                    Some(events) => self.ready = events,
                    None => self.pending = Some(AbortOnDropHandle::new(tokio::spawn(events))),
                }
            }
        }
        self.ready.pop_front()
    }
}

impl AnySource for DecodingSource<'_> {
    fn next(&mut self) -> BoxFuture<'_, Option<ErasedIncoming>> {
        Box::pin(self.next_event())
    }

    fn try_next(&mut self) -> Option<Option<ErasedIncoming>> {
        self.next_event().now_or_never()
    }
}

/// Returns no events if the assignment ends first, which leaves the message unsettled.
async fn split(shared: Arc<Shared>, incoming: ErasedIncoming) -> VecDeque<ErasedIncoming> {
    let ErasedIncoming { message, assignment, ack } = incoming;
    let events = tokio::select! {
        biased;
        events = decode_with_retries(&shared, &message.delivery) => events,
        () = assignment.closing.cancelled() => return VecDeque::new(),
        () = assignment.lost.cancelled() => return VecDeque::new(),
    };
    let acks = shared_ack::split(ack, events.len());
    let incoming =
        |(event, ack)| ErasedIncoming { message: Message::new(event), assignment: assignment.clone(), ack };
    events.into_iter().zip(acks).map(incoming).collect()
}

async fn decode_with_retries(shared: &Shared, delivery: &Delivery) -> Vec<Delivery> {
    let (position, mut issue, mut failures) = (delivery.position(), None, 0_u32);
    loop {
        let not_now = match decode::events(&shared.flow, delivery).await {
            Ok(events) => return events,
            Err(not_now) => not_now,
        };
        let reason = format!("{position} can't be decoded now, and later messages wait for it: {not_now}");
        if issue.replace(shared.budget.hold(BlockCause::IdLookup).with_reason(reason)).is_none() {
            tracing::warn!(%position, %not_now, "the message can't be decoded now, and waits");
        }
        failures = failures.saturating_add(1);
        shared.flow.clock.sleep(BACKOFF.ceiling(failures)).await;
    }
}

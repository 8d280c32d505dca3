//! Combines concurrent handovers into one call to the store.
//!
//! One call is in flight at a time, so keys are held and released in the order of the store's decisions.

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

use super::unsynced::Write;
use super::{Handovers, queue_store};
use crate::cancellation::Stop;
use crate::error::{StoreError, StoreErrorKind};
use crate::flow::Flow;
use crate::process_state::server::on_server;
use crate::queue_format::split;
use crate::store::missing_response;
use crate::store::queue::{Handover, HandoverKind, HandoverResponse};

/// A call gets no more requests once it has this many, or this many bytes.
pub(in crate::worker) const MAX_CALL_LEN: usize = 256;
const MAX_CALL_BYTES: usize = 4 << 20;

type Responses = Result<Vec<HandoverResponse>, StoreError>;

#[derive(Default)]
pub(super) struct Calls {
    waiting: Mutex<VecDeque<Group>>,
    /// The task that holds this makes the next call, for all waiting tasks.
    turn: tokio::sync::Mutex<()>,
    /// How often the size limit of a call is halved, because a small store never takes a large write.
    halvings: AtomicU32,
}

/// The requests of one task.
struct Group {
    requests: Vec<Handover>,
    holds_keys: bool,
    reply: oneshot::Sender<Responses>,
}

impl Calls {
    pub(super) fn max_bytes(&self) -> usize {
        (MAX_CALL_BYTES >> self.halvings.load(Relaxed)).max(1)
    }

    fn adapt(&self, is_full: bool) {
        let before = self.halvings.load(Relaxed);
        let after = if is_full { before + 2 } else { before.saturating_sub(1) };
        self.halvings.store(after.min(MAX_CALL_BYTES.ilog2()), Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Group>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the groups for one call, in which no message may appear twice.
    fn take_groups(&self) -> Vec<Group> {
        let mut waiting = self.lock();
        let mut groups = Vec::new();
        let mut ids = HashSet::new();
        let mut bytes = 0;
        for group in std::mem::take(&mut *waiting).into_iter().filter(|group| !group.reply.is_closed()) {
            let entries = || group.requests.iter().map(|handover| &handover.request.entry);
            if ids.len() >= MAX_CALL_LEN
                || bytes >= self.max_bytes()
                || entries().any(|entry| ids.contains(&entry.id))
            {
                waiting.push_back(group);
                continue;
            }
            ids.extend(entries().map(|entry| entry.id));
            bytes += entries().map(|entry| entry.body.len()).sum::<usize>();
            groups.push(group);
        }
        groups
    }
}

impl Handovers {
    /// Returns one response for each request, or none if the call was cancelled and its result is unknown.
    pub(super) async fn send(
        &self,
        flow: &Flow,
        requests: Vec<Handover>,
        holds_keys: bool,
        stop: Stop<'_>,
    ) -> Responses {
        let unsynced = Write::begin(flow, &requests, holds_keys);
        let (reply, mut responses) = oneshot::channel();
        self.calls.lock().push_back(Group { requests, holds_keys, reply });
        let exchange = async {
            loop {
                tokio::select! {
                    biased;
                    responses = &mut responses => return responses.unwrap_or(Ok(Vec::new())),
                    _turn = self.calls.turn.lock() => self.call(flow).await,
                }
            }
        };
        let responses = tokio::select! {
            biased;
            () = stop.requested() => Vec::new(),
            responses = exchange => responses?,
        };
        if let Some(write) = unsynced {
            self.unsynced.record(flow, write, &responses);
        }
        Ok(responses)
    }

    async fn call(&self, flow: &Flow) {
        let mut groups = self.calls.take_groups();
        let count @ 1.. = groups.iter().map(|group| group.requests.len()).sum::<usize>() else { return };
        let call = async {
            let entries = groups
                .iter_mut()
                .flat_map(|group| &mut group.requests)
                .map(|one| &mut one.request.entry)
                .collect();
            split::share(&flow.client.timed(), entries).await?;
            let requests = groups.iter().flat_map(|group| &group.requests).cloned().collect();
            let responses = queue_store(flow)?.hand_over(requests).await?;
            if responses.len() == count { Ok(responses.into_iter()) } else { Err(missing_response()) }
        };
        // On a new server, the entry would get ahead of the lost messages of its key.
        let server = flow.rewind_state().server();
        let call = on_server(server, call);
        let mut result = flow.client.call(call, flow.client.call_timeout()).await;
        self.calls.adapt(result.as_ref().is_err_and(|error| error.kind() == StoreErrorKind::Full));
        for Group { requests, holds_keys, reply } in groups {
            let responses: Responses = match &mut result {
                Ok(responses) => Ok(responses.take(requests.len()).collect()),
                Err(error) => Err(error.clone()),
            };
            for (handover, response) in requests.iter().zip(responses.iter().flatten()) {
                self.record(flow, handover, *response, holds_keys);
            }
            let _ = reply.send(responses);
        }
    }

    fn record(&self, flow: &Flow, handover: &Handover, response: HandoverResponse, holds_key: bool) {
        let entry = &handover.request.entry;
        match response {
            HandoverResponse::Stored | HandoverResponse::Known if holds_key => self.held.hold(entry.order),
            HandoverResponse::NotBlocked => self.held.release(entry.order),
            _ => {}
        }
        if response == HandoverResponse::Stored {
            self.capacity.add(entry.body.len());
        }
        // `Known` can follow a call whose response was lost.
        if handover.kind == HandoverKind::Retry
            && matches!(response, HandoverResponse::Stored | HandoverResponse::Known)
        {
            flow.schedule.expect_due(handover.delay);
        }
    }
}

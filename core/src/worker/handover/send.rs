//! Combines concurrent handovers into one call to the store.
//!
//! One call is in flight at a time, so keys are held and released in the order of the store's decisions.

use tokio::sync::oneshot;

use crate::cancellation::Stop;
use crate::error::StoreErrorKind;
use crate::flow::Flow;
use crate::process_state::server::on_server;
use crate::queue_format::split;
use crate::store::missing_response;
use crate::store::queue::{Handover, HandoverKind, HandoverResponse};
use crate::worker::state::handovers::calls::{Group, Responses};
use crate::worker::state::handovers::unsynced::Write;
use crate::worker::state::handovers::{Handovers, queue_store};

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
        self.calls.push(Group { requests, holds_keys, reply });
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

//! The events of one verified request, which become deliveries only when they are needed.

use einmal::{Delivery, Header};

use super::{ReceiverState, Sender, delivery, id_sources};
use crate::webhook::events::Event;

/// The number of IDs that a log line shows of one webhook.
const MAX_LOGGED_IDS: usize = 100;

pub(super) struct Received {
    pub(super) sender: Sender,
    pub(super) events: Vec<Event>,
    /// The headers for handlers and dead letters.
    pub(super) headers: Vec<Header>,
}

impl Received {
    pub(super) fn delivery(&self, endpoint: &ReceiverState, event: Event) -> Delivery {
        self.sender.qualify(delivery(event, &endpoint.position, &self.headers))
    }

    /// Returns the message IDs for a log line, or `None` if no event has one.
    pub(super) fn logged_ids(&self, endpoint: &ReceiverState) -> Option<String> {
        let identify = id_sources(&endpoint.provider);
        let mut ids = Vec::new();
        for event in self.events.iter().take(MAX_LOGGED_IDS) {
            if let Ok(id) = identify.identify(&self.delivery(endpoint, event.clone())) {
                ids.push(id.as_str().to_owned());
            }
        }
        (!ids.is_empty()).then(|| ids.join(", "))
    }
}

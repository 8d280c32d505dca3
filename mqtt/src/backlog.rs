//! Stores the received messages in order of arrival, and then releases their acknowledgements in that order.

use std::time::Duration;

use einmal::__private::{IssueKind, IssueText};
use einmal::jobs::JobIntake;
use einmal::{Backoff, Delivery, Unsettled};
use rumqttc::QoS;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::{Instant, sleep, sleep_until};

/// The memory for messages that are not stored yet. It also limits those with QoS 0, which have no flow control.
pub(crate) const MAX_BYTES: u32 = 4 << 20;
/// The estimated memory of a message without its content.
const MESSAGE_BYTES: usize = 512;
/// A store checks its limits before a write, so a large write could exceed them by much.
const MAX_WRITE_BYTES: usize = 512 << 10;
const MAX_WRITE_MESSAGES: usize = 1024;
/// Keeps the health issue steady while a store drains slowly at its limit.
const HEALTHY_AFTER: Duration = Duration::from_secs(2);
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(20), Duration::from_secs(1));

/// A message's QoS and packet ID.
pub(crate) type Receipt = (QoS, u16);

pub(crate) enum Action {
    Accept,
    Reject(String),
    Skip,
}

pub(crate) struct Received {
    pub(crate) delivery: Delivery,
    pub(crate) action: Action,
    pub(crate) receipt: Receipt,
    /// Each connection has its own channel, because the next one may use the packet ID for another message.
    pub(crate) acks: UnboundedSender<Receipt>,
}

impl Received {
    /// Returns the message's share of [`MAX_BYTES`].
    pub(crate) fn cost(&self) -> u32 {
        u32::try_from(self.delivery.size() + MESSAGE_BYTES).map_or(MAX_BYTES, |bytes| bytes.min(MAX_BYTES))
    }
}

pub(crate) type Entry = (Received, OwnedSemaphorePermit);

/// Runs until the channel is closed, or an error is fatal.
pub(crate) async fn store(
    intake: &JobIntake,
    mut received: UnboundedReceiver<Entry>,
) -> Result<(), Unsettled> {
    let issue = intake.worker().health().issue(IssueKind::MqttBacklog);
    let mut waiting = Vec::new();
    let mut limit = MAX_WRITE_MESSAGES;
    let mut failures = 0_u32;
    let mut healthy_at = None::<Instant>;
    loop {
        while waiting.is_empty() {
            tokio::select! {
                biased;
                () = sleep_until(healthy_at.unwrap_or_else(Instant::now)), if healthy_at.is_some() => {
                    issue.clear();
                    healthy_at = None;
                }
                count = received.recv_many(&mut waiting, MAX_WRITE_MESSAGES) => {
                    if count == 0 {
                        return Ok(());
                    }
                }
            }
        }
        match write(intake, waiting.get(..limit).unwrap_or(&waiting)).await {
            Ok(count) => {
                for (message, _permit) in waiting.drain(..count) {
                    let _ = message.acks.send(message.receipt);
                }
                (limit, failures) = (MAX_WRITE_MESSAGES.min(2 * limit), 0);
            }
            Err(error) if error.is_fatal() => return Err(error),
            Err(error) => {
                let problem = "MQTT messages can't be stored and are not acknowledged, so the broker may now drop messages: ";
                issue.degrade(IssueText::from(problem).then(&error));
                // A store that is almost full may still have room for a smaller write.
                (limit, failures) = (1, failures.saturating_add(1));
                sleep(BACKOFF.ceiling(failures)).await;
                healthy_at = Some(Instant::now() + HEALTHY_AFTER);
            }
        }
    }
}

/// Stores the first of `entries` in one write, and returns their number.
async fn write(intake: &JobIntake, entries: &[Entry]) -> Result<usize, Unsettled> {
    let mut deliveries = Vec::new();
    let mut bytes = 0;
    let mut count = 0;
    for (Received { delivery, action, .. }, _) in entries {
        bytes += delivery.size();
        match action {
            Action::Reject(problem) if count == 0 => {
                return intake.reject(delivery.clone(), problem).await.map(|()| 1);
            }
            Action::Accept if count == 0 || bytes <= MAX_WRITE_BYTES => deliveries.push(delivery.clone()),
            Action::Skip => {}
            _ => break,
        }
        count += 1;
    }
    intake.accept(&deliveries).await.map(|()| count)
}

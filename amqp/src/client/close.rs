//! Closes a consumer's channel without breaking the queue's order, and at a graceful shutdown without losing its acks.
//!
//! If a single active consumer is cancelled, the broker activates a standby before it has the prefetched messages back,
//! so the standby overtakes them. On any quorum queue, the deliveries that are on their way at a cancel return immediately,
//! ahead of the earlier ones. Closing the channel returns them all in order. So where the order matters, no cancel
//! precedes the close, however the channel ends.
//! Tested by `standby_receives_the_backlog_in_order_however_the_active_channel_ends`.
//! Tested by `restarts_during_a_backlog_keep_the_order`.
//!
//! While a quorum queue is slow, the broker buffers acks in the channel's process, and discards them when the channel
//! closes. An ack has no response to wait for. But subscribing and cancelling also go through the queue's log, and
//! the broker responds to them only after all earlier acks are applied.

use std::time::Duration;

use futures_util::FutureExt;
use lapin::options::{BasicCancelOptions, BasicConsumeOptions, BasicQosOptions};
use lapin::types::{FieldTable, ShortString};
use lapin::{Channel, Consumer};
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::client::channel::ConsumerState;
use crate::client::connection::BrokerError;
use crate::config::short_string;

/// How long the broker's channel process gets to forward its buffered acks.
pub(crate) const ACK_FLUSH_TIME: Duration = Duration::from_millis(200);

/// Owns all consumers of one channel, because lapin cancels a [`Consumer`] that is dropped while its channel is open.
pub(crate) struct Consumers<'a> {
    state: &'a ConsumerState,
    channel: &'a Channel,
    /// The consumer whose deliveries are being received, or `None` while the subscription is paused.
    pub(crate) current: Option<Consumer>,
    /// The consumers that have subscribed since, and follow the current one.
    pub(crate) new: mpsc::UnboundedReceiver<Consumer>,
    /// The consumer that a graceful shutdown adds to flush the acks.
    standby: Option<Consumer>,
}

impl<'a> Consumers<'a> {
    pub(crate) fn new(
        state: &'a ConsumerState,
        channel: &'a Channel,
        new: mpsc::UnboundedReceiver<Consumer>,
    ) -> Self {
        Self { state, channel, current: None, new, standby: None }
    }

    /// Flushes the last acks, and closes the channel. `subscribed` is the tag of the subscribed consumer, if any.
    pub(crate) async fn close(&mut self, subscribed: Option<ShortString>) -> Result<(), BrokerError> {
        let Self { state, channel, .. } = *self;
        let broker = &state.broker;
        // A cancel flushes the acks. If it would break the order, flush by adding a standby consumer instead, which
        // receives nothing from a single-active-consumer queue.
        if let Some(tag) = subscribed.clone().filter(|_| !state.in_order) {
            broker.with_timeout(channel.basic_cancel(tag, BasicCancelOptions::default())).await?;
        } else if subscribed.is_some() && state.single_active() == Some(true) {
            let queue = short_string(&state.config.queue);
            let standby = channel.basic_consume(
                queue,
                "".into(),
                BasicConsumeOptions::default(),
                FieldTable::default(),
            );
            self.standby = Some(broker.with_timeout(standby).await?);
        }
        // These round trips wait for the channel's process, so they take longer when it is slow.
        for _ in 0..10 {
            sleep(ACK_FLUSH_TIME / 10).await;
            broker.with_timeout(channel.basic_qos(1, BasicQosOptions::default())).await?;
        }
        broker.with_timeout(channel.close(200, "done".into())).await
    }
}

impl Drop for Consumers<'_> {
    fn drop(&mut self) {
        if self.state.in_order {
            // The first poll sends the close, after which a dropped consumer sends nothing. The response is not
            // awaited, because the broker may never send it. On a channel that has already ended, this does nothing.
            let _ = self.channel.close(200, "done".into()).now_or_never();
        }
    }
}

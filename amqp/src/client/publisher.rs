//! Publishes with publisher confirms on a pool of channels.
//!
//! Each channel has only one message in flight. lapin attributes a returned message to whichever publish on the
//! channel is confirmed next, so with several in flight an unroutable message could look delivered.
//!
//! Invariant: A publish counts only when the broker has confirmed and routed it.
//! Tested by `each_unroutable_dead_letter_fails_among_concurrent_publishes`.

use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use amq_protocol::protocol::basic::gen_properties;
use einmal::__private::IssueKind;
use einmal::DeadLetter;
use einmal::worker::HealthCell;
use futures_util::StreamExt;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel, Confirmation, Connection, Event};
use tokio::sync::{RwLock, RwLockReadGuard, Semaphore};
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::client::connection::{Broker, BrokerError};
use crate::config::short_string;

/// The maximum number of messages that a worker publishes concurrently.
const CHANNELS: usize = 16;
/// How long to wait for a confirm. A broker with a memory or disk alarm sends none.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why a message was not published, or is not known to be.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PublishError {
    #[error("the broker has no queue for {0:?}")]
    Unroutable(String),
    #[error("the broker rejected the message with a nack")]
    Refused,
    #[error("the message's properties can't be encoded, or are larger than a frame")]
    Unwritable,
    #[error("the message could not be published: {0}")]
    Broker(#[from] BrokerError),
}

/// Where to publish a message, and how long to wait for its confirm.
#[derive(Clone, Copy)]
pub(crate) struct Route<'a> {
    pub(crate) exchange: &'a str,
    pub(crate) key: &'a str,
    pub(crate) mandatory: bool,
    pub(crate) confirm_timeout: Duration,
}

/// Publishes to one broker over a dedicated connection, which is opened on demand.
pub(crate) struct Publisher {
    broker: Broker,
    health: OnceLock<HealthCell>,
    /// One permit for each channel of the pool.
    permits: Semaphore,
    idle: Mutex<Vec<Channel>>,
    state: RwLock<ConnectionState>,
    /// The largest frame that the broker accepts.
    frame_max: AtomicU32,
}

#[derive(Default)]
struct ConnectionState {
    open: Option<OpenConnection>,
    /// When connecting last failed, and why.
    failure: Option<(Instant, String)>,
}

impl ConnectionState {
    fn connected(&self) -> Option<&OpenConnection> {
        self.open.as_ref().filter(|open| open.connection.status().connected())
    }
}

struct OpenConnection {
    connection: Connection,
    /// The broker's reason for last blocking this connection.
    blocked_reason: Arc<Mutex<String>>,
    _events: AbortOnDropHandle<()>,
}

impl Publisher {
    pub(crate) fn new(broker: Broker) -> Self {
        Self::with_channels(broker, CHANNELS)
    }

    pub(crate) fn with_channels(broker: Broker, channels: usize) -> Self {
        Self {
            broker,
            health: OnceLock::new(),
            permits: Semaphore::new(channels),
            idle: Mutex::new(Vec::new()),
            state: RwLock::default(),
            frame_max: AtomicU32::new(0),
        }
    }

    /// Sets where to report a blocked connection. Only the first call has an effect.
    pub(crate) fn report_to(&self, health: HealthCell) {
        let _ = self.health.set(health);
    }

    /// Publishes to a queue through the default exchange, and waits for the broker's confirm.
    ///
    /// # Cancel safety
    /// If the future is dropped, the message may or may not be published.
    pub(crate) async fn publish(
        &self,
        queue: &str,
        properties: BasicProperties,
        payload: &[u8],
    ) -> Result<(), PublishError> {
        // With direct reply-to, the broker reports a mandatory message as unroutable even if it reaches the client.
        let mandatory = !queue.starts_with("amq.rabbitmq.reply-to.");
        let route = Route { exchange: "", key: queue, mandatory, confirm_timeout: CONFIRM_TIMEOUT };
        self.publish_by(route, |frame_max| fit_into_frame(properties, frame_max), payload).await
    }

    /// Publishes by any route. `properties` receives the maximum frame size, and returns properties that fit into it.
    pub(crate) async fn publish_by(
        &self,
        Route { exchange, key, mandatory, confirm_timeout }: Route<'_>,
        properties: impl FnOnce(u32) -> Option<BasicProperties>,
        payload: &[u8],
    ) -> Result<(), PublishError> {
        // The semaphore is never closed, so this can't fail.
        let _permit = self.permits.acquire().await;
        // The channel returns to the pool only when it has no message in flight.
        let channel = self.channel().await?;
        let Some(properties) = properties(self.frame_max.load(Ordering::Relaxed)) else {
            self.idle().push(channel);
            return Err(PublishError::Unwritable);
        };
        let options = BasicPublishOptions { mandatory, immediate: false };
        let confirmed = async {
            let published = channel.basic_publish(
                short_string(exchange),
                short_string(key),
                options,
                payload,
                properties,
            );
            published.await?.await
        };
        let confirmation = timeout(confirm_timeout, confirmed).await;
        let confirmation =
            confirmation.map_err(|_| BrokerError::Timeout(confirm_timeout))?.map_err(BrokerError::from)?;
        self.idle().push(channel);
        match confirmation {
            Confirmation::Ack(None) => Ok(()),
            Confirmation::Ack(Some(_)) => Err(PublishError::Unroutable(key.to_owned())),
            Confirmation::Nack(_) | Confirmation::NotRequested => Err(PublishError::Refused),
        }
    }

    /// Returns the broker's reason while it blocks this connection.
    pub(crate) fn blocked(&self) -> Option<String> {
        let state = self.state.try_read().ok()?;
        let open = state.connected().filter(|open| open.connection.status().blocked())?;
        Some(open.blocked_reason.lock().unwrap_or_else(PoisonError::into_inner).clone())
    }

    /// Locks the pool of channels that have no message in flight.
    fn idle(&self) -> MutexGuard<'_, Vec<Channel>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn channel(&self) -> Result<Channel, BrokerError> {
        while let Some(channel) = { self.idle().pop() } {
            if channel.status().connected() {
                return Ok(channel);
            }
        }
        let open = self.open().await?;
        let channel = self.broker.with_timeout(open.connection.create_channel()).await?;
        self.broker.with_timeout(channel.confirm_select(ConfirmSelectOptions::default())).await?;
        Ok(channel)
    }

    /// Returns the connection, opening it if necessary. The read guard lets callers open channels concurrently.
    async fn open(&self) -> Result<RwLockReadGuard<'_, OpenConnection>, BrokerError> {
        let requested_at = Instant::now();
        if let Ok(open) = RwLockReadGuard::try_map(self.state.read().await, ConnectionState::connected) {
            return Ok(open);
        }
        let mut state = self.state.write().await;
        if state.connected().is_none() {
            // Callers that waited for a failed attempt share its error, instead of each connecting again.
            if let Some((_, reason)) = state.failure.as_ref().filter(|(at, _)| *at > requested_at) {
                return Err(BrokerError::Other(reason.clone()));
            }
            let connection = self.broker.connect("publishing").await;
            let connection = connection.inspect_err(|reason| {
                self.broker.log_certificate_advice(reason);
                state.failure = Some((Instant::now(), reason.to_string()));
            })?;
            self.frame_max.store(connection.configuration().frame_max(), Ordering::Relaxed);
            let health = self.health.get().cloned().unwrap_or_default();
            let blocked_reason = Arc::default();
            let events = AbortOnDropHandle::new(tokio::spawn(report_blocking(
                &connection,
                health,
                Arc::clone(&blocked_reason),
            )));
            state.open = Some(OpenConnection { connection, blocked_reason, _events: events });
        }
        RwLockReadGuard::try_map(state.downgrade(), ConnectionState::connected).map_err(|_| {
            BrokerError::Other("the connection closed immediately after it was opened".to_owned())
        })
    }

    /// Closes the connection.
    pub(crate) async fn close(&self) {
        // Keep the channels until the connection is closed. Dropped channels would close concurrently with it, which
        // lapin logs as an error.
        let _idle = std::mem::take(&mut *self.idle());
        if let Some(open) = self.state.write().await.open.take() {
            self.broker.close(open.connection).await;
        }
    }
}

/// Returns whether `properties` can be encoded and fit into a frame. Otherwise lapin would close the connection,
/// which fails all other publishes on it too.
pub(crate) fn fits(properties: &BasicProperties, frame_max: u32) -> bool {
    // The bytes of a header frame besides the properties.
    const FRAME_OVERHEAD: usize = 32;
    let max = usize::try_from(frame_max).unwrap_or(usize::MAX);
    let written = gen_properties(properties)(Vec::new().into());
    written.is_ok_and(|written| written.into_inner().0.len() + FRAME_OVERHEAD <= max)
}

/// Returns properties that can be published. A republished message has Einmal's headers in addition to its own. If
/// they don't fit together, only the message's own headers are kept. If those can't be written either, only Einmal's
/// are kept.
fn fit_into_frame(properties: BasicProperties, frame_max: u32) -> Option<BasicProperties> {
    let fits = |properties: &BasicProperties| fits(properties, frame_max);
    if fits(&properties) {
        return Some(properties);
    }
    let with_only = |einmal_headers: bool| {
        let mut headers = FieldTable::default();
        for (name, value) in properties.headers().iter().flat_map(|table| table.inner()) {
            if name.as_str().starts_with(DeadLetter::HEADER_PREFIX) == einmal_headers {
                headers.insert(name.clone(), value.clone());
            }
        }
        properties.clone().with_headers(headers)
    };
    [with_only(false), with_only(true)].into_iter().find(fits)
}

/// Returns a future that reports a health issue while the broker blocks the connection.
fn report_blocking(
    connection: &Connection,
    health: HealthCell,
    blocked_reason: Arc<Mutex<String>>,
) -> impl Future<Output = ()> + Send + 'static {
    let mut events = Box::pin(connection.events_listener());
    async move {
        while let Some(event) = events.next().await {
            match event {
                Event::ConnectionBlocked(reason) => {
                    health
                        .issue(IssueKind::AmqpPublishing)
                        .degrade(format!("the broker has blocked publishing: {reason}"));
                    *blocked_reason.lock().unwrap_or_else(PoisonError::into_inner) = reason;
                }
                Event::Connected | Event::ConnectionUnblocked | Event::Error(_) => {
                    health.issue(IssueKind::AmqpPublishing).clear()
                }
                _ => {}
            }
        }
    }
}

impl fmt::Debug for Publisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Publisher").finish_non_exhaustive()
    }
}

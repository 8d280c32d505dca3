//! Publishes one message at a time on each of a few channels, and believes only what the broker has confirmed.
//!
//! One at a time, because the client gives a message that the broker returned to whichever publish of the channel it
//! confirms next: with more of them under way a lost message looks like a kept one.

use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use amq_protocol::protocol::basic::gen_properties;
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
use crate::config::short;

/// The most messages of a worker that are under way at once.
const CHANNELS: usize = 16;
/// How long a confirmation is waited for. A broker that is short of memory or disk gives none.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);
/// The name of the publisher's trouble in the health.
pub(crate) const BLOCKED: &str = "publishing";

/// Why a message was not published, or is not known to be.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PublishError {
    #[error("the broker has no queue for {0:?}")]
    Unroutable(String),
    #[error("the broker refused to keep the message")]
    Refused,
    #[error("its properties hold what can't be written, or are larger than a frame")]
    Unwritable,
    #[error("it could not be published: {0}")]
    Broker(#[from] BrokerError),
}

/// Where a message goes, and how long its confirmation is waited for.
#[derive(Clone, Copy)]
pub(crate) struct Route<'a> {
    pub(crate) exchange: &'a str,
    pub(crate) key: &'a str,
    pub(crate) mandatory: bool,
    pub(crate) confirm_timeout: Duration,
}

/// Publishes to one broker, over a connection of its own that is made when it is needed.
pub(crate) struct Publisher {
    broker: Broker,
    health: OnceLock<HealthCell>,
    permits: Semaphore,
    idle: Mutex<Vec<Channel>>,
    state: RwLock<ConnectionState>,
    /// The largest frame that the broker takes.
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
    /// What the broker said when it last stopped taking messages.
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

    /// Says there when the broker takes nothing more. The first one stays.
    pub(crate) fn report_to(&self, health: HealthCell) {
        let _ = self.health.set(health);
    }

    /// Publishes to a queue, by the default exchange, and waits until the broker has confirmed that it is kept.
    ///
    /// # Cancel safety
    /// Dropped half-way, the message may be published or not.
    pub(crate) async fn publish(
        &self,
        queue: &str,
        properties: BasicProperties,
        payload: &[u8],
    ) -> Result<(), PublishError> {
        // A client that waits for its reply without a queue can be reached, and counts as no route all the same.
        let mandatory = !queue.starts_with("amq.rabbitmq.reply-to.");
        let route = Route { exchange: "", key: queue, mandatory, confirm_timeout: CONFIRM_TIMEOUT };
        self.publish_by(route, |frame_max| writable(properties, frame_max), payload).await
    }

    /// The same by any route, with the `properties` that fit into a frame of the size that they are told.
    pub(crate) async fn publish_by(
        &self,
        Route { exchange, key, mandatory, confirm_timeout }: Route<'_>,
        properties: impl FnOnce(u32) -> Option<BasicProperties>,
        payload: &[u8],
    ) -> Result<(), PublishError> {
        // Never closed, so there always is one.
        let _permit = self.permits.acquire().await;
        // It goes back only when nothing of it is under way any more.
        let channel = self.channel().await?;
        let Some(properties) = properties(self.frame_max.load(Ordering::Relaxed)) else {
            self.idle().push(channel);
            return Err(PublishError::Unwritable);
        };
        let options = BasicPublishOptions { mandatory, immediate: false };
        let confirmed = async {
            let published = channel.basic_publish(short(exchange), short(key), options, payload, properties);
            published.await?.await
        };
        let confirmation = timeout(confirm_timeout, confirmed).await;
        let confirmation = confirmation.map_err(|_| BrokerError::Timeout(confirm_timeout))?.map_err(BrokerError::from)?;
        self.idle().push(channel);
        match confirmation {
            Confirmation::Ack(None) => Ok(()),
            Confirmation::Ack(Some(_)) => Err(PublishError::Unroutable(key.to_owned())),
            Confirmation::Nack(_) | Confirmation::NotRequested => Err(PublishError::Refused),
        }
    }

    /// Why the broker takes no messages, while it says so.
    pub(crate) fn blocked(&self) -> Option<String> {
        let state = self.state.try_read().ok()?;
        let open = state.connected().filter(|open| open.connection.status().blocked())?;
        Some(open.blocked_reason.lock().unwrap_or_else(PoisonError::into_inner).clone())
    }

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

    /// Shared, so that many channels are opened at once.
    async fn open(&self) -> Result<RwLockReadGuard<'_, OpenConnection>, BrokerError> {
        let requested_at = Instant::now();
        if let Ok(open) = RwLockReadGuard::try_map(self.state.read().await, ConnectionState::connected) {
            return Ok(open);
        }
        let mut state = self.state.write().await;
        if state.connected().is_none() {
            // Those who have waited for an attempt must not each make another.
            if let Some((_, reason)) = state.failure.as_ref().filter(|(at, _)| *at > requested_at) {
                return Err(BrokerError::Other(reason.clone()));
            }
            let connection = self.broker.connect("publishing").await;
            let connection =
                connection.inspect_err(|reason| state.failure = Some((Instant::now(), reason.to_string())))?;
            self.frame_max.store(connection.configuration().frame_max(), Ordering::Relaxed);
            let (health, blocked_reason) = (self.health.get().cloned().unwrap_or_default(), Arc::default());
            let events =
                AbortOnDropHandle::new(tokio::spawn(report_blocking(&connection, health, Arc::clone(&blocked_reason))));
            state.open = Some(OpenConnection { connection, blocked_reason, _events: events });
        }
        RwLockReadGuard::try_map(state.downgrade(), ConnectionState::connected)
            .map_err(|_| BrokerError::Other("the connection has ended as soon as it was made".to_owned()))
    }

    /// Ends the connection.
    pub(crate) async fn close(&self) {
        // Until it is closed: dropped before, they would be closing too, and the client calls that an error.
        let _idle = std::mem::take(&mut *self.idle());
        if let Some(open) = self.state.write().await.open.take() {
            self.broker.close(open.connection).await;
        }
    }
}

/// The client ends the connection over properties that it can't write, or that don't fit into a frame, and what others
/// publish with it.
pub(crate) fn fits(properties: &BasicProperties, frame_max: u32) -> bool {
    // What a frame has beside the properties.
    const FRAME_OVERHEAD: usize = 32;
    let max = usize::try_from(frame_max).unwrap_or(usize::MAX);
    let written = gen_properties(properties)(Vec::new().into());
    written.is_ok_and(|written| written.into_inner().0.len() + FRAME_OVERHEAD <= max)
}

/// A message that is published once more has Einmal's headers beside its own: where there is no room for both, its own
/// are kept; and where these can't be written, Einmal's.
fn writable(properties: BasicProperties, frame_max: u32) -> Option<BasicProperties> {
    let fits = |properties: &BasicProperties| fits(properties, frame_max);
    if fits(&properties) {
        return Some(properties);
    }
    let with = |ours: bool| {
        let mut headers = FieldTable::default();
        for (name, value) in properties.headers().iter().flat_map(|table| table.inner()) {
            if name.as_str().starts_with(DeadLetter::HEADER_PREFIX) == ours {
                headers.insert(name.clone(), value.clone());
            }
        }
        properties.clone().with_headers(headers)
    };
    [with(false), with(true)].into_iter().find(fits)
}

/// Says in the health when the broker takes nothing more.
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
                    health.degrade(BLOCKED, format!("the broker takes no messages: {reason}"));
                    *blocked_reason.lock().unwrap_or_else(PoisonError::into_inner) = reason;
                }
                Event::Connected | Event::ConnectionUnblocked | Event::Error(_) => health.clear(BLOCKED),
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

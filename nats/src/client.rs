//! The connection to the server. Einmal replaces a lost connection itself, because the client would hide the outage,
//! reuse a rotated secret, and send buffered messages long after their time limit.

pub(crate) mod api;
pub(crate) mod declare;
pub(crate) mod stream;
pub(crate) mod unreadable;

use std::sync::Arc;
use std::time::Duration;

use async_nats::{ConnectErrorKind, Event, HeaderMap, Request, RequestErrorKind, ServerError};
use bytes::Bytes;
use einmal::worker::pull::PullError;
use tokio::sync::{Mutex, broadcast, watch};

use crate::NatsConnection;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;
pub(crate) type Content = (HeaderMap, Bytes);

#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}; check the login and the TLS settings")]
    Refused(String),
    #[error("{0}; give the user this permission")]
    Denied(String),
    #[error("JetStream does not respond on {0:?}; it is disabled, or the stream is missing or has no leader")]
    NoResponse(String),
    /// Only a publish reports this. Other requests report `NoResponse`.
    #[error("JetStream does not respond on {0:?}; it is disabled, or the stream is missing or has no leader")]
    NoSubscriber(String),
    #[error(
        "no stream stores {0:?}, so only its ordinary subscribers would get the message; create a stream for it"
    )]
    NoStream(String),
    #[error("the message is too large for the server's max_payload or the stream's max_msg_size")]
    TooLarge,
    #[error(
        "the stream remembers the message's ID but has not stored the message; after a refusal, such as by a full \
         stream, that can last for its duplicate window"
    )]
    NotStored,
    #[error("{0}")]
    Undeclarable(String),
    #[error("{1} (JetStream error {0})")]
    Api(u32, String),
}

impl Error {
    pub(crate) fn lost() -> Self {
        Self::Unavailable("the connection to NATS was lost".into())
    }
}

impl From<Error> for PullError {
    fn from(error: Error) -> Self {
        Self::unavailable(error.to_string())
    }
}

/// Connects on first use, and again after the connection was lost.
#[derive(Debug)]
pub(crate) struct Connector {
    settings: NatsConnection,
    current: Mutex<Option<Arc<Session>>>,
}

impl Connector {
    pub(crate) fn new(settings: NatsConnection) -> Self {
        Self { settings, current: Mutex::default() }
    }

    pub(crate) async fn session(&self) -> Result<Arc<Session>> {
        let mut current = self.current.lock().await;
        let session = match current.take().filter(|session| session.ended.borrow().is_none()) {
            Some(session) => session,
            None => Arc::new(Box::pin(Session::connect(&self.settings)).await?),
        };
        Ok(Arc::clone(current.insert(session)))
    }

    /// Like [`session`](Self::session), but logs the cause of a certificate error, because the error can be stored.
    pub(crate) async fn publishing_session(&self) -> Result<Arc<Session>> {
        let session = self.session().await;
        session.inspect_err(|error| self.settings.certificate_advice().log(&self.settings.address(), error))
    }

    pub(crate) async fn close(&self) {
        *self.current.lock().await = None;
    }
}

/// One connection.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) client: async_nats::Client,
    pub(crate) api_prefix: String,
    ended: watch::Sender<Option<Error>>,
    /// The server reports a denied publish on the connection, and never responds to the request.
    denials: broadcast::Sender<String>,
}

impl Session {
    async fn connect(settings: &NatsConnection) -> Result<Self> {
        let describe = |error: String| format!("can't connect to {}: {error}", settings.address());
        let ended = watch::Sender::new(None);
        let denials = broadcast::Sender::new(1024);
        let end = ended.clone();
        let deny = denials.clone();
        let options = settings.current_options().await.map_err(|error| {
            let is_malformed = error.is::<std::io::Error>();
            (if is_malformed { Error::Refused } else { Error::Unavailable })(describe(error.to_string()))
        })?;
        let options = options.event_callback(move |event| {
            match event {
                Event::Disconnected | Event::Closed => drop(end.send_replace(Some(Error::lost()))),
                Event::ServerError(ServerError::Other(text)) if text.contains("for Subscription") => {
                    let hint = "if the user has its own inbox, set `inbox_prefix`, NATS_INBOX_PREFIX or --inbox-prefix";
                    end.send_replace(Some(Error::Denied(format!("{text} ({hint})"))));
                }
                Event::ServerError(ServerError::Other(text)) => drop(deny.send(text)),
                _ => {}
            }
            async {}
        });
        let servers = settings.servers();
        let options =
            options.max_reconnects(servers.len()).ignore_discovered_servers().ping_interval(TIMEOUT);
        let client = options.connect(servers).await.map_err(|error| {
            use ConnectErrorKind::{Dns, Io, TimedOut};
            let text = error.to_string();
            // The client reports most TLS failures as I/O errors.
            if matches!(error.kind(), Dns | Io | TimedOut) && !text.to_lowercase().contains("certificate") {
                return Error::Unavailable(describe(text) + "; check the address and the server");
            }
            Error::Refused(describe(text))
        })?;
        let api_prefix = settings.domain.as_ref().map_or("$JS.API".into(), |name| format!("$JS.{name}.API"));
        Ok(Self { client, api_prefix, ended, denials })
    }

    /// Runs `work`, which publishes to `subject`, until that is denied, the connection is lost or `timeout` passes.
    pub(crate) async fn guard<T>(
        &self,
        subject: &str,
        timeout: Duration,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut ended = self.ended.subscribe();
        let mut denials = self.denials.subscribe();
        let denied = async {
            loop {
                match denials.recv().await {
                    Ok(text) if text.contains(&format!("{subject:?}")) => return text,
                    _ => {}
                }
            }
        };
        tokio::select! {
            biased;
            result = work => result,
            text = denied => Err(Error::Denied(text)),
            cause = ended.wait_for(Option::is_some) => {
                Err(cause.ok().and_then(|cause| cause.clone()).unwrap_or_else(Error::lost))
            }
            () = tokio::time::sleep(timeout) => Err(Error::NoResponse(subject.into())),
        }
    }

    pub(crate) async fn request(&self, subject: &str, content: Content, timeout: Duration) -> Result<Bytes> {
        match self.send(subject, content, timeout).await {
            Err(Error::NoSubscriber(subject)) => Err(Error::NoResponse(subject)),
            result => result,
        }
    }

    async fn send(&self, subject: &str, content: Content, timeout: Duration) -> Result<Bytes> {
        let request = Request::new().headers(content.0).payload(content.1).timeout(None);
        let response = async {
            self.client.send_request(subject.to_owned(), request).await.map_err(|error| match error.kind() {
                RequestErrorKind::NoResponders => Error::NoSubscriber(subject.into()),
                RequestErrorKind::MaxPayloadExceeded => Error::TooLarge,
                _ => Error::lost(),
            })
        };
        Ok(self.guard(subject, timeout, response).await?.payload)
    }
}

//! JetStream's requests. The client's own types are not used, because they reject settings of newer servers.

use std::time::Duration;

use async_nats::HeaderMap;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::stream::{Cluster, Stream};
use super::{Content, Error, Result, Session, TIMEOUT};
use crate::{NatsConfig, subject};

/// The error codes for a missing consumer, message and stream.
const NOT_FOUND: [u32; 3] = [10014, 10037, 10059];
/// The error codes for an oversized message and for oversized headers.
const TOO_LARGE: [u32; 2] = [10054, 10097];
const NO_LEADER: u32 = 10008;
const ID_IN_PROCESS: u32 = 10158;

#[derive(Debug, Default, Deserialize)]
pub(crate) struct Consumer {
    pub(crate) created: String,
    pub(crate) config: ConsumerConfig,
    #[serde(default)]
    pub(crate) cluster: Cluster,
    #[serde(default)]
    pub(crate) paused: bool,
    pub(crate) delivered: Sequences,
    pub(crate) ack_floor: Sequences,
    pub(crate) num_pending: u64,
    pub(crate) num_ack_pending: u64,
    /// The number of open pull requests.
    #[serde(default)]
    pub(crate) num_waiting: u64,
}

impl Consumer {
    /// Returns whether the consumer's position is past `end`, the last sequence number of its stream.
    pub(crate) const fn is_past(&self, end: u64) -> bool {
        let position = self.delivered.stream_seq;
        // A consumer may be created to start at a sequence number that the stream has yet to reach.
        position > end && position >= self.config.opt_start_seq
    }
}

#[derive(Debug, Default, Deserialize)]
pub(crate) struct Sequences {
    pub(crate) consumer_seq: u64,
    pub(crate) stream_seq: u64,
}

/// Times are in nanoseconds. A limit that is not positive means no limit.
#[derive(Debug, Default, Deserialize, PartialEq)]
#[serde(default)]
pub(crate) struct ConsumerConfig {
    pub(crate) deliver_subject: String,
    pub(crate) deliver_policy: String,
    pub(crate) opt_start_seq: u64,
    pub(crate) replay_policy: String,
    pub(crate) mem_storage: bool,
    pub(crate) num_replicas: u64,
    pub(crate) max_waiting: i64,
    pub(crate) ack_policy: String,
    pub(crate) ack_wait: u64,
    pub(crate) backoff: Vec<u64>,
    pub(crate) max_deliver: i64,
    pub(crate) max_ack_pending: i64,
    pub(crate) max_batch: i64,
    pub(crate) max_bytes: i64,
    pub(crate) max_expires: i64,
    pub(crate) inactive_threshold: i64,
    pub(crate) headers_only: bool,
    pub(crate) priority_groups: Vec<String>,
    filter_subject: Option<String>,
    filter_subjects: Vec<String>,
}

impl ConsumerConfig {
    /// Returns the shortest time after which the server redelivers. `BackOff` replaces `AckWait`.
    pub(crate) fn deadline(&self) -> Duration {
        Duration::from_nanos(self.backoff.iter().copied().min().unwrap_or(self.ack_wait))
    }

    pub(crate) fn filters(&self) -> Vec<&str> {
        let all: Vec<_> =
            self.filter_subject.iter().chain(&self.filter_subjects).map(String::as_str).collect();
        if all.is_empty() { vec![">"] } else { all }
    }
}

impl Session {
    /// Calls JetStream's API. Returns `None` if the stream, consumer or message does not exist.
    pub(crate) async fn call<T: DeserializeOwned>(&self, path: &str, body: Value) -> Result<Option<T>> {
        let subject = format!("{}.{path}", self.api_prefix);
        let body = body.to_string().into();
        match parse(&subject, &self.request(&subject, (HeaderMap::new(), body), TIMEOUT).await?) {
            Err(Error::Api(code, _)) if NOT_FOUND.contains(&code) => Ok(None),
            Err(Error::Api(code, text)) => Err(Error::Api(code, format!("{path} failed: {text}"))),
            response => T::deserialize(response?).map(Some).map_err(|_| Error::NoResponse(subject)),
        }
    }

    /// Publishes a message, and waits until a stream has stored it. A reply from an ordinary subscriber is an error.
    pub(crate) async fn publish(&self, subject: &str, message: Content, timeout: Duration) -> Result<()> {
        let ack = parse(subject, &self.send(subject, message, timeout).await?)?;
        let stream = ack.get("stream").and_then(Value::as_str).filter(|name| !name.is_empty());
        match stream.and(ack.get("seq")).and_then(Value::as_u64) {
            Some(1..) => Ok(()),
            // A replicated stream of NATS 2.10 calls the retry of a refused message a duplicate of sequence 0.
            Some(0) => Err(Error::NotStored),
            None => Err(Error::NoResponse(subject.into())),
        }
    }

    pub(crate) async fn consumer(&self, config: &NatsConfig) -> Result<Option<Consumer>> {
        self.call(&format!("CONSUMER.INFO.{}", config.queue), json!({})).await
    }

    pub(crate) async fn stream(&self, name: &str) -> Result<Option<Stream>> {
        self.call(&format!("STREAM.INFO.{name}"), json!({})).await
    }

    /// Returns the name of the stream that stores `subject`.
    pub(crate) async fn stream_for(&self, subject: &str) -> Result<Option<String>> {
        let names = self.call::<Value>("STREAM.NAMES", json!({ "subject": subject })).await?;
        Ok(names.and_then(|names| Some(names.pointer("/streams/0")?.as_str()?.to_owned())))
    }

    /// Counts the messages that the consumer of `subject` has not acknowledged, even if it does not exist yet.
    pub(crate) async fn unacknowledged(&self, config: &NatsConfig, subject: &str) -> Result<u64> {
        if let Some(consumer) = self.consumer(config).await? {
            return Ok(consumer.num_pending + consumer.num_ack_pending);
        }
        self.stored(&config.stream, subject).await
    }

    /// Counts the messages of `stream` that match `filter`.
    pub(crate) async fn stored(&self, stream: &str, filter: &str) -> Result<u64> {
        let info = self
            .call::<Value>(&format!("STREAM.INFO.{stream}"), json!({ "subjects_filter": filter }))
            .await?;
        let counts = info.as_ref().and_then(|info| info.pointer("/state/subjects")?.as_object());
        Ok(counts.into_iter().flatten().filter_map(|(_, count)| count.as_u64()).fold(0, u64::saturating_add))
    }

    /// Returns whether any consumer of `stream` reads a subject that matches `filter`.
    pub(crate) async fn has_consumer_for(&self, stream: &str, filter: &str) -> Result<bool> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Page {
            total: usize,
            consumers: Vec<Consumer>,
            missing: Vec<String>,
        }
        let path = format!("CONSUMER.LIST.{stream}");
        let mut offset = 0;
        loop {
            let page: Page = self.call(&path, json!({ "offset": offset })).await?.unwrap_or_default();
            let mut filters = page.consumers.iter().flat_map(|consumer| consumer.config.filters());
            offset += page.consumers.len();
            if filters.any(|other| subject::overlap(filter, other)) {
                return Ok(true);
            } else if !page.missing.is_empty() {
                return Err(Error::NoResponse(path));
            } else if page.consumers.is_empty() || offset >= page.total {
                return Ok(false);
            }
        }
    }
}

fn parse(subject: &str, response: &[u8]) -> Result<Value> {
    let response: Value = serde_json::from_slice(response).map_err(|_| Error::NoResponse(subject.into()))?;
    let Some(error) = response.get("error") else { return Ok(response) };
    let code = error.get("err_code").and_then(|code| u32::deserialize(code).ok()).unwrap_or(0);
    match error.get("description").and_then(Value::as_str) {
        None => Err(Error::NoResponse(subject.into())),
        Some(_) if TOO_LARGE.contains(&code) => Err(Error::TooLarge),
        Some(_) if code == ID_IN_PROCESS => Err(Error::NotStored),
        Some(text) if code == NO_LEADER => Err(Error::Unavailable(format!("{text}; check its quorum"))),
        Some(text) => Err(Error::Api(code, text.into())),
    }
}

//! A server with the stream `orders`, which the consumer `billing` reads.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::message::StreamMessage;
use async_nats::{Client, HeaderMap, jetstream};
use einmal::worker::pull::{PullClient, Pulled};
use einmal::{Context, Failure, Handler, MemoryStore};
use einmal_nats::{NatsConfig, NatsConfigBuilder, NatsWorker, NatsWorkerBuilder};
use einmal_services::nats::{Server, program_or_skip};
use einmal_services::wait::until_async;
use einmal_tests::running::{Running, Runs, WAIT_TIMEOUT};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// In nanoseconds, as in the settings of a stream.
pub(crate) const DAY: u64 = 86_400_000_000_000;
pub(crate) const DEAD_LETTERS: &str = "orders-billing-dead-letter";
pub(crate) const DEAD_LETTER_SUBJECT: &str = "dead-letter.orders.billing";
/// Replies to a publish that confirm nothing. A full replicated stream of NATS 2.10 sends the first.
pub(crate) const NOT_STORED: [&str; 4] = [
    r#"{"stream":"s","seq":0,"duplicate":true}"#,
    r#"{"stream":"","seq":1}"#,
    r#"{"stream":null,"seq":null}"#,
    "{}",
];

pub(crate) struct Nats {
    pub(crate) server: Server,
    pub(crate) client: Client,
}

pub(crate) fn server(settings: &str) -> Option<Server> {
    Some(Server::start(&program_or_skip()?, settings).unwrap())
}

impl Nats {
    pub(crate) async fn start(settings: &str) -> Option<Self> {
        let server = server(settings)?;
        let nats = Self { client: connect(&server).await, server };
        nats.create_stream("orders", "orders.>", json!({ "max_age": DAY })).await;
        Some(nats)
    }

    pub(crate) async fn restart(&mut self) {
        self.server.restart().unwrap();
        self.client = connect(&self.server).await;
    }

    pub(crate) fn config(&self) -> NatsConfigBuilder {
        NatsConfig::builder(self.server.address(), "orders", "billing")
    }

    /// Calls JetStream's API, without a body for `Value::Null`.
    pub(crate) async fn api(&self, path: &str, body: Value) -> Value {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = self.client.request(format!("$JS.API.{path}"), body.into()).await.unwrap();
        serde_json::from_slice(&response.payload).unwrap()
    }

    pub(crate) async fn change(&self, path: &str, body: Value) {
        assert_eq!(self.api(path, body).await.get("error"), None, "{path}");
    }

    pub(crate) async fn create_stream(&self, name: &str, subject: &str, mut settings: Value) {
        (settings["name"], settings["subjects"]) = (name.into(), json!([subject]));
        self.change(&format!("STREAM.CREATE.{name}"), settings).await;
    }

    /// Replaces `orders` by an empty stream without consumers.
    pub(crate) async fn replace_stream(&self, mut settings: Value) {
        settings.as_object_mut().unwrap().entry("max_age").or_insert(DAY.into());
        self.change("STREAM.DELETE.orders", Value::Null).await;
        self.create_stream("orders", "orders.>", settings).await;
    }

    pub(crate) async fn update_stream(&self, name: &str, mut changes: Value) {
        let mut settings = self.api(&format!("STREAM.INFO.{name}"), Value::Null).await["config"].take();
        settings.as_object_mut().unwrap().append(changes.as_object_mut().unwrap());
        self.change(&format!("STREAM.UPDATE.{name}"), settings).await;
    }

    pub(crate) async fn create_consumer(&self, mut settings: Value) {
        settings["durable_name"] = "billing".into();
        settings.as_object_mut().unwrap().entry("ack_policy").or_insert("explicit".into());
        self.change(
            "CONSUMER.DURABLE.CREATE.orders.billing",
            json!({ "stream_name": "orders", "config": settings }),
        )
        .await;
    }

    pub(crate) async fn delete_consumer(&self) {
        self.change("CONSUMER.DELETE.orders.billing", Value::Null).await;
    }

    pub(crate) async fn consumer(&self) -> Value {
        self.api("CONSUMER.INFO.orders.billing", Value::Null).await
    }

    /// Returns how many deliveries the server has made, including redeliveries.
    pub(crate) async fn deliveries(&self) -> u64 {
        self.consumer().await["delivered"]["consumer_seq"].as_u64().unwrap_or(0)
    }

    pub(crate) async fn pending(&self) -> Option<u64> {
        let info = self.consumer().await;
        Some(info["num_pending"].as_u64()? + info["num_ack_pending"].as_u64()?)
    }

    pub(crate) async fn until_settled(&self) {
        until_async("all acknowledgements", WAIT_TIMEOUT, async || self.pending().await == Some(0)).await;
    }

    pub(crate) async fn send(&self, subject: &str, headers: &[(&str, &str)], payload: &[u8]) {
        let mut map = HeaderMap::new();
        headers.iter().for_each(|(name, value)| map.append(*name, *value));
        let ack =
            self.client.request_with_headers(subject.to_owned(), map, payload.to_vec().into()).await.unwrap();
        assert_eq!(serde_json::from_slice::<Value>(&ack.payload).unwrap().get("error"), None);
    }

    /// Publishes messages with these numbers as IDs, spread over three subjects.
    pub(crate) async fn send_numbered(&self, numbers: Range<usize>) {
        for n in numbers {
            self.send(&format!("orders.{}", n % 3), &[("Nats-Msg-Id", &n.to_string())], b"{}").await;
        }
    }

    pub(crate) async fn read(&self, stream: &str) -> Vec<StreamMessage> {
        let stream = jetstream::new(self.client.clone()).get_stream(stream).await.unwrap();
        let mut messages = Vec::new();
        for sequence in 1..=stream.cached_info().state.last_sequence {
            messages.push(stream.get_raw_message(sequence).await.unwrap());
        }
        messages
    }
}

async fn connect(server: &Server) -> Client {
    async_nats::connect(server.address()).await.unwrap()
}

pub(crate) fn header<'a>(message: &'a StreamMessage, name: &str) -> &'a str {
    message.headers.get(name).map_or("", |value| value.as_str())
}

pub(crate) fn builder(config: NatsConfigBuilder) -> NatsWorkerBuilder {
    NatsWorker::builder(config.build().unwrap())
}

pub(crate) fn start(config: NatsConfigBuilder, handler: impl Handler) -> Running<NatsWorker> {
    Running::start(builder(config).build(MemoryStore::default(), handler).unwrap())
}

/// Returns a worker's subscribed client, for a test that chooses the order of its calls.
pub(crate) async fn subscribe(config: NatsConfigBuilder) -> Arc<dyn PullClient> {
    let worker = builder(config).build(MemoryStore::default(), Runs::default().counter());
    let client = worker.unwrap().into_client();
    client.subscribe().await.unwrap();
    client
}

/// Fetches until a message arrives.
pub(crate) async fn fetch_one(client: &dyn PullClient) -> Pulled {
    let fetch = async {
        loop {
            let batch = client.fetch(1, SECOND, &CancellationToken::new()).await;
            if let Some(pulled) = batch.unwrap_or_default().pop() {
                return pulled;
            }
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, fetch).await.unwrap()
}

pub(crate) async fn until_healthy(running: &Running<NatsWorker>) {
    let health = || running.worker().health().read();
    running.until("good health", || Ok(health().ready && health().reasons.is_empty())).await.unwrap();
}

/// Returns a handler that records its start, and finishes when `gate` is cancelled.
pub(crate) fn gated(gate: &CancellationToken, runs: &Runs) -> impl Handler + use<> {
    let (gate, runs) = (gate.clone(), runs.clone());
    move |context: Context| {
        runs.note(context.key().id().as_str());
        let gate = gate.clone();
        async move {
            gate.cancelled().await;
            Ok::<(), Failure>(())
        }
    }
}

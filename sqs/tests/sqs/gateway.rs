//! An HTTP gateway in front of ElasticMQ. It records requests, injects errors, and checks the limits that AWS
//! documents, of which ElasticMQ enforces only some.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use einmal_services::sqs::Queue;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

type Attributes = &'static [(&'static str, &'static str)];

#[derive(Clone, Copy)]
pub(crate) enum Fault {
    /// Responds with this status and error code.
    Refuse(u16, &'static str),
    /// Like `Refuse`, but only for the dead-letter queue.
    RefuseForDeadLetters(u16, &'static str),
    /// Never responds.
    Hang,
    /// Responds with the status 200 and this body.
    Respond(&'static str),
    /// Adds attributes that ElasticMQ lacks: these to the consumed queue's, and those to the dead-letter queue's.
    Attributes(Attributes, Attributes),
    /// Fails the first entry of the next batch with this code. With `None`, the response omits the entry.
    FailEntry(Option<&'static str>),
}

struct Shared {
    upstream: String,
    client: reqwest::Client,
    faults: Mutex<HashMap<String, Fault>>,
    delivered: Mutex<usize>,
    requests: Mutex<Vec<(String, Value)>>,
}

/// Dropping the gateway checks all its requests against the limits.
pub(crate) struct Gateway {
    pub(crate) endpoint: String,
    shared: Arc<Shared>,
    _server: AbortOnDropHandle<()>,
}

impl Gateway {
    pub(crate) async fn start(queue: &Queue) -> Self {
        let shared = Arc::new(Shared {
            upstream: queue.endpoint.clone(),
            client: reqwest::Client::builder().no_proxy().build().unwrap(),
            faults: Mutex::default(),
            delivered: Mutex::default(),
            requests: Mutex::default(),
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let router = Router::new().fallback(forward).with_state(Arc::clone(&shared));
        let server = tokio::spawn(async { axum::serve(listener, router).await.unwrap() });
        Self { endpoint, shared, _server: AbortOnDropHandle::new(server) }
    }

    pub(crate) fn inject(&self, operation: &str, fault: Fault) {
        self.shared.faults.lock().unwrap().insert(operation.to_owned(), fault);
    }

    pub(crate) fn clear_faults(&self) {
        self.shared.faults.lock().unwrap().clear();
    }

    /// Returns the requests of all operations whose name starts with `prefix`.
    pub(crate) fn requests(&self, prefix: &str) -> Vec<Value> {
        let requests = self.shared.requests.lock().unwrap();
        requests.iter().filter(|(name, _)| name.starts_with(prefix)).map(|(_, body)| body.clone()).collect()
    }

    /// Returns how many messages the server has delivered. A worker does not count the redelivery of a held message.
    pub(crate) fn delivered(&self) -> usize {
        *self.shared.delivered.lock().unwrap()
    }

    pub(crate) fn entries(&self, prefix: &str) -> Vec<Value> {
        self.requests(prefix)
            .iter()
            .flat_map(|request| request["Entries"].as_array().unwrap().clone())
            .collect()
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.requests("").iter().for_each(check_limits);
        }
    }
}

async fn forward(
    State(shared): State<Arc<Shared>>,
    mut headers: HeaderMap,
    body: String,
) -> (StatusCode, String) {
    let operation = headers["x-amz-target"].to_str().unwrap().replace("AmazonSQS.", "");
    let mut request: Value = serde_json::from_str(&body).unwrap();
    shared.requests.lock().unwrap().push((operation.clone(), request.clone()));
    let fault = shared.faults.lock().unwrap().get(&operation).copied();
    let is_dead = request["QueueUrl"].as_str().is_some_and(|url| url.contains("-dead-letter"));
    let mut failed = None;
    match fault {
        Some(Fault::RefuseForDeadLetters(..)) if !is_dead => {}
        Some(Fault::Refuse(status, code) | Fault::RefuseForDeadLetters(status, code)) => {
            let error = json!({ "__type": code, "message": "refused\nx-amz-security-token:secret" });
            return (status.try_into().unwrap(), error.to_string());
        }
        Some(Fault::FailEntry(code)) => {
            shared.faults.lock().unwrap().remove(&operation);
            let entry = request["Entries"].as_array_mut().unwrap().remove(0);
            failed = code.map(|code| json!([{ "Id": entry["Id"], "Code": code, "SenderFault": false }]));
        }
        Some(Fault::Hang) => return std::future::pending().await,
        Some(Fault::Respond(body)) => return (StatusCode::OK, body.to_owned()),
        Some(Fault::Attributes(..)) | None => {}
    }
    let (mut status, mut response) = (StatusCode::OK, json!({}));
    if request["Entries"] != json!([]) {
        headers.remove("content-length");
        let reply = shared.client.post(&shared.upstream).headers(headers).body(request.to_string());
        let reply = reply.send().await.unwrap();
        (status, response) = (reply.status(), serde_json::from_slice(&reply.bytes().await.unwrap()).unwrap());
    }
    *shared.delivered.lock().unwrap() += response["Messages"].as_array().map_or(0, Vec::len);
    if let Some(Fault::Attributes(consumed, dead)) = fault {
        for (name, value) in if is_dead { dead } else { consumed } {
            response["Attributes"][name] = json!(value);
        }
    }
    if let Some(failed) = failed {
        response["Failed"] = failed;
    }
    (status, response.to_string())
}

fn check_limits(request: &Value) {
    for (field, range) in
        [("MaxNumberOfMessages", 1..=10), ("WaitTimeSeconds", 0..=20), ("VisibilityTimeout", 0..=43_200)]
    {
        assert!(request[field].as_i64().is_none_or(|number| range.contains(&number)), "{request}");
    }
    if let Some(entries) = request["Entries"].as_array() {
        assert!((1..=10).contains(&entries.len()));
        entries.iter().for_each(check_limits);
    }
    for field in ["MessageDeduplicationId", "ReceiveRequestAttemptId"] {
        assert!(request[field].is_null() || request["QueueUrl"].as_str().unwrap().ends_with(".fifo"));
    }
    for id in ["MessageGroupId", "MessageDeduplicationId"].iter().filter_map(|field| request[field].as_str())
    {
        assert!((1..=128).contains(&id.len()) && id.chars().all(|c| ('!'..='~').contains(&c)), "{id:?}");
    }
    for text in
        ["MessageBody", "StringValue", "BinaryValue"].iter().filter_map(|field| request[field].as_str())
    {
        let is_forbidden = |c| matches!(u32::from(c), 0..=8 | 11 | 12 | 14..=31 | 0xFFFE | 0xFFFF);
        assert!((1..=1 << 20).contains(&text.len()) && !text.contains(is_forbidden), "{text:.100}");
    }
    for (index, (name, value)) in request["MessageAttributes"].as_object().into_iter().flatten().enumerate() {
        let dotted = format!(".{name}.").to_lowercase();
        assert!(index < 10 && name.len() <= 256 && !dotted.contains(".."), "attribute {index}: {name}");
        assert!(!dotted.starts_with(".aws.") && !dotted.starts_with(".amazon."), "{name}");
        assert!(name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c)), "{name}");
        check_limits(value);
    }
}

//! Clients and queues for tests on ElasticMQ, an imitation of Amazon SQS.
//!
//! Every client has a loopback endpoint and dummy credentials, so that the SDK never looks for real ones.

#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a test fixture fails by panicking")]

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::{BehaviorVersion, Config, Credentials, Region};
use aws_sdk_sqs::types::{
    DeleteMessageBatchRequestEntry, Message, MessageAttributeValue, MessageSystemAttributeName,
    QueueAttributeName, SendMessageBatchRequestEntry,
};

use crate::{Service, Url, address_or_skip};

const REGION: &str = "elasticmq";
const DUMMY_KEY: &str = "dummy";

fn require_loopback(endpoint: &str) -> &str {
    let host = Url::parse(endpoint).unwrap().host;
    let is_loopback =
        host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    assert!(is_loopback, "the SQS endpoint of a test must be on loopback, not on {host}");
    endpoint
}

/// Returns a client for a loopback `endpoint`.
#[must_use]
pub fn client(endpoint: &str) -> Client {
    let config = Config::builder()
        .behavior_version(BehaviorVersion::latest())
        .endpoint_url(require_loopback(endpoint))
        .region(Region::new(REGION))
        .credentials_provider(Credentials::new(DUMMY_KEY, DUMMY_KEY, None, None, "tests"))
        .http_client(aws_smithy_http_client::Builder::new().build_http());
    Client::from_conf(config.build())
}

/// Returns the variables for a program that creates its own client. They override any AWS settings of the user.
#[must_use]
pub fn environment(endpoint: &str) -> Vec<(&'static str, String)> {
    let variables = [
        ("AWS_ENDPOINT_URL", require_loopback(endpoint)),
        ("AWS_ENDPOINT_URL_SQS", endpoint),
        ("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "false"),
        ("NO_PROXY", "localhost,127.0.0.0/8,::1"),
        ("AWS_REGION", REGION),
        ("AWS_ACCESS_KEY_ID", DUMMY_KEY),
        ("AWS_SECRET_ACCESS_KEY", DUMMY_KEY),
        ("AWS_SESSION_TOKEN", ""),
        ("AWS_EC2_METADATA_DISABLED", "true"),
        ("AWS_CONFIG_FILE", "/dev/null"),
        ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null"),
    ];
    variables.map(|(name, value)| (name, value.to_owned())).into()
}

/// Returns a string attribute of `message`.
#[must_use]
pub fn attribute(message: &Message, name: &str) -> Option<String> {
    message.message_attributes()?.get(name)?.string_value.clone()
}

fn unique() -> String {
    format!("{:016x}", RandomState::new().hash_one(0))
}

/// A queue on the test server.
#[derive(Clone, Debug)]
pub struct Queue {
    /// A client for the server.
    pub client: Client,
    /// The server's address.
    pub endpoint: String,
    /// The queue's name.
    pub name: String,
    /// The queue's URL.
    pub url: String,
}

impl Queue {
    /// Creates a queue with a unique name, and its dead-letter queue. Returns `None` if the test is skipped.
    pub async fn for_test(test: &str, fifo: bool) -> Option<Self> {
        let endpoint = address_or_skip(Service::Sqs, test)?;
        let prefix = test.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let name = format!("{prefix:.40}-{}{}", unique(), if fifo { ".fifo" } else { "" });
        let queue = Self::create(&endpoint, &name, &[]).await;
        queue.dead_letters().await;
        Some(queue)
    }

    /// Creates a queue, unless it exists. It is a FIFO queue if its name ends in `.fifo`.
    pub async fn create(endpoint: &str, name: &str, attributes: &[(&str, &str)]) -> Self {
        let client = client(endpoint);
        let mut request = client.create_queue().queue_name(name);
        for (name, value) in
            attributes.iter().chain(name.ends_with(".fifo").then_some(&("FifoQueue", "true")))
        {
            request = request.attributes((*name).into(), *value);
        }
        let url = Box::pin(request.send()).await.unwrap().queue_url.unwrap();
        Self { client, endpoint: endpoint.to_owned(), name: name.to_owned(), url }
    }

    /// Returns the default dead-letter queue, and creates it if it is missing.
    pub async fn dead_letters(&self) -> Self {
        let (base, suffix) = self.name.split_at(self.name.find('.').unwrap_or(self.name.len()));
        Self::create(&self.endpoint, &format!("{base}-dead-letter{suffix}"), &[]).await
    }

    /// Sets an attribute of the queue.
    pub async fn set(&self, attribute: &str, value: &str) {
        let request =
            self.client.set_queue_attributes().queue_url(&self.url).attributes(attribute.into(), value);
        Box::pin(request.send()).await.unwrap();
    }

    /// Deletes the queue.
    pub async fn delete(&self) {
        Box::pin(self.client.delete_queue().queue_url(&self.url).send()).await.unwrap();
    }

    /// Sends messages in order. Each has a `message-id` (omitted if empty), a group (only for FIFO) and a body.
    pub async fn publish(&self, messages: impl IntoIterator<Item = (String, String, String)>) {
        let is_fifo = self.name.ends_with(".fifo");
        let entries = Vec::from_iter(messages.into_iter().map(|(id, group, body)| {
            let value =
                MessageAttributeValue::builder().data_type("String").string_value(&id).build().unwrap();
            SendMessageBatchRequestEntry::builder()
                .id(unique())
                .message_body(body)
                .set_message_attributes((!id.is_empty()).then(|| [("message-id".to_owned(), value)].into()))
                .set_message_group_id(is_fifo.then_some(group))
                .set_message_deduplication_id(is_fifo.then(unique))
                .build()
                .unwrap()
        }));
        for batch in entries.chunks(10) {
            let request =
                self.client.send_message_batch().queue_url(&self.url).set_entries(Some(batch.to_vec()));
            assert_eq!(Box::pin(request.send()).await.unwrap().failed, []);
        }
    }

    /// Returns the number of messages that are not deleted, whether they are visible or not.
    pub async fn count(&self) -> usize {
        let request =
            self.client.get_queue_attributes().queue_url(&self.url).attribute_names(QueueAttributeName::All);
        let attributes = Box::pin(request.send()).await.unwrap().attributes.unwrap();
        let counts = attributes.iter().filter(|(name, _)| name.as_str().starts_with("ApproximateNumberOf"));
        counts.map(|(_, count)| count.parse::<usize>().unwrap()).sum()
    }

    /// Receives and deletes all visible messages.
    pub async fn take(&self) -> Vec<Message> {
        let mut taken = Vec::new();
        loop {
            let request = self
                .client
                .receive_message()
                .queue_url(&self.url)
                .max_number_of_messages(10)
                .visibility_timeout(600)
                .message_attribute_names("All")
                .message_system_attribute_names(MessageSystemAttributeName::All);
            let messages = Box::pin(request.send()).await.unwrap().messages.unwrap_or_default();
            if messages.is_empty() {
                return taken;
            }
            let mut request = self.client.delete_message_batch().queue_url(&self.url);
            for message in &messages {
                let entry = DeleteMessageBatchRequestEntry::builder().id(unique());
                request = request
                    .entries(entry.set_receipt_handle(message.receipt_handle.clone()).build().unwrap());
            }
            assert_eq!(Box::pin(request.send()).await.unwrap().failed, []);
            taken.extend(messages);
        }
    }
}

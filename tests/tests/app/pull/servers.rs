//! One interface to a NATS server and to ElasticMQ. On NATS, a "queue" is a stream with one subject of its own name.

use std::time::Duration;

use einmal::relay::Destination;
use einmal_app::nats::async_nats::{self, jetstream};
use einmal_app::{Consumer, Nats, NatsStream, Source, Sqs, SqsQueue};
use einmal_services::wait::until_async;
use einmal_services::{Service, address_or_skip, nats, sqs};

use crate::brokers::unique_name;
use crate::common::TIMEOUT;

pub(crate) trait Broker: Sized {
    type Source: Source;
    /// The suffix of a queue that retains the order of its messages.
    const ORDERED: &str;

    async fn start() -> Option<Self>;
    fn variables(&self) -> Vec<(&'static str, String)>;
    /// Returns a consumer with the scope `ledger`.
    fn consumer(&self, queue: &str) -> Consumer<Self::Source>;
    fn destination(&self, queue: &str) -> impl Destination + use<Self>;
    async fn create(&self, queue: &str);
    async fn publish(&self, queue: &str, bodies: Vec<String>);
    /// Counts the messages that are not acknowledged.
    async fn count(&self, queue: &str) -> usize;

    /// Creates a queue with one message `{"id": …}` for each ID.
    async fn queue_with(&self, suffix: &str, ids: impl Iterator<Item = u32>) -> String {
        let queue = unique_name() + suffix;
        self.create(&queue).await;
        self.publish(&queue, ids.map(|id| format!(r#"{{"id":{id}}}"#)).collect()).await;
        queue
    }

    async fn until_empty(&self, queue: &str) {
        until_async("all acknowledgements", TIMEOUT, async || self.count(queue).await == 0).await;
    }
}

pub(crate) struct NatsServer(nats::Server, jetstream::Context);

impl NatsServer {
    pub(crate) async fn delete_consumer(&self, stream: &str) {
        self.1.delete_consumer_from_stream("ledger", stream).await.unwrap();
    }
}

impl Broker for NatsServer {
    type Source = NatsStream;
    const ORDERED: &str = "-ordered";

    async fn start() -> Option<Self> {
        let server = nats::Server::start(&nats::program_or_skip()?, "").unwrap();
        let mut context = jetstream::new(async_nats::connect(server.address()).await.unwrap());
        context.set_timeout(TIMEOUT);
        Some(Self(server, context))
    }

    fn variables(&self) -> Vec<(&'static str, String)> {
        vec![("NATS_URL", self.0.address())]
    }

    fn consumer(&self, queue: &str) -> Consumer<NatsStream> {
        let consumer = Nats::new(self.0.address()).subscribe(queue, "ledger");
        if queue.ends_with(Self::ORDERED) {
            consumer.configure(|builder| builder.lanes(einmal_app::Lanes::Key))
        } else {
            consumer
        }
    }

    fn destination(&self, queue: &str) -> impl Destination + use<> {
        Nats::new(self.0.address()).destination(queue).unwrap()
    }

    async fn create(&self, queue: &str) {
        let retention = jetstream::stream::RetentionPolicy::WorkQueue;
        self.1.create_stream(jetstream::stream::Config { retention, ..queue.into() }).await.unwrap();
    }

    async fn publish(&self, queue: &str, bodies: Vec<String>) {
        for body in bodies {
            self.1.publish(queue.to_owned(), body.into()).await.unwrap().await.unwrap();
        }
    }

    async fn count(&self, queue: &str) -> usize {
        self.1.get_stream(queue).await.unwrap().cached_info().state.messages.try_into().unwrap()
    }
}

pub(crate) struct ElasticMq(String);

impl Broker for ElasticMq {
    type Source = SqsQueue;
    const ORDERED: &str = ".fifo";

    async fn start() -> Option<Self> {
        address_or_skip(Service::Sqs, "app::pull").map(Self)
    }

    fn variables(&self) -> Vec<(&'static str, String)> {
        sqs::environment(&self.0)
    }

    fn consumer(&self, queue: &str) -> Consumer<SqsQueue> {
        let consumer = Sqs::new(sqs::client(&self.0)).subscribe(queue, "ledger");
        consumer.configure_client(|config| config.wait_time(Duration::from_secs(1)))
    }

    fn destination(&self, queue: &str) -> impl Destination + use<> {
        Sqs::new(sqs::client(&self.0)).destination(queue).unwrap()
    }

    /// Replaces any queue of an earlier run, whose abandoned long poll could take the new messages.
    async fn create(&self, queue: &str) {
        sqs::Queue::create(&self.0, queue, &[]).await.delete().await;
        sqs::Queue::create(&self.0, queue, &[]).await;
    }

    async fn publish(&self, queue: &str, bodies: Vec<String>) {
        let messages = bodies.into_iter().map(|body| (String::new(), "group".to_owned(), body));
        sqs::Queue::create(&self.0, queue, &[]).await.publish(messages).await;
    }

    async fn count(&self, queue: &str) -> usize {
        sqs::Queue::create(&self.0, queue, &[]).await.count().await
    }
}

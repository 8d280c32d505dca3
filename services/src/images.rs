//! The container image and version of each service, and the settings of test Kafka brokers. A test checks that
//! `compose.yaml` uses the same ones.

use crate::Service;

/// The version of Apache Kafka, both for the image and for the download from Maven.
pub const KAFKA_VERSION: &str = "4.3.1";

/// The version of ElasticMQ, both for the image and for the download from Maven.
pub const ELASTICMQ_VERSION: &str = "1.6.14";

/// The shared PostgreSQL server's limit. A dozen tests run concurrently, each with the connections of several workers.
pub const POSTGRES_CONNECTIONS: &str = "max_connections=500";

/// The search path of every PostgreSQL server. The default begins with the role's name, which is also that of Einmal's
/// schema, so a program's second start would create empty twins of its tables there.
pub const POSTGRES_SEARCH_PATH: &str = "search_path=public";

/// A container image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Image {
    /// The service that runs in the image.
    pub service: Service,
    /// The image name, without the tag.
    pub name: &'static str,
    /// The tag.
    pub tag: &'static str,
    /// The port that the service listens on inside the container.
    pub port: u16,
    /// The log message that signals readiness, and how many times it must appear.
    pub ready: (&'static str, usize),
}

/// One image for each service.
pub const IMAGES: [Image; 5] = [
    Image {
        service: Service::Kafka,
        name: "apache/kafka",
        tag: KAFKA_VERSION,
        port: 9092,
        ready: ("Kafka Server started", 1),
    },
    Image {
        service: Service::RabbitMq,
        name: "rabbitmq",
        tag: "4.2",
        port: 5672,
        ready: ("Server startup complete", 1),
    },
    Image {
        service: Service::Postgres,
        name: "postgres",
        tag: "17",
        port: 5432,
        // The first message comes from the temporary server that initializes the database.
        ready: ("database system is ready to accept connections", 2),
    },
    Image {
        service: Service::Redis,
        name: "redis",
        tag: "8.0",
        port: 6379,
        ready: ("Ready to accept connections", 1),
    },
    Image {
        service: Service::Sqs,
        name: "softwaremill/elasticmq-native",
        tag: ELASTICMQ_VERSION,
        port: 9324,
        ready: ("Started SQS rest server", 1),
    },
];

impl Image {
    /// Returns the image of `service`.
    #[must_use]
    pub fn for_service(service: Service) -> Option<&'static Self> {
        IMAGES.iter().find(|image| image.service == service)
    }

    /// Returns the command that replaces the image's default, or an empty list if the default is used.
    #[must_use]
    pub fn command(&self) -> &'static [&'static str] {
        match self.service {
            Service::Postgres => &["postgres", "-c", POSTGRES_CONNECTIONS, "-c", POSTGRES_SEARCH_PATH],
            Service::Redis => &["redis-server", "--appendonly", "yes", "--appendfsync", "always"],
            Service::Kafka | Service::RabbitMq | Service::Sqs => &[],
        }
    }

    /// Returns the image reference, `name:tag`.
    #[must_use]
    pub fn reference(&self) -> String {
        format!("{}:{}", self.name, self.tag)
    }
}

/// Settings that make a test broker small and fast: a single node, no delay before the first rebalance, and session
/// timeouts and segment retention that are short enough to take effect during a test.
pub const KAFKA_SETTINGS: [(&str, &str); 19] = [
    ("group.initial.rebalance.delay.ms", "0"),
    ("group.min.session.timeout.ms", "1000"),
    ("group.consumer.min.session.timeout.ms", "1000"),
    ("group.consumer.min.heartbeat.interval.ms", "100"),
    ("offsets.topic.replication.factor", "1"),
    ("offsets.topic.num.partitions", "4"),
    ("transaction.state.log.replication.factor", "1"),
    ("transaction.state.log.min.isr", "1"),
    ("transaction.state.log.num.partitions", "4"),
    ("share.coordinator.state.topic.replication.factor", "1"),
    ("share.coordinator.state.topic.min.isr", "1"),
    ("share.coordinator.state.topic.num.partitions", "4"),
    // This is the minimum that Kafka 4 accepts.
    ("log.segment.bytes", "1048576"),
    ("log.initial.task.delay.ms", "1000"),
    ("log.retention.check.interval.ms", "1000"),
    ("log.cleaner.backoff.ms", "1000"),
    ("log.segment.delete.delay.ms", "1000"),
    // The default would take 128 MB of a 512 MB heap.
    ("log.cleaner.dedupe.buffer.size", "4194304"),
    ("num.recovery.threads.per.data.dir", "1"),
];

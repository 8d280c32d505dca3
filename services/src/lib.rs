//! Support for tests that need Kafka, RabbitMQ, NATS, Mosquitto, SQS, PostgreSQL, MariaDB, MongoDB or Redis.
//!
//! `cargo xtask services` finds or starts the shared servers, and tests read their addresses from the environment
//! with [`address_or_skip`]. A test that needs to stop or kill a server starts its own, with the module [`postgres`],
//! [`rabbitmq`] or [`redis`]. The crate also has readiness [probes](probe), helpers that [`wait`] for a condition,
//! and a TCP proxy that injects network faults.

pub mod certificates;
pub mod faketime;
mod folder;
pub mod hosted;
pub mod images;
mod long_suite;
pub mod mariadb;
pub mod mongodb;
pub mod mosquitto;
pub mod nats;
mod ports;
pub mod postgres;
pub mod probe;
mod process;
mod programs;
#[cfg(feature = "tokio")]
pub mod proxy;
pub mod rabbitmq;
pub mod redis;
mod skip;
#[cfg(feature = "sqs")]
pub mod sqs;
mod url;
pub mod wait;

use std::fmt;
use std::str::FromStr;

pub use folder::{server_data_dir, server_folder};
pub use long_suite::{LONG_SUITE_VARIABLE, is_long_suite, short_or_long};
pub use ports::free_port;
pub use programs::which;
pub use skip::{SkipAllowlist, address_or_skip, skip};
pub use url::{Url, redact_url};

/// JVM options for a test server. They turn off the optimizing compiler and bytecode verification, which only slow
/// down a short-lived process.
pub const SHORT_LIVED_JVM_OPTIONS: [&str; 3] =
    ["-XX:TieredStopAtLevel=1", "-XX:+UnlockDiagnosticVMOptions", "-XX:-BytecodeVerificationRemote"];

/// A service that tests may need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Service {
    /// Apache Kafka.
    Kafka,
    /// RabbitMQ.
    RabbitMq,
    /// PostgreSQL.
    Postgres,
    /// Redis.
    Redis,
    /// ElasticMQ, an imitation of Amazon SQS.
    Sqs,
}

impl Service {
    /// All services, in the order in which `cargo xtask services` lists them.
    pub const ALL: [Self; 5] = [Self::Kafka, Self::RabbitMq, Self::Postgres, Self::Redis, Self::Sqs];

    /// Returns the name that is used on the command line and in files.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Kafka => "kafka",
            Self::RabbitMq => "rabbitmq",
            Self::Postgres => "postgres",
            Self::Redis => "redis",
            Self::Sqs => "sqs",
        }
    }

    /// Returns the name of the environment variable that holds the service's address.
    #[must_use]
    pub fn variable(self) -> &'static str {
        match self {
            Self::Kafka => "EINMAL_KAFKA_BROKERS",
            Self::RabbitMq => "EINMAL_AMQP_URL",
            Self::Postgres => "EINMAL_POSTGRES_URL",
            Self::Redis => "EINMAL_REDIS_URL",
            Self::Sqs => "EINMAL_SQS_URL",
        }
    }

    /// Returns the address from the environment, if it is set and not blank.
    #[must_use]
    pub fn address(self) -> Option<String> {
        std::env::var(self.variable()).ok().filter(|address| !address.trim().is_empty())
    }

    /// Returns the address of a test server on `host` and `port`. It contains only default credentials.
    #[must_use]
    pub fn address_at(self, host: &str, port: u16) -> String {
        match self {
            Self::Kafka => format!("{host}:{port}"),
            // RabbitMQ accepts its default user only from loopback.
            Self::RabbitMq => format!("amqp://guest:guest@{host}:{port}/%2f"),
            Self::Postgres => format!("postgres://einmal@{host}:{port}/postgres"),
            Self::Redis => format!("redis://{host}:{port}/0"),
            Self::Sqs => format!("http://{host}:{port}"),
        }
    }
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for Service {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Self::ALL.into_iter().find(|service| service.name() == name).ok_or_else(|| {
            let names = Self::ALL.map(Self::name).join(", ");
            format!("unknown service `{name}`; expected one of: {names}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_names_round_trip() {
        for service in Service::ALL {
            assert_eq!(service.name().parse(), Ok(service));
        }
        assert!("mysql".parse::<Service>().unwrap_err().contains("rabbitmq"));
    }

    #[test]
    fn generated_addresses_are_valid_urls() {
        assert_eq!(Service::Kafka.address_at("127.0.0.1", 1), "127.0.0.1:1");
        for service in [Service::RabbitMq, Service::Postgres, Service::Redis, Service::Sqs] {
            let address = service.address_at("127.0.0.1", 17);
            let url = Url::parse(&address).unwrap();
            assert_eq!((url.host.as_str(), url.port), ("127.0.0.1", Some(17)), "{address}");
        }
    }
}
